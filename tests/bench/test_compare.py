"""The arithmetic and the report of the comparison, without running any store."""

import asyncio
import random
from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from itertools import count, pairwise
from pathlib import Path
from threading import Event

import pytest
from click.testing import CliRunner

from scripts.reference.markdown import with_markdown
from tests.bench.common.figures import Meter, Timing, timing_of
from tests.bench.common.loops import PhaseFailed, at_half_of_peak, in_tasks, run_async
from tests.bench.common.machine import Machine
from tests.bench.compare import faults, latency, ycsb
from tests.bench.compare.__main__ import STORES, choose_cases, compare, installed_stores
from tests.bench.compare.bulk import BulkRow
from tests.bench.compare.cases import (
    CASES,
    MAIN,
    SIZES,
    YCSB,
    loads_of_round,
    loads_to_fill,
    make_load,
)
from tests.bench.compare.faults import PAUSE_S, Writer
from tests.bench.compare.imports import values
from tests.bench.compare.latency import LatencyRow
from tests.bench.compare.ratios import Spread, ratio, ratio_text, spread
from tests.bench.compare.redis_import import set_command, slot_of_key, write_import
from tests.bench.compare.redis_phases import mset_groups
from tests.bench.compare.report import page
from tests.bench.compare.results import Comparison
from tests.bench.compare.ringkv import RingKV
from tests.bench.compare.rounds import Rounds, Sample
from tests.bench.compare.sorted_pages import async_pages_phase, pages_phase
from tests.bench.compare.store import Entrant
from tests.bench.compare.summary import MARK, README_WORKLOADS, WORKLOADS, summary, write_summary
from tests.bench.compare.transfers import ACCOUNTS, BALANCE
from tests.support.paths import ROOT

RAW = Timing(operations=1, seconds=1.0, p50_ms=0.1, p99_ms=0.2)
MACHINE = Machine(
    "some CPU",
    2,
    0.0,
    "3.14",
    "Linux",
    "ext4",
    fsync=RAW,
    round_trip=RAW,
    disk_mib_per_s=100.0,
)


def sample(entrant: str, number: int, per_second: float, p99_ms: float, case: str) -> Sample:
    return Sample(
        case, entrant, number, per_second, 1.0, p99_ms, 100.0, 10.0, others_cpus=0.07, calls=1_000
    )


def test_ratios_compare_figures_of_the_same_round() -> None:
    ours = [sample("ringkv", n, rate, 2.0, "put") for n, rate in enumerate((100, 50, 200))]
    theirs = [sample("redis", n, rate, 1.0, "put") for n, rate in enumerate((50, 50, 50))]
    assert ratio(ours, theirs, by_p99=False) == Spread(2.0, 1.0, 4.0)
    assert ratio(ours, theirs, by_p99=True) == Spread(0.5, 0.5, 0.5)


def test_a_ratio_is_the_median_of_the_ratios_of_the_rounds() -> None:
    ours = [sample("ringkv", n, rate, 1.0, "put") for n, rate in enumerate((100, 200, 400))]
    theirs = [sample("etcd", n, rate, 1.0, "put") for n, rate in enumerate((200, 400, 100))]
    assert ratio(ours, theirs, by_p99=False) == Spread(0.5, 0.5, 4.0)


def test_a_few_lost_rounds_of_many_do_not_make_stores_level() -> None:
    ours = [sample("ringkv", n, 100, 1.0, "put") for n in range(21)]

    def text(rounds_lost):
        theirs = [sample("etcd", n, 200 if n < rounds_lost else 50, 1.0, "put") for n in range(21)]
        return ratio_text(ratio(ours, theirs, by_p99=False))

    assert text(5) == "2.00 (2.00 to 2.00)"
    assert text(6) == "level: 2.00 (0.50 to 2.00)"


def test_rounds_without_both_figures_do_not_count() -> None:
    ours = [sample("ringkv", n, 100, 2.0, "put") for n in (0, 2)]
    theirs = [sample("etcd", n, 50 * n, 1.0, "put") for n in (1, 2)]
    assert ratio(ours, theirs, by_p99=False) == Spread(1.0, 1.0, 1.0)
    assert ratio(ours, theirs[:1], by_p99=False) is None
    assert spread([1.0, 2.0]) == Spread(1.5, 1.0, 2.0)


def test_the_page_has_ratios() -> None:
    rates = {"ringkv": 3_000, "ringkv-one-slot": 4_000, "redis": 1_000, "redis + WAIT 1": 2_000}
    p99s_ms = {"ringkv": 3.0, "redis": 4.0, "etcd": 2.0}
    samples = [sample(name, 0, rate, 1.0, "put") for name, rate in rates.items()]
    samples += [sample(name, 0, 10, p99, "put-half-peak") for name, p99 in p99s_ms.items()]
    text = page(Comparison(MACHINE, samples=samples, notes=["etcd: a note"]), ["a.svg"])
    lines = text.splitlines()
    assert "- etcd: a note" in lines
    assert "![a](a.svg)" in lines
    ratios = {
        tuple(cells[1:3]): cells[-3]
        for line in lines
        if line.startswith("| put") and (cells := [cell.strip() for cell in line.split("|")])
    }
    assert ratios["put", "redis"] == "3.00 (3.00 to 3.00)"
    assert "| 3.00 (3.00 to 3.00) | 4.00 (4.00 to 4.00) |" in text
    assert ratios["put", "redis + WAIT 1"] == "1.50 (1.50 to 1.50)"
    assert ratios["put-half-peak", "redis"] == "1.33 (1.33 to 1.33)"
    assert ratios["put-half-peak", "etcd"] == "0.67 (0.67 to 0.67)"


def test_the_readme_has_the_figures_of_the_comparison() -> None:
    """If this fails, run `python -m tests.bench.compare.summary`."""
    readme = (ROOT / "README.md").read_text()
    assert with_markdown(readme, MARK, summary(ROOT)) == readme


def published(checkout, samples, waits=(), latency=(), fault_machine=MACHINE):
    """Publish the reports of a run, and return the manual's two pages and the README."""
    reports = {
        checkout / "comparison.md": page(Comparison(MACHINE, samples=samples, latency=latency), []),
        checkout / "faults.md": faults.page(fault_machine, [], [], waits),
    }
    for file, text in reports.items():
        file.write_text(text)
    write_summary(reports)
    pages = "docs/benchmarks.md", "docs/benchmarks/faults.md", "README.md"
    return [" ".join((checkout / name).read_text().split()) for name in pages]


def samples_of(rates, cases=WORKLOADS):
    return [sample(name, 0, rate, 1.0, case) for name, rate in rates.items() for case in cases]


def test_the_readme_has_only_the_default_cluster_and_a_few_rows(checkout) -> None:
    samples = samples_of({"postgres": 50, "ringkv-one-slot": 70, "ringkv": 10})
    latency = [LatencyRow("put", "ringkv", [1, 2, 9]), LatencyRow("put", "postgres", [1, 3, 9])]
    manual, _, readme = published(checkout, samples, latency=latency)
    assert manual.count("| 10 | 70 | 50 |") == len(WORKLOADS)
    assert "| put, p99 (ms) | 2.00 | - | 3.00 |" in manual
    assert "| ringkv | PostgreSQL |" in readme
    assert readme.count("| 10 | **50** |") == len(README_WORKLOADS)


def test_the_readme_has_the_waits_of_the_fastest_failover_on_the_same_machine(checkout) -> None:
    samples = samples_of({"ringkv": 10, "mongodb": 20, "mongodb, majority reads": 90})
    waits = [
        faults.FaultRow("mongodb", "kill -9", 11, 0, 9, 1_000),
        faults.FaultRow("mongodb", "freeze", 12, 0, 9, 1),
        faults.FaultRow("mongodb, election timeout 1 s", "kill -9", 2, 0, 9, 0),
    ]
    _, manual, readme = published(checkout, samples, waits)
    assert "| mongodb | 11.00 | 12.00 | 1,001 |" in manual
    assert "| sorted scans of 100 keys | 10 | **20** |" in readme
    assert "is killed (s) | - | 2.00 |" in readme
    assert "The failover timeout of MongoDB is lowered" in readme
    *_, readme = published(checkout, samples, waits, fault_machine=replace(MACHINE, cpu="another"))
    assert "is killed (s)" not in readme


def test_the_summary_shows_the_fastest_batches_of_redis(checkout) -> None:
    samples = samples_of({"ringkv": 30, "redis": 20, "redis MSET/MGET": 50}, ["put_many-100"])
    *_, readme = published(checkout, samples)
    assert "| 30 | **50** |" in readme
    assert "The keys of a Redis batch share a slot" in readme


def test_a_run_without_the_published_workloads_changes_no_page(checkout) -> None:
    before = {file: file.read_text() for file in checkout.rglob("*.md")}
    published(checkout, samples_of({"ringkv": 30}, ["ycsb-A"]))
    assert {file: file.read_text() for file in before} == before


def test_in_few_rounds_stores_are_level_unless_one_wins_them_all(checkout) -> None:
    rounds = {"ringkv": (10, 20, 30), "ringkv-one-slot": (9, 40, 50), "etcd": (9, 19, 29)}
    samples = [
        sample(name, number, rate, 1.0, "get")
        for name, rates in rounds.items()
        for number, rate in enumerate(rates)
    ]
    assert "| level: 0.60 (0.50 to 1.11) |" in page(Comparison(MACHINE, samples=samples), [])
    manual, *_ = published(checkout, samples)
    assert "| 20 | ≈40 | 19 |" in manual


def test_first_visits_are_far_from_all_pages_that_were_read_before() -> None:
    warm_up, repeated = loads_of_round(CASES["sorted-page-100-repeated"], 3_000, 0, 5)
    assert repeated.page_starts == warm_up.page_starts
    starts = [*repeated.page_starts]
    for number in range(5):
        warm_up, first = loads_of_round(CASES["sorted-page-100"], 3_000, number, 5)
        assert warm_up.page_starts == repeated.page_starts
        assert first.pages_once
        starts += first.page_starts
    places = sorted(int(start.partition(":")[2]) for start in starts)
    assert {after - before for before, after in pairwise(places)} == {200}
    with pytest.raises(PhaseFailed, match="--keys 1200"):
        loads_of_round(CASES["sorted-page-100"], 1_000, 0, 5)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_first_visits_read_each_page_once_however_long_the_phase_is(is_blocking) -> None:
    read_starts = []

    def read(prefix, start, limit):
        read_starts.append(start)
        return range(limit)

    async def async_read(*page):
        return read(*page)

    phase = pages_phase(read) if is_blocking else async_pages_phase(async_read)
    warm_up, first = loads_of_round(CASES["sorted-page-100"], 3_000, 0, 5)
    phase(warm_up, 0)
    timing = phase(first, 3_600)
    assert read_starts == [*warm_up.page_starts, *first.page_starts]
    assert timing.operations == 100 * len(first.page_starts)


def test_each_key_is_filled_once() -> None:
    keys = [key for load in loads_to_fill(MAIN, 1_000) for key in (*load.stored, *load.numbers)]
    assert len(keys) == len(set(keys))
    assert {key.partition(":")[0] for key in keys} == {"bench", "{bench}", "account", "seat"}


def test_one_slot_runs_the_cases_of_the_readme_but_none_with_a_tag(tmp_path: Path) -> None:
    [entrant] = STORES["ringkv-one-slot"](tmp_path).entrants
    names = {name for name, case in CASES.items() if entrant.runs(case)}
    assert names >= {*README_WORKLOADS, "ycsb-E-32-tasks", "get_many-100"}
    assert names.isdisjoint({"transfer-one-tag", "ycsb-E-one-tag", "put-64KiB"})


def test_only_scans_of_many_slots_run_on_the_cluster_with_the_ordered_index(tmp_path: Path) -> None:
    [plain], [indexed] = RingKV(tmp_path).entrants, RingKV(tmp_path, indexed=True).entrants
    assert plain.name == indexed.name == "ringkv"
    assert all(plain.runs(case) != indexed.runs(case) for case in CASES.values())
    assert {name for name, case in CASES.items() if indexed.runs(case)} == {
        "booking",
        "booking-32-tasks",
        "sorted-page-100",
        "sorted-page-100-repeated",
        "ycsb-E",
        "ycsb-E-32-tasks",
    }


@pytest.mark.parametrize(
    ("letter", "shares"),
    [
        ("A", {"get": 0.5, "update": 0.5}),
        ("B", {"get": 0.95, "update": 0.05}),
        ("C", {"get": 1}),
        ("D", {"get": 0.95, "insert": 0.05}),
        ("E", {"scan": 0.95, "insert": 0.05}),
        ("F", {"get": 1, "update": 0.5}),
    ],
)
def test_a_workload_has_the_mix_of_ycsb(letter, shares, monkeypatch) -> None:
    monkeypatch.setattr(ycsb, "random", random.Random(1))
    load = make_load(CASES["get"], 1_000)
    stored = set(load.stored)
    made = Counter()

    def read(kind, key):
        made[kind] += 1
        return key in stored

    def put(key, value):
        made["update" if key in stored else "insert"] += 1
        stored.add(key)

    calls = ycsb.Calls(lambda key: read("get", key), put, lambda _, key, __: read("scan", key))
    workload = ycsb.Workload(letter, load, calls)
    for _ in range(4_000):
        workload.run()
    assert {kind: count / 4_000 for kind, count in made.items()} == pytest.approx(shares, abs=0.02)


def test_a_workload_fails_if_a_stored_record_is_missing() -> None:
    async def nothing(*arguments):
        return None

    phases = ycsb.phases(None, lambda: nullcontext(ycsb.Calls(nothing, nothing)))
    assert set(phases) == {case.operation for case in YCSB}
    with pytest.raises(PhaseFailed, match="a get did not find"):
        phases["ycsb-C-32-tasks"](make_load(CASES["get"], 1_000), 1.0)


def test_other_sizes_have_a_column_for_each_store() -> None:
    samples = [sample("etcd", 0, 5, 1.0, "put-1KiB")]
    samples += [sample("ringkv", 0, 7, 1.0, case) for case in ("get-1KiB", "put-1KiB")]
    lines = page(Comparison(MACHINE, samples=samples), []).splitlines()
    assert "| workload | ringkv | etcd |" in lines
    assert "| get-1KiB | 7 (7 to 7) |  |" in lines
    assert "| put-1KiB | 7 (7 to 7) | 5 (5 to 5) |" in lines
    assert "| put-1KiB | 1.40 (1.40 to 1.40) |" in lines


def test_the_page_has_imports_and_scans() -> None:
    rows = [
        BulkRow("ringkv", 1_000, 2.0, 100.0, 1.0, RAW, RAW, scan_s=1.0),
        BulkRow("redis", 1_000, 1.0, 100.0, 1.0, RAW, RAW, scan_s=4.0),
    ]
    text = page(Comparison(MACHINE, bulk=rows), [])
    assert "| redis | 1,000 | 1.0 | 1,000 (0.50) |" in text
    assert "| 250 (4.00) |" in text


class Forgetful:
    """A caller whose first call fails, and which loses the second key."""

    def __init__(self) -> None:
        self.kept: dict[str, bytes] = {}
        self.calls = 0

    def put(self, key: str, value: bytes) -> None:
        self.calls += 1
        if self.calls == 1:
            raise OSError("nobody is there")
        self.kept[key] = value

    def get(self, key: str) -> bytes | None:
        return None if key.endswith(":1") else self.kept[key]

    def close(self) -> None:
        pass


def test_a_writer_repeats_failed_writes_and_finds_lost_keys() -> None:
    store, stop = Forgetful(), Event()
    writer = Writer(7, store, stop)
    writer.start()
    while writer.done < 3:
        writer.join(0.001)
    stop.set()
    writer.join()
    assert writer.errors == 1
    assert max(call.end - call.begin for call in writer.calls) >= PAUSE_S
    assert store.kept["fault:7:2"] == b"2"
    assert writer.lost() == 1


def test_missing_stores_are_noted_with_the_command_to_install_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.which", lambda name, path: None)
    found = Comparison(MACHINE)
    stores = installed_stores(list(STORES), tmp_path, found)
    assert stores == ["ringkv", "ringkv-one-slot"]
    assert found.notes == [
        "postgres: not compared. postgres is not installed: apt-get install postgresql",
        "mongodb: not compared. mongod is not installed: micromamba install -c conda-forge mongodb",
        "redis: not compared. redis-server is not installed: apt-get install redis-server",
        "etcd: not compared. etcd is not installed: apt-get install etcd-server",
        "memcached: not compared. memcached is not installed: apt-get install memcached",
    ]


def test_parts_and_names_choose_cases() -> None:
    assert choose_cases(["main"], ()) == MAIN
    assert choose_cases(["main", "sizes"], ("put",)) == [*MAIN, *SIZES]
    assert choose_cases([], ("get-zipf",)) == [CASES["get-zipf"]]
    assert choose_cases(["bulk"], ()) == []


def test_every_store_gets_the_same_load() -> None:
    for case in (CASES["put"], CASES["get-64KiB"]):
        make_load.cache_clear()
        load = make_load(case, 1_000)
        make_load.cache_clear()
        assert make_load(case, 1_000) == load
        assert len(load.value) == case.value_bytes
        assert load.drawn == load.stored
    load = make_load(CASES["get-zipf"], 1_000)
    assert set(load.drawn) <= set(load.stored)
    [(_, most)] = Counter(load.drawn).most_common(1)
    assert most > 5 * len(load.drawn) / len(load.stored)


def test_redis_slots_match_the_specification() -> None:
    assert slot_of_key(b"123456789") == 0x31C3 % 16_384


def test_a_redis_import_has_a_file_per_master(tmp_path: Path) -> None:
    keys = [f"bulk:{number:08}" for number in range(50)]
    led = {1: [range(8_192)], 2: [range(8_192, 16_384)]}
    write_import(tmp_path, led, zip(keys, values(), strict=False))
    written = {port: (tmp_path / f"import-{port}.resp").read_bytes() for port in led}
    commands = [
        (slot_of_key(key.encode()), set_command(key.encode(), value))
        for key, value in zip(keys, values(), strict=False)
    ]
    assert all(command in written[1 if slot < 8_192 else 2] for slot, command in commands)
    assert sum(map(len, written.values())) == sum(len(command) for _, command in commands)


def test_groups_for_mset_share_a_tag() -> None:
    groups = mset_groups([f"k{n}" for n in range(250)])
    assert [len(group) for group in groups] == [100, 100]
    assert all(len({key.partition("}")[0] for key in group}) == 1 for group in groups)


class Stand:
    """A store that logs its calls, of which some fail."""

    version = "1"
    pids = ()

    def __init__(self, name, log, failing=()):
        self.name, self.log, self.failing = name, log, failing
        phases = {"get": lambda *_: self.call("get"), "put": lambda *_: self.call("put")}
        self.entrants = [Entrant(name, "client", "promise", phases)]

    def call(self, what):
        self.log.append((what, self.name))
        if what in self.failing:
            raise OSError(what)
        return RAW

    def start(self):
        self.call("start")

    def stop(self):
        self.call("stop")

    def fill(self, load):
        self.call("fill")


@pytest.fixture
def no_waiting(monkeypatch):
    monkeypatch.setattr("tests.bench.compare.rounds.WAITING_S_MAX", 0)


def five_rounds(stores, errors):
    rounds = Rounds([CASES["get"], CASES["put"]], keys=1_000, rounds=5, seconds=1, errors=errors)
    return rounds.run(stores, print)


@pytest.mark.parametrize(
    ("changes", "error"),
    [((-10, 10), ""), ((-10, 0), "changed the total"), ((0, 0), "changed no balance")],
)
def test_transfers_count_only_if_they_move_money_and_keep_the_total(no_waiting, changes, error):
    balances = [BALANCE + change for change in changes] + [BALANCE] * (len(ACCOUNTS) - 2)
    store, errors = Stand("a", []), []
    phases = {"transfer": lambda *_: store.call("transfer")}
    store.entrants = [Entrant("a", "client", "promise", phases, balances=lambda: balances)]
    rounds = Rounds([CASES["transfer"]], keys=1_000, rounds=1, seconds=1, errors=errors)
    samples = rounds.run([store], print)
    assert len(samples) == (0 if error else 1)
    assert error in "".join(errors)


def test_the_stores_are_up_together_and_alternate_in_each_case(no_waiting) -> None:
    log = []
    samples = five_rounds([Stand("a", log), Stand("b", log)], [])
    one_round = ["get"] * 4 + ["put"] * 4  # with warm-ups
    assert [what for what, _ in log] == ["start", "fill"] * 2 + one_round * 5 + ["stop"] * 2
    orders = {(a.entrant, b.entrant) for a, b in zip(samples[::2], samples[1::2], strict=True)}
    assert orders == {("a", "b"), ("b", "a")}


def test_errors_of_one_store_do_not_affect_the_others(no_waiting) -> None:
    log, errors = [], []
    failing = {"good": [], "absent": ["start"], "full": ["put", "stop"], "dead": ["get", "put"]}
    samples = five_rounds([Stand(name, log, calls) for name, calls in failing.items()], errors)
    assert Counter(one.entrant for one in samples) == {"good": 10, "full": 5}
    assert set(errors) > {
        "absent, not started: OSError('start')",
        "full, round 5, put: OSError('put')",
        "full, while stopping: OSError('stop')",
        "dead: stopped after 3 failures in a row",
    }
    assert [what for what, name in log if name == "dead"][2:] == ["get", "put", "get", "stop"]
    assert sorted(name for what, name in log if what == "stop") == sorted(failing)


def test_a_failed_part_loses_no_other_and_can_be_repeated(
    no_waiting, monkeypatch, tmp_path, checkout
) -> None:
    def run(*options):
        return CliRunner().invoke(compare, ["--out", str(tmp_path), "--publish", *options])

    main = "tests.bench.compare.__main__"
    monkeypatch.setattr("tests.bench.common.runner.exit_on_signals", lambda: None)
    monkeypatch.setattr("tests.bench.compare.plots.draw", lambda *_: [])
    monkeypatch.setattr(f"{main}.examine", lambda _: MACHINE)
    monkeypatch.setattr(f"{main}.STORES", {"a": lambda _: Stand("a", [])})
    monkeypatch.setattr(f"{main}.measure", lambda *_: 1 / 0)
    monkeypatch.setattr(faults, "STORES", {"b": lambda _: Stand("b", [], ["start"])})
    failed = run("--case=get", "--keys=1000", "--part=large", "--part=faults")
    assert failed.exit_code == 1
    assert "Repeat with: --keep --part large --part faults" in failed.output
    assert "- large: ZeroDivisionError" in (tmp_path / "comparison.md").read_text()
    assert "- b, freeze, run 1: OSError" in (tmp_path / "faults.md").read_text()

    monkeypatch.setattr(f"{main}.measure", lambda *_: ["a large figure"])
    assert run("--keep", "--part", "large").exit_code == 0
    text = (tmp_path / "comparison.md").read_text()
    assert "| get | a |" in text
    assert "a large figure" in text

    monkeypatch.setattr("tests.bench.compare.results.measured_with", lambda: "elsewhere")
    assert "another commit or machine" in run("--keep", "--part", "large").output


def test_a_phase_leaves_the_tasks_of_connected_clients_running() -> None:
    closed = asyncio.Event()

    async def connect():
        return asyncio.create_task(closed.wait())

    monitor = run_async(connect())
    assert in_tasks(nullcontext(lambda: asyncio.sleep(0)), seconds=0, tasks=1).operations == 1
    closed.set()
    assert run_async(monitor)


def test_cpu_time_is_divided_by_the_untimed_calls_too(monkeypatch) -> None:
    used_s = []
    monkeypatch.setattr("tests.bench.common.figures.cpu_s", lambda _: sum(used_s))

    async def call():
        used_s.append(1)

    meter = Meter([])
    row = meter.row("get", in_tasks(nullcontext(call), seconds=0, tasks=8))
    assert (row.operations, row.client_cpu_us) == (1, 1e6)


def test_half_of_the_peak_makes_enough_calls_for_its_p99(monkeypatch) -> None:
    monkeypatch.setattr("time.perf_counter", count().__next__)
    sleep = asyncio.sleep
    monkeypatch.setattr("asyncio.sleep", lambda _: sleep(0))
    assert at_half_of_peak(nullcontext(lambda: sleep(0)), seconds=0).calls == 1_000


@pytest.mark.parametrize(
    ("calls", "cells"), [(19, "- | -"), (999, "1.00 | -"), (1_000, "1.00 | 7.00")]
)
def test_a_percentile_needs_ten_calls_beyond_it_in_each_round(calls, cells) -> None:
    enough = sample("etcd", 0, 5, 7.0, "put_many-100")
    batches = timing_of([1.0] * calls, seconds=1, keys_per_call=100)
    samples = [enough, replace(enough, round=1, calls=batches.calls)]
    assert f"(5 to 5) | {cells} |" in page(Comparison(MACHINE, samples=samples), [])


def test_single_calls_alternate_between_the_stores(monkeypatch) -> None:
    monkeypatch.setattr(latency, "PAUSE_S", 0)
    monkeypatch.setattr(latency, "WAITING_S_MAX", 0)
    log, errors = [], []
    stores = [Stand("ringkv", log), Stand("etcd", log), Stand("absent", log, ["start"])]
    rows = latency.measure_latency(stores, keys=1_000, calls=1_000, errors=errors)
    assert sum(a != b for (_, a), (_, b) in pairwise(log)) > len(log) / 2
    assert [what for what, _ in log[-3:]] == ["stop"] * 3
    assert errors == ["absent, not started: OSError('start')"]
    text = page(Comparison(MACHINE, latency=rows), [])
    assert "| get | etcd | 0.10 (1.00) | 0.10 (1.00) | - |" in text
