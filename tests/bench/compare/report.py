"""Format the page of a comparison: the conditions, the promises of each store, and the figures."""

from collections.abc import Sequence
from statistics import mean
from typing import Final

from tests.bench.common.page import table
from tests.bench.compare.bulk import BulkRow
from tests.bench.compare.cases import TABLES, Case
from tests.bench.compare.latency import PERCENTS, LatencyRow
from tests.bench.compare.ratios import OURS, OURS_ONE_SLOT, latencies_ms, ratio, ratio_text, spread
from tests.bench.compare.results import Comparison
from tests.bench.compare.rounds import Sample

type ByCase = dict[Case, dict[str, list[Sample]]]

INTRODUCTION: Final = """\
# Compared with PostgreSQL, MongoDB, Redis Cluster, etcd and memcached

`make bench` writes this report, and `docs/benchmarks.md` explains the results.

The stores of a table are up together. In each round they run a workload one after the other, in
random order, with the same keys, values and number of clients. Each phase first waits for
compactions and other background work. A figure is the median of the rounds, with the range in
brackets. A ratio compares figures of the same round. Its brackets have the 95 % confidence
interval of its median, and it says *level* if that includes 1.
The last two tables, on very many keys and one large value, have a single run of each store.
A percentile is shown only if at least ten calls lie beyond it, in each round.

*ringkv* has the default of 256 slots (shards). *ringkv-one-slot* has
one, so it is not sharded, like PostgreSQL, MongoDB and etcd.

A node builds its ordered index once it has served many
sorted pages of many slots. So *ringkv* runs bookings, sorted pages and YCSB E without a tag on a
second cluster, whose index is ready. All other workloads run without the index, as they do for
users who do not read such pages. `make bench NAME=ordered` compares both states.
"""
HEADINGS: Final = [
    "workload", "store", "per second", "p50 ms", "p99 ms", "servers' µs", "client's µs",
    "ringkv is", "one slot is",
]  # fmt: skip
MAIN_LEGEND: Final = """\
Rates count keys or transactions, and *µs* is the CPU time for each. The last two columns say
how many times better ringkv is.

- A *transfer* is a transaction that reads and writes two random keys (`Txn` in etcd,
  serializable in PostgreSQL, snapshot isolation in MongoDB).
- A *booking* is such a transaction that scans a prefix with five keys, and writes one of them.
  MongoDB also writes a document for the prefix, to be serializable.
- A *sorted-page* has keys of a prefix in order. ringkv asks every primary for it, and etcd's
  cost grows with the remaining keys of the prefix. Every store reads the same
  pages, each of them once and for the first time. That is too brief to measure CPU time.
  MongoDB's two kinds of read share their servers, so one of them reads the pages second.
  In *repeated* and *one-tag*, all stores repeat pages that they have read before.
- In *one-tag*, the keys share a tag, so ringkv has them in one slot.
- *http* uses wrk with 32 connections.
- *half-peak* loads each store with half of its own highest rate. The ratio compares the p99.
"""
LATENCY_LEGEND: Final = """\
One caller sends single calls to all stores in random order, so that pauses of the machine affect
them alike. Times are in ms. The brackets say how many times faster ringkv is.
"""
YCSB_LEGEND: Final = """\
Rates are operations a second. A few keys get most calls, and the data fits into memory. Unlike
in YCSB itself, a record is one value of 1,000 bytes, which an update replaces.

- *A*, *B* and *C* have 50, 95 and 100 % gets. The rest are updates.
- *D* has 95 % gets, mostly of the newest records, and 5 % inserts.
- *E* has 95 % sorted scans of 1 to 100 records, and 5 % inserts. Popular ranges are read
  repeatedly. Redis cannot scan keys in order.
- *F* gets a record, and then updates it in half of the cases, without a transaction.
"""
SIZES_LEGEND: Final = """\
Rates are operations a second, and the [plots](#plots) add the latencies. In *zipf*, a few keys
get most calls. *put-during-compaction* writes up to 128 MiB of large values, until ringkv compacts
or Redis rewrites its log, and then measures small puts. etcd does not compact by itself, and
PostgreSQL's vacuum may begin later.
"""
BULK_LEGEND: Final = """\
Values have 100 random bytes. The brackets say how many times faster ringkv is.

- *load* uses `kvstore load` with a MessagePack file, or `redis-cli --pipe` to all masters at once,
  followed by `WAIT 1`.
- *MiB per node* is the resident memory after the load. A Redis master and its replica count as one.
- *restart* is the time until a read is answered, after all processes were killed.
- *get* is p50 / p99 in ms for one client, before and after the load.
- *scan* reads every key and value. redis-py sends `SCAN` and pipelined `GET`s, because `MGET` is
  limited to one slot.
"""
LARGE_LEGEND: Final = """\
One client uploads and downloads a value. Redis has no values of this size, so redis-py sends
pieces of 1 MiB in pipelines, and waits for one replica. The baseline, *the machine*, writes and
syncs three files, and streams over loopback. Memory is the peak of a process.
"""


def page(comparison: Comparison, plots: Sequence[str]) -> str:
    """Format the page in Markdown."""
    parts = [INTRODUCTION, *conditions(comparison)]
    parts.append("## What each promises\n")
    parts.append(
        table(
            ["store", "an answer means", "client"],
            ([name, *promise] for name, promise in comparison.promises.items()),
        )
    )
    measured = {sample.case for sample in comparison.samples}
    for name, title, legend, tables in (
        ("main", "100-byte values", MAIN_LEGEND, full_table),
        ("ycsb", "YCSB", YCSB_LEGEND, short_tables),
        ("sizes", "Other values and keys", SIZES_LEGEND, short_tables),
    ):
        cases = [case for case in TABLES[name] if case.name in measured]
        if by_case := {case: by_entrant(case, comparison.samples) for case in cases}:
            parts += [f"## {title}\n", legend, tables(by_case), idle_cost(by_case)]
    if comparison.latency:
        parts += ["## Tail latency\n", LATENCY_LEGEND, latency_table(comparison.latency)]
    if comparison.bulk:
        parts += ["## Very many keys\n", BULK_LEGEND, bulk_table(comparison.bulk)]
    if comparison.large:
        parts += ["## One large value\n", LARGE_LEGEND, *comparison.large, ""]
    if plots:
        parts += ["## Plots\n", *(f"![{plot.removesuffix('.svg')}]({plot})\n" for plot in plots)]
    return "\n".join(parts)


def conditions(comparison: Comparison) -> list[str]:
    """Return the paragraphs on what went wrong, the machine, the software and the run."""
    versions = dict.fromkeys(comparison.versions.values())
    block = [*comparison.machine.lines(), f"{'stores':12} {'; '.join(versions)}"]
    block += [f"{name:12} {settings}" for name, settings in comparison.settings.items()]
    errors = [error for of_part in comparison.errors.values() for error in of_part]
    notes = [f"- {note}\n" for note in (*comparison.notes, *errors)]
    return [*notes, "```text\n" + "\n".join(block) + "\n```\n"]


def by_entrant(case: Case, samples: Sequence[Sample]) -> dict[str, list[Sample]]:
    """Group the samples of a case by entrant, with ringkv first."""
    groups: dict[str, list[Sample]] = {}
    for sample in sorted(samples, key=lambda one: (not one.entrant.startswith(OURS), one.entrant)):
        if sample.case == case.name:
            groups.setdefault(sample.entrant, []).append(sample)
    return groups


def idle_cost(by_case: ByCase) -> str:
    """Say how much CPU time the stores used that were not being measured."""
    shares: dict[str, list[float]] = {}
    for groups in by_case.values():
        for name, samples in groups.items():
            shares.setdefault(name, []).extend(100 * sample.others_cpus for sample in samples)
    percent = spread(map(mean, shares.values()))
    return (
        f"The idle servers of the other stores used {percent.least:.0f} to {percent.most:.0f} % of "
        "one CPU on average, depending on the measured store.\n"
    )


def full_table(by_case: ByCase) -> str:
    """Format all figures, with a line for each entrant of each case."""
    lines = [row(case, name, groups) for case, groups in by_case.items() for name in groups]
    return table(HEADINGS, lines)


def row(case: Case, name: str, groups: dict[str, list[Sample]]) -> list[str]:
    """Make the line of one entrant, given the samples of all."""
    samples = groups[name]
    figures = [
        spread(getattr(sample, figure) for sample in samples).median
        for figure in ("servers_cpu_us", "client_cpu_us")
    ]
    # CPU time is counted in steps of 10 ms, and a fast store ends its first visits sooner.
    has_cpu_time = not (case.by_p99 or case.first_visits)
    return [
        case.name,
        name,
        rate_cell(samples),
        *map(milliseconds, latencies_ms(samples)),
        *(microseconds(us) if has_cpu_time else "" for us in figures),
        *(ratio_cell(case, ours, name, groups) for ours in (OURS, OURS_ONE_SLOT)),
    ]


def short_tables(by_case: ByCase) -> str:
    """Format the rates and then the ratios, with a column for each entrant."""
    names = list(dict.fromkeys(name for groups in by_case.values() for name in groups))
    lines = [
        [case.name, *(rate_cell(groups[name]) if name in groups else "" for name in names)]
        for case, groups in by_case.items()
    ]
    parts = [table(["workload", *names], lines)]
    for ours in (OURS, OURS_ONE_SLOT):
        others = [name for name in names if name not in (OURS, ours)]
        lines = [
            [case.name, *(ratio_cell(case, ours, name, groups) for name in others)]
            for case, groups in by_case.items()
            if ours in groups
        ]
        if lines and others:
            parts += [
                f"The rate of *{ours}* divided by theirs:\n",
                table(["workload", *others], lines),
            ]
    return "\n".join(parts)


def ratio_cell(case: Case, ours: str, theirs: str, groups: dict[str, list[Sample]]) -> str:
    """Format how many times better one entrant is than another, if both were measured."""
    found = ratio(groups.get(ours, []), groups.get(theirs, []), by_p99=case.by_p99)
    return ratio_text(found) if found and ours != theirs else ""


def rate_cell(samples: Sequence[Sample]) -> str:
    """Format the median rate with its range."""
    rate = spread(sample.per_second for sample in samples)
    return f"{rate.median:,.0f} ({rate.least:,.0f} to {rate.most:,.0f})"


def microseconds(us: float) -> str:
    """Format microseconds with about three significant digits."""
    return f"{us:,.0f}" if us >= 100 else f"{us:.1f}"


def milliseconds(ms: float | None) -> str:
    """Format a percentile, which is None if there were too few calls."""
    return "-" if ms is None else f"{ms:.2f}"


def latency_table(found: Sequence[LatencyRow]) -> str:
    """Format the percentiles of single calls, with their ratios to those of ringkv."""
    ours = {one.operation: one for one in found if one.entrant == OURS}
    lines = []
    for one in sorted(found, key=lambda one: one.operation):
        our = ours.get(one.operation, one)
        cells = [
            milliseconds(ms) + (f" ({ms / our_ms:.2f})" if ms and our_ms and our is not one else "")
            for ms, our_ms in zip(one.percentiles_ms, our.percentiles_ms, strict=True)
        ]
        lines.append([one.operation, one.entrant, *cells])
    return table(["call", "store", *(f"p{percent}" for percent in PERCENTS)], lines)


def bulk_table(found: Sequence[BulkRow]) -> str:
    """Format the figures of the import, memory, restart, reads and scan."""
    lines = []
    ours = next((row for row in found if row.entrant == OURS), None)
    for one in found:
        load = scan = ""
        if ours is not None and one.entrant != OURS:
            load = f" ({ours.keys / ours.load_s / (one.keys / one.load_s):.2f})"
            scan = f" ({one.scan_s / ours.scan_s:.2f})"
        lines.append(
            [
                one.entrant,
                f"{one.keys:,}",
                f"{one.load_s:.1f}",
                f"{one.keys / one.load_s:,.0f}{load}",
                f"{one.rss_mib:.0f}",
                f"{one.restart_s:.1f}",
                " / ".join(map(milliseconds, latencies_ms([one.get_few]))),
                " / ".join(map(milliseconds, latencies_ms([one.get_all]))),
                f"{one.scan_s:.1f}",
                f"{one.keys / one.scan_s:,.0f}{scan}",
            ]
        )
    headings = [
        "store", "keys", "load s", "keys/s", "MiB per node", "restart s", "get before",
        "get after", "scan s", "keys/s",
    ]  # fmt: skip
    return table(headings, lines)
