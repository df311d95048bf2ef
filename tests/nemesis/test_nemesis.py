"""Parts of the nemesis; `tests/process/failures/test_nemesis_clients.py` runs its clients."""

import time
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from kvstore.node.clock import SystemClock
from tests.nemesis.altered_node import set_offset, shift_clock
from tests.nemesis.damage import DamageReports
from tests.nemesis.faults import Diagnosis, Nemesis, flip
from tests.nemesis.judge import LOOK, Span, Times, judge_chunk
from tests.nemesis.ledger import CHUNK_EPOCHS, Files, Ledger, chunk_of, chunks_in, read_rows
from tests.nemesis.nemesis import Outcome, stalled
from tests.nemesis.watchers import Listener
from tests.simulation.checkers.linearizability import Batch, Get, Incr, Put
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.support.waiting import wait_for

KILL = Span("kill", "n1", 0, 1)


def test_rows_are_in_the_files_of_their_keys(tmp_path: Path) -> None:
    ledger, files = Ledger(), Files(tmp_path, "sync")
    late = f"{{3/x@{CHUNK_EPOCHS}}}0"
    for key in ("3/k1@0", late, f"n:3/k1@{CHUNK_EPOCHS - 1}"):
        ledger.end(ledger.begin("c", key, Put(key)), "v1")
        files.write(ledger.take())
    files.close()
    assert ledger.events == []
    assert chunk_of(late) == 1
    assert chunks_in(tmp_path) == [0, 1]
    assert [row.event.key for row in read_rows(tmp_path, [1])] == [late]
    for row in read_rows(tmp_path):
        assert row.event.ended is not None
        assert row.event.began < row.event.ended <= row.reported


@pytest.fixture
def history(tmp_path: Path) -> Path:
    """An answered put, a refused put, an increment without an answer, and the last reads."""
    ledger, files = Ledger(), Files(tmp_path, "sync")
    ledger.end(ledger.begin("c", "a@0", Put("x")), "v1")
    ledger.begin("c", "a@0", Put("y")).refused = True
    ledger.begin("c", "n:a@0", Incr(1))
    files.write(ledger.take())
    ledger.end(ledger.begin(LOOK, "a@0", Get()), ("x", None))
    ledger.end(ledger.begin(LOOK, "n:a@0", Get()), (1, None))
    files.write(ledger.take())
    files.close()
    return tmp_path


def test_a_good_history_is_counted(history: Path) -> None:
    verdict = judge_chunk(history, 0, [KILL], 0.0)
    assert verdict.violations == verdict.undecided == []
    assert Outcome(verdict, [KILL]).is_good
    assert verdict.groups == 2
    assert (verdict.calm.answered, verdict.calm.refused, verdict.calm.unknown) == (1, 1, 1)
    assert verdict.hurt.total == 0
    assert verdict.written_bytes == 1


def test_operations_that_overlap_a_fault_count_as_during_it(history: Path) -> None:
    verdict = judge_chunk(history, 0, [Span("kill", "n1", 0, time.monotonic_ns())], 0.0)
    assert (verdict.hurt.total, verdict.calm.total) == (3, 0)


@pytest.mark.parametrize(
    ("key", "seen"),
    [("a@0", None), ("a@0", ("y", None)), ("n:a@0", (2, None))],
    ids=["lost", "refused but applied", "doubled"],
)
def test_an_unexplained_last_read_is_a_violation(history, key, seen):
    ledger, files = Ledger(), Files(history, "again")
    ledger.end(ledger.begin(LOOK, key, Get()), seen)
    files.write(ledger.take())
    files.close()
    (failure,) = Outcome(judge_chunk(history, 0, [], 0.0), [KILL]).failures
    assert key in failure


def test_an_undecided_history_fails_the_run(history, monkeypatch):
    monkeypatch.setattr("tests.simulation.checkers.linearizability.STEPS_MAX", 0)
    assert "gave up" in Outcome(judge_chunk(history, 0, [], 0.0), [KILL]).failures[0]


def test_a_run_without_faults_or_writes_fails():
    assert Outcome().failures == ["no fault was injected", "no write was acknowledged"]


def test_an_injection_that_crashes_ends_the_run_and_counts_as_no_fault(monkeypatch):
    class Node:
        name, process = "n1", None

    monkeypatch.setattr("tests.nemesis.faults.CALM_S", (0.0, 0.0))
    arena = SimpleNamespace(nodes=[Node(), Node()], links=None, has_small_disk=False)
    nemesis = Nemesis(arena, Random(1), ["kill"], print)
    nemesis.start()
    try:
        wait_for(lambda: nemesis.is_over or nemesis.spans, "the first fault")
    finally:
        nemesis.stop()
    assert nemesis.spans == []
    assert "AttributeError" in nemesis.troubles[0]


def test_a_corruption_needs_a_file_that_is_not_empty(tmp_path, monkeypatch):
    log = tmp_path / "db/1.log"
    log.parent.mkdir()
    log.touch()
    node = SimpleNamespace(name="n1", directory=tmp_path)
    arena = SimpleNamespace(
        links=None,
        has_small_disk=False,
        damage=DamageReports(tmp_path),
        end=lambda _: None,
        start=lambda _: log.read_bytes() or log.write_bytes(bytes(100)),
        wait_ready=lambda *_: True,
    )
    nemesis = Nemesis(arena, Random(1), ["rot-log"], print)
    monkeypatch.setattr(nemesis, "_replace_disk", lambda _: None)
    nemesis._corrupt(node, "*.log", seconds=0)
    assert any(log.read_bytes())

    monkeypatch.setattr("tests.nemesis.faults.HEAL_S", 0)
    with pytest.raises(Diagnosis, match="file to corrupt"):
        nemesis._corrupt(node, "*.sst", seconds=0)


def test_a_workload_whose_operations_are_all_refused_has_stalled(tmp_path):
    ledger, files = Ledger(), Files(tmp_path, "sync")
    totals = {"served": SimpleNamespace(value=0), "refused": SimpleNamespace(value=0)}

    def run_twice():
        totals["served"].value += 1
        ledger.begin("c", "a@0", Put("y")).refused = True
        files.write(ledger.take())
        totals["refused"].value = files.count
        return totals["served"].value < 2

    assert stalled(totals, run_twice) == ["the workload 'refused' makes no progress"]
    files.close()


def test_a_repaired_copy_is_a_violation_unless_a_disk_was_corrupted(tmp_path):
    reports = DamageReports(tmp_path)
    for slot, is_corrupted in enumerate((False, True, False)):
        reports.expect(is_corrupted)
        with (tmp_path / "n1.log").open("a") as log:
            log.write(f"[error] damaged copy found='the copy on n2 is damaged' slot={slot}\n")
    assert [line.split()[-1] for line in reports.unexplained()] == ["slot=0", "slot=2"]


def test_overlapping_faults_are_one_interval() -> None:
    times = Times([Span("a", "", 10, 20), Span("b", "", 15, 30), Span("c", "", 40, 50)])
    assert times.seconds == pytest.approx(30e-9)
    assert times.touch(0, 10)
    assert times.touch(25, 35)
    assert not times.touch(31, 39)
    assert times.touch(0, 99)
    assert not times.touch(51, 99)


def test_a_wall_clock_is_shifted_and_reset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SystemClock, "unix_ms", SystemClock.unix_ms)
    file = tmp_path / "clock"
    set_offset(file, 0)
    shift_clock(str(file))
    clock = SystemClock()
    set_offset(file, -3_600_000)
    assert clock.unix_ms() == pytest.approx(1_000 * time.time() - 3_600_000, abs=60_000)
    set_offset(file, 0)
    assert clock.unix_ms() == pytest.approx(1_000 * time.time(), abs=60_000)


def test_an_observer_prints_its_errors_and_tries_again(tmp_path, capsys):
    cluster = CalmCluster(slot_count=2, nodes=1)
    (machine,) = cluster.machines
    machine.crash(silently=False)
    observer = Listener(cluster.caller, slot_count=2).note(tmp_path, number=7)
    observer.start()
    assert cluster.universe.run(cluster.universe.now + 60, lambda: bool(observer.errors))
    assert f"observer 7: Unavailable: {observer.errors[0]}" in capsys.readouterr().err
    assert str(observer.errors[0]) in observer.describe_errors()

    machine.start()
    assert cluster.universe.run(cluster.universe.now + 60, lambda: observer.began_at is not None)
    observer.close()


def test_a_flip_changes_one_bit(tmp_path: Path) -> None:
    file = tmp_path / "table"
    file.write_bytes(b"abc")
    flip(file, 1, 0)
    assert file.read_bytes() == b"acc"


@pytest.mark.parametrize(
    ("later", "is_wrong"),
    [
        ([Batch((), (("a@0", "new"), ("b@0", "new")))], False),
        ([Batch((), (("a@0", "new"), ("b@0", None)))], True),
        ([Batch((), (("a@0", None), ("b@0", None)))], True),
        (
            [
                Batch((("a@0", Put("one")),), (("b@0", "new"),)),
                Batch((("b@0", Put("other")),), (("a@0", "new"),)),
            ],
            True,
        ),
    ],
    ids=["whole", "a part", "stale", "write skew"],
)
def test_transactions_must_be_strictly_serializable(tmp_path, later, is_wrong):
    ledger, files = Ledger(), Files(tmp_path, "sync")
    first = Batch((("a@0", Put("new")), ("b@0", Put("new"))))
    ledger.end(ledger.begin("c", "a@0", first), None)
    for event in [ledger.begin("c", "a@0", action) for action in later]:
        ledger.end(event, None)
    files.write(ledger.take())
    files.close()
    assert len(judge_chunk(tmp_path, 0, [], 0.0).violations) == is_wrong
