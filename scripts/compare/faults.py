"""Compare what callers notice when a server dies, freezes or is slow: `make bench NAME=faults`.

Some callers write one new key after the other. They repeat each write until it is acknowledged,
like a program that cannot continue without it. So the longest wait is the outage that a user would
have, and each error is one that the program would have to catch. In the end, every acknowledged key
is read.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from scripts.common.loops import PhaseFailed
from scripts.common.page import table
from scripts.compare.etcd import Etcd
from scripts.compare.processes import stopping
from scripts.compare.ratios import OURS_ONE_SLOT, spread
from scripts.compare.redis_cluster import RedisCluster
from scripts.compare.ringkv import RingKV
from scripts.compare.store import Missing
from scripts.faults import slow_disk
from scripts.faults.pauses import Call, observe

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from pathlib import Path

    from scripts.common.machine import Machine
    from scripts.compare.store import Caller, FaultStore

STORES: Final[dict[str, Callable[[Path], FaultStore]]] = {
    "ringkv": RingKV,
    OURS_ONE_SLOT: partial(RingKV, one_slot=True),
    "etcd": Etcd,
    "redis": RedisCluster,
    "redis, node timeout 1 s": partial(RedisCluster, node_timeout_ms=1_000),
}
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
# A failed server, compared with Redis Cluster and etcd

`make bench NAME=faults` writes this page. It uses a light load, so that only the fault is measured.
[Failover](failover.md) shows ringkv under full load.

{CALLERS} callers write new keys, and retry each write until it is acknowledged. Then a server that
they need is killed, or frozen with `SIGSTOP`. *Longest wait* is the slowest write, including its
retries. *Errors* are exceptions that the program had to catch, and *lost* counts acknowledged
writes that were missing at the end.

With *slow disk*, each fsync of that server takes {slow_disk.SLOW_SYNC_S} s for {SLOW_S:g} s. With
*kill -9, slow disks*, it is killed, and the other servers are that slow. Redis is left out of
these two, because it does not wait for a quorum of disks.
"""
LEGEND: Final = """\
Runs of each fault: {runs}.
Figures are medians, but *written* and *lost* are sums. All stores use their default timeouts,
which is 15 s for a Redis node. With 1 s, Redis fails over sooner, but may mistake a busy master
for a dead one. The clients of Redis and etcd would wait forever for a frozen server, so each of
their attempts is limited to one second, or to five with slow disks.
"""


class Fault(NamedTuple):
    """What happens to the server that callers need."""

    stop_signal: signal.Signals | None = None
    slows_disks: bool = False
    """Whether fsyncs become slow: those of the other servers if this one stops, or else its own."""

    def applies_to(self, store: FaultStore) -> bool:
        """Return whether this fault is measured for a store on this machine."""
        is_comparable = slow_disk.is_available() and not isinstance(store, RedisCluster)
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
    "kill -9": Fault(signal.SIGKILL),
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


def run_faults(
    stores: Mapping[str, FaultStore], runs: int, say: Callable[[str], None]
) -> list[FaultRow]:
    """Make a row for each fault in each store.

    Raises:
        PhaseFailed: A store does not recover.
    """
    rows: dict[tuple[str, str], list[FaultRow]] = {}
    for run in range(runs):
        for name, store in stores.items():
            for fault in FAULTS:
                if not FAULTS[fault].applies_to(store):
                    continue
                say(f"run {run + 1} of {runs}: {name}, {fault}")
                rows.setdefault((fault, name), []).append(run_fault(name, store, fault))
    return [
        summary(rows[fault, name]) for fault in FAULTS for name in stores if (fault, name) in rows
    ]


def summary(rows: list[FaultRow]) -> FaultRow:
    """Return the medians of the runs, and the sums of written and lost keys."""
    return FaultRow(
        rows[0].store,
        rows[0].fault,
        spread(row.longest_s for row in rows).median,
        round(spread(row.errors for row in rows).median),
        sum(row.written for row in rows),
        sum(row.lost for row in rows),
    )


def run_fault(name: str, store: FaultStore, fault: str) -> FaultRow:
    """Start a store under load, cause the fault, wait until it is over, and count."""
    stop = threading.Event()
    with stopping(store):
        store.start()
        writers = [Writer(number, FAULTS[fault].caller(store), stop) for number in range(CALLERS)]
        for writer in writers:
            writer.start()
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
        for writer in writers:
            writer.close()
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


def page(
    machine: Machine, versions: Iterable[str], notes: list[str], rows: list[FaultRow], runs: int
) -> str:
    """Format the page in Markdown."""
    block = [*machine.lines(), f"{'stores':12} {'; '.join(dict.fromkeys(versions))}"]
    lines = [
        [row.fault, row.store, f"{row.longest_s:.2f}"]
        + [f"{number:,}" for number in (row.errors, row.written, row.lost)]
        for row in rows
    ]
    headings = ["fault", "store", "longest wait s", "errors", "written", "lost"]
    parts = [INTRODUCTION, *(f"- {note}\n" for note in notes)]
    parts.append("```text\n" + "\n".join(block) + "\n```\n")
    return "\n".join([*parts, table(headings, lines), LEGEND.format(runs=runs)])


def measure_faults(directory: Path, machine: Machine, runs: int, say: Callable[[str], None]) -> str:
    """Cause each fault in each store that is installed, and return the page."""
    stores: dict[str, FaultStore] = {}
    notes = (
        [] if slow_disk.is_available() else ["Slow disks: not compared, without root and strace."]
    )
    for place, (name, make) in enumerate(STORES.items()):
        folder = directory / f"faults-{place}"
        folder.mkdir()
        try:
            stores[name] = make(folder)
        except Missing as missing:
            notes.append(f"{name}: not compared. {missing}")
    versions = [store.version for store in stores.values()]
    return page(machine, versions, notes, run_faults(stores, runs, say), runs)
