"""Write the comparison's tables into the manual and the README.

The manual's figures are copied from the full reports, and the README's from the manual, so they
cannot disagree. `python -m tests.bench.compare.summary` writes them again without measuring.
"""

import re
from collections.abc import Iterable
from pathlib import Path
from textwrap import fill
from typing import Final

from tests.bench.common.page import BUILD, block_of, publish, table, tables_in, write_markdown
from tests.bench.compare.cases import SORTED_PAGE
from tests.bench.compare.ratios import LEVEL, OURS, OURS_ONE_SLOT

COMPARISON: Final = "comparison.md"
FAULTS: Final = "faults.md"
RATES_PAGE: Final = Path("docs/benchmarks.md")
WAITS_PAGE: Final = Path("docs/benchmarks/faults.md")
MARK: Final = "summary"
LINE_WIDTH: Final = 120

STORES: Final = {
    OURS: "ringkv",
    OURS_ONE_SLOT: "ringkv, one slot",
    "postgres": "PostgreSQL",
    "mongodb": "MongoDB",
    "etcd": "etcd",
    "redis": "Redis Cluster",
}
BATCHES: Final = "put_many-100"
WORKLOADS: Final = {
    "get": "gets, one caller",
    "get-64-tasks": "gets, 64 callers",
    "put": "puts, one caller",
    "put-64-tasks": "puts, 64 callers",
    "get_many-100": "gets in batches of 100",
    BATCHES: "puts in batches of 100",
    SORTED_PAGE: "sorted scans of 100 keys",
    f"{SORTED_PAGE}-one-tag": "repeated scans within a tag",
    "transfer": "two-key transactions, one caller",
    "transfer-32-tasks": "two-key transactions, 32 callers",
    "transfer-one-tag-32-tasks": "the same within a tag",
    "booking-32-tasks": "transactions with a scan, 32 callers",
}
REDIS_MSET: Final = "redis MSET/MGET"
"""Redis's fastest batches, which need all keys in one slot."""
FAST_FAILOVER: Final = {
    "mongodb": "mongodb, election timeout 1 s",
    "redis": "redis, node timeout 1 s",
}
README_WORKLOADS: Final = (
    "get",
    "get-64-tasks",
    BATCHES,
    SORTED_PAGE,
    "transfer-32-tasks",
    "booking-32-tasks",
)
README_FAULTS: Final = {
    "kill -9": "slowest write when a node is killed (s)",
    "freeze": "slowest write when a node hangs (s)",
}

Cells = dict[tuple[str, str], str]


def cells(report: str, heading: str) -> Cells:
    r"""Return the first word of this column in all tables, by the first two cells of each row.

    >>> cells("| a | b | c |\n| --- | --- | --- |\n| put | etcd | 3 (2 to 4) |", "c")
    {('put', 'etcd'): '3'}
    """
    return {
        (row[0], row[1]): row[headings.index(heading)].partition(" ")[0]
        for headings, *rows in tables_in(report)
        if heading in headings
        for row in rows
    }


def origin_of(report: str) -> str:
    """Name the release, the Python and the machine of a report, which may be of an earlier run."""
    patterns = r"(ringkv \d[\w.+]*)", r"(Python \d[^,]*),", r"CPU {2,}(.*, \d+ logical)"
    release, python, cpus = (re.findall(pattern, report)[0] for pattern in patterns)
    return f"Measured with {release} and {python} on {cpus} CPUs."


def rates_table(report: str) -> str:
    """Format the median rates and the p99 latencies. Return no text if the report has no rates."""
    rates, ratios = cells(report, "per second"), cells(report, "ringkv is")
    for found in (rates, ratios):
        found |= {(w, "redis"): cell for (w, store), cell in found.items() if store == REDIS_MSET}
    stores = [store for store in STORES if any(store == name for _, name in rates)]

    def rate(key: tuple[str, str]) -> str:
        return ("≈" if ratios.get(key, "").startswith(LEVEL) else "") + rates.get(key, "-")

    rows = [
        [title, *(rate((workload, store)) for store in stores)]
        for workload, title in WORKLOADS.items()
        if (workload, OURS) in rates
    ]
    if not rows:
        return ""
    p99s = cells(report, "p99")
    rows += [
        [f"{call}, p99 (ms)", *(p99s.get((call, store), "-") for store in stores)]
        for call in ("get", "put")
        if (call, OURS) in p99s
    ]
    return table(["", *(STORES[store] for store in stores)], rows)


def waits_table(report: str) -> str:
    """Format the longest wait in each fault, and the number of lost writes in all of them."""
    waits, lost = cells(report, "longest wait s"), cells(report, "lost")
    faults = dict.fromkeys(fault for fault, _ in waits)
    rows = []
    for store in dict.fromkeys(store for _, store in waits):
        writes = sum(_number(lost.get((fault, store), "0")) for fault in faults)
        rows.append([store, *(waits.get((fault, store), "-") for fault in faults), f"{writes:,}"])
    return table(["slowest write, s", *faults, "lost writes"], rows) if rows else ""


def readme_table(rates_block: str, waits_block: str) -> str:
    """Format a few rows of the manual's two tables, for the default cluster and its peers."""
    rates, waits = _by_row_and_column(rates_block), _by_row_and_column(waits_block)
    measured = {title for _, title in rates} - {STORES[OURS_ONE_SLOT]}
    stores = {store: title for store, title in STORES.items() if title in measured}
    rows = [
        [row, *highest_in_bold([rates[row, title] for title in stores.values()])]
        for row in (WORKLOADS[workload] for workload in README_WORKLOADS)
        if (row, STORES[OURS]) in rates
    ]
    notes = [
        "The highest median is bold, and ≈ marks a rate that the rounds cannot tell from ringkv's."
    ]
    if "redis" in stores:
        notes.append("The keys of a Redis batch share a slot.")
    origin = re.findall(r"Measured with .* CPUs\.", rates_block)[0]
    if origin in waits_block:  # figures of another release or machine do not fit in
        names = [FAST_FAILOVER.get(store, store) for store in stores]
        for fault, row in README_FAULTS.items():
            rows.append([row, *(waits.get((name, fault), "-") for name in names)])
        if tuned := [title for store, title in stores.items() if store in FAST_FAILOVER]:
            notes.append(f"The failover timeout of {' and '.join(tuned)} is lowered to 1 s.")
    if "mongodb" in stores:
        notes.append("MongoDB is much faster if its reads may return old values.")
    return f"{table(['', *stores.values()], rows)}\n{fill(' '.join([*notes, origin]), LINE_WIDTH)}"


def _by_row_and_column(block: str) -> Cells:
    [[headings, *rows]] = tables_in(block)
    return {(row[0], headings[at]): cell for row in rows for at, cell in enumerate(row)}


def _number(cell: str) -> int:
    return int(re.sub(r"\D", "", cell) or 0)


def highest_in_bold(figures: list[str]) -> list[str]:
    """Mark the highest rate of a row.

    >>> highest_in_bold(["900", "≈1,200", "-"])
    ['900', '**≈1,200**', '-']
    """
    best = max(figures, key=_number)
    return [f"**{figure}**" if figure == best else figure for figure in figures]


def summary(root: Path) -> str:
    """Return the README's table for the manual of this checkout."""
    rates, waits = ((root / page).read_text() for page in (RATES_PAGE, WAITS_PAGE))
    return readme_table(block_of(rates, "rates"), block_of(waits, "waits"))


def write_summary(reports: Iterable[Path]) -> None:
    """Write the figures of these reports into the manual and README of the current directory."""
    blocks = {
        COMPARISON: (RATES_PAGE, "rates", rates_table),
        FAULTS: (WAITS_PAGE, "waits", waits_table),
    }
    for file in reports:
        page, mark, table_of = blocks[file.name]
        report = file.read_text()
        if figures := table_of(report):
            publish(page, mark, figures, origin=origin_of(report))
    write_markdown(Path("README.md"), MARK, summary(Path()))


def reports_in(out: Path) -> list[Path]:
    """Return the reports that earlier runs have left in a directory."""
    return [out / name for name in (COMPARISON, FAULTS) if (out / name).exists()]


if __name__ == "__main__":
    write_summary(reports_in(BUILD))
