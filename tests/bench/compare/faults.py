"""Compare what callers notice when a server dies, freezes or is slow: `make bench NAME=faults`.

Some callers write one new key after the other. They repeat each write until it is acknowledged,
like a program that cannot continue without it. So the longest wait is the outage that a user would
have, and each error is one that the program would have to catch. In the end, every acknowledged key
is read.
"""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from tests.bench.common.loops import PhaseFailed
from tests.bench.common.machine import Machine
from tests.bench.common.page import table
from tests.bench.compare.etcd import Etcd
from tests.bench.compare.mongodb import MongoDB
from tests.bench.compare.processes import new_folder, stopping
from tests.bench.compare.ratios import OURS_ONE_SLOT, spread
from tests.bench.compare.redis_cluster import RedisCluster
from tests.bench.compare.ringkv import RingKV
from tests.bench.compare.rounds import noting
from tests.bench.compare.store import Caller, FaultStore, Missing
from tests.bench.compare.summary import FAST_FAILOVER
from tests.bench.faults import slow_disk
from tests.bench.faults.pauses import Call, observe

STORES: Final[dict[str, Callable[[Path], FaultStore]]] = {
    "ringkv": RingKV,
    OURS_ONE_SLOT: partial(RingKV, one_slot=True),
    "etcd": Etcd,
    "mongodb": MongoDB,
    FAST_FAILOVER["mongodb"]: partial(MongoDB, election_timeout_ms=1_000),
    "redis": RedisCluster,
    FAST_FAILOVER["redis"]: partial(RedisCluster, node_timeout_ms=1_000),
}
WITH_SLOW_DISKS: Final = ("ringkv", OURS_ONE_SLOT, "etcd")
CALLERS: Final = 8
PACE_S: Final = 0.01
"""Pause between two writes of a caller. The load is small, so that only the fault is measured."""
PAUSE_S: Final = 0.01
"""Pause after an error."""
BEFORE_S: Final = 2.0
CALM_S: Final = 3.0
"""The fault is over when no caller has waited longer than `LATE_S` for this time."""
LATE_S: Final = 0.2
LIMIT_S: Final = 90.0
SLOW_S: Final = 20.0
"""Duration of a fault with slow disks."""
SLOW_ATTEMPT_S: Final = 5.0
"""Limit of one attempt of etcd's client with slow disks, where a second would be too short."""

INTRODUCTION: Final = f"""\
# A failed server, compared with MongoDB, Redis Cluster and etcd

`make bench NAME=faults` writes this report. It uses a light load, so that only the fault is
measured. `make bench NAME=failover` puts ringkv under full load.

{CALLERS} callers write new keys, and retry each write until it is acknowledged. Then a server that
they need is killed, or frozen with `SIGSTOP`. *Longest wait* is the slowest write, including its
retries. *Errors* are exceptions that the program had to catch, and *lost* counts acknowledged
writes that were missing at the end.

With *slow disk*, each fsync of that server takes {slow_disk.SLOW_SYNC_S} s for {SLOW_S:g} s. With
*kill -9, slow disks*, it is killed, and the other servers are that slow. These two are compared
only with etcd.
"""
LEGEND: Final = """\
Figures are medians of the runs, but *written* and *lost* are sums. All stores use their default
timeouts, which are 10 s for a MongoDB election and 15 s for a Redis node. With 1 s, they fail over
sooner, but may mistake a busy server for a dead one. The clients of the other stores would keep
waiting for a frozen server, so each of their attempts is limited to one second, or to five with
slow disks.
"""


class Fault(NamedTuple):
    """What happens to the server that callers need."""

    stop_signal: signal.Signals | None = None
    slows_disks: bool = False
    """Whether fsyncs become slow: those of the other servers if this one stops, or else its own."""
    runs: int = 1

    def applies_to(self, name: str) -> bool:
        """Return whether this fault is measured for a store on this machine."""
        is_comparable = slow_disk.is_available() and name in WITH_SLOW_DISKS
        return is_comparable or not self.slows_disks

    def caller(self, store: FaultStore) -> Caller:
        """Make a caller whose attempts can succeed during this fault."""
        if self.slows_disks and isinstance(store, Etcd):
            return store.caller(SLOW_ATTEMPT_S)
        return store.caller()

    @contextmanager
    def caused_in(self, store: FaultStore) -> Iterator[None]:
        """Cause the fault. A frozen server resumes after the block, and slow disks before it."""
        victim = store.leader_pid()
        with ExitStack() as slowness:
            if self.slows_disks:
                pids = {*store.pids} - {victim} if self.stop_signal else {victim}
                slowness.enter_context(slow_disk.slow_disk(pids, slow_disk.SLOW_SYNC_S))
            if self.stop_signal:
                os.kill(victim, self.stop_signal)
            if self.slows_disks:
                time.sleep(SLOW_S)
        try:
            yield
        finally:
            if self.stop_signal == signal.SIGSTOP:
                os.kill(victim, signal.SIGCONT)


FAULTS: Final = {
    "kill -9": Fault(signal.SIGKILL, runs=3),  # the README shows it
    "freeze": Fault(signal.SIGSTOP),
    "slow disk": Fault(slows_disks=True),
    "kill -9, slow disks": Fault(signal.SIGKILL, slows_disks=True),
}


@dataclass(frozen=True)
class FaultRow:
    """The figures of one fault in one store."""

    store: str
    fault: str
    longest_s: float
    """Longest time until a caller's write was acknowledged, with errors and repetitions."""
    errors: int
    written: int
    lost: int
    """Acknowledged writes that were missing in the end."""
    runs: int = 1


class Writer(threading.Thread):
    """A caller with its own keys, of which the first `done` are acknowledged."""

    def __init__(self, number: int, caller: Caller, stop: threading.Event) -> None:
        super().__init__(daemon=True)
        self._number = number
        self._caller = caller
        self._stop_event = stop
        self.done = 0
        self.errors = 0
        self.calls: list[Call] = []
        self.since = time.monotonic()

    def run(self) -> None:
        """Write until the stop event is set."""
        while not self._stop_event.wait(PACE_S):
            self.since = time.monotonic()
            if self._retry(lambda: self._caller.put(self._key(self.done), b"%d" % self.done)):
                self.calls.append(Call(self.since, time.monotonic()))
                self.done += 1
            self.since = float("inf")

    def lost(self) -> int:
        """Count the acknowledged keys that are missing or have another value."""
        return sum(self._read(number) != b"%d" % number for number in range(self.done))

    def close(self) -> None:
        """Close the client."""
        self._caller.close()

    def _key(self, number: int) -> str:
        return f"fault:{self._number}:{number}"

    def _read(self, number: int) -> bytes | None:
        deadline = time.monotonic() + LIMIT_S
        while True:
            try:
                return self._caller.get(self._key(number))
            except Exception:
                if time.monotonic() > deadline:
                    raise
                time.sleep(PAUSE_S)

    def _retry(self, write: Callable[[], object]) -> bool:
        while not self._stop_event.is_set():
            try:
                write()
            except Exception:  # a user has to catch whatever the client raises
                self.errors += 1
                time.sleep(PAUSE_S)
            else:
                return True
        return False


def summary(rows: list[FaultRow]) -> FaultRow:
    """Return the medians of the runs, and the sums of written and lost keys."""
    return FaultRow(
        rows[0].store,
        rows[0].fault,
        spread(row.longest_s for row in rows).median,
        round(spread(row.errors for row in rows).median),
        sum(row.written for row in rows),
        sum(row.lost for row in rows),
        runs=len(rows),
    )


def run_fault(name: str, store: FaultStore, fault: str) -> FaultRow:
    """Start a store under load, cause the fault, wait until it is over, and count."""
    stop = threading.Event()
    with stopping(store), ExitStack() as cleanup:
        store.start()
        writers = [Writer(number, FAULTS[fault].caller(store), stop) for number in range(CALLERS)]
        for writer in writers:
            cleanup.callback(writer.close)
            writer.start()
        cleanup.callback(stop.set)
        time.sleep(BEFORE_S)
        begun = time.monotonic()
        with FAULTS[fault].caused_in(store):
            try:
                wait_until_calm(name, writers)
            finally:
                stop.set()
        for writer in writers:
            writer.join()
        ended = time.monotonic()
        lost = sum(writer.lost() for writer in writers)
    calls = (call for writer in writers for call in writer.calls)
    return FaultRow(
        name,
        fault,
        observe(calls, begun, ended).longest_ms / 1_000,
        sum(writer.errors for writer in writers),
        sum(writer.done for writer in writers),
        lost,
    )


def wait_until_calm(name: str, writers: list[Writer]) -> None:
    """Wait until no caller has waited long for a while.

    Raises:
        PhaseFailed: This does not happen in time.
    """
    begun = calm_since = time.monotonic()
    while (now := time.monotonic()) - calm_since < CALM_S:
        if now - begun > LIMIT_S:
            raise PhaseFailed(f"{name} does not serve {LIMIT_S:g} s after the fault")
        if now - min(writer.since for writer in writers) > LATE_S:
            calm_since = now
        time.sleep(PAUSE_S)


def page(machine: Machine, versions: Iterable[str], notes: list[str], rows: list[FaultRow]) -> str:
    """Format the page in Markdown."""
    block = [*machine.lines(), f"{'stores':12} {'; '.join(dict.fromkeys(versions))}"]
    lines = [
        [row.fault, row.store, f"{row.longest_s:.2f}"]
        + [f"{number:,}" for number in (row.errors, row.written, row.lost, row.runs)]
        for row in rows
    ]
    headings = ["fault", "store", "longest wait s", "errors", "written", "lost", "runs"]
    parts = [INTRODUCTION, *(f"- {note}\n" for note in notes)]
    parts.append("```text\n" + "\n".join(block) + "\n```\n")
    return "\n".join([*parts, table(headings, lines), LEGEND])


def measure_faults(
    directory: Path,
    machine: Machine,
    runs: int | None,
    errors: list[str],
    say: Callable[[str], None],
) -> str:
    """Cause each fault in each store that is installed, and return the page.

    Each run has a new store, because keys of an earlier run would hide lost writes.
    """
    notes = (
        [] if slow_disk.is_available() else ["Slow disks: not compared, without root and strace."]
    )
    versions = {}
    for name, make in STORES.items():
        with noting(errors, name), new_folder(directory) as folder:
            try:
                versions[name] = make(folder).version
            except Missing as missing:
                notes.append(f"{name}: not compared. {missing}")
    rows: dict[tuple[str, str], list[FaultRow]] = {}
    for title, fault in FAULTS.items():
        for run, name in product(range(runs or fault.runs), filter(fault.applies_to, versions)):
            where = f"{name}, {title}, run {run + 1}"
            say(where)
            with noting(errors, where), new_folder(directory) as folder:
                row = run_fault(name, STORES[name](folder), title)
                rows.setdefault((title, name), []).append(row)
    return page(machine, versions.values(), notes + errors, [*map(summary, rows.values())])
