"""Measure the stores in rounds. In each round, every store runs alone and goes through every case.

Only one store runs at a time, so idle stores do not disturb the one that is measured. Other
activity on the machine changes from minute to minute. Therefore ratios compare figures of the same
round, and the order of the stores changes from round to round.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Final

import psutil

from scripts.common.figures import MIB, Meter, cpu_s
from scripts.compare.cases import CASES, make_load
from scripts.compare.processes import stopping

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from scripts.compare.cases import Case
    from scripts.compare.store import Entrant, Load, Phase, Store

WARM_UP_SHARE: Final = 0.2

IDLE_CPU_SHARE: Final = 0.1
IDLE_LOOK_S: Final = 1.0
IDLE_LOOKS_MAX: Final = 60

LARGE_PUTS_BYTES_MAX: Final = 128 * MIB
"""Twice the amount after which RocksDB compacts. etcd does not compact by itself."""
LARGE_PUTS_STEP_S: Final = 0.02


@dataclass(frozen=True)
class Sample:
    """The figures of one entrant in one case of one round."""

    case: str
    entrant: str
    round: int
    per_second: float
    p50_ms: float
    p99_ms: float
    servers_cpu_us: float
    """CPU time of all processes of the store, per operation."""
    client_cpu_us: float


def run_rounds(
    stores: Sequence[Store],
    cases: Sequence[Case],
    keys: int,
    rounds: int,
    seconds: float,
    say: Callable[[str], None],
) -> tuple[list[Sample], list[str]]:
    """Return all samples, and descriptions of what went wrong. The stores are always stopped."""
    samples: list[Sample] = []
    errors: list[str] = []
    filled: set[str] = set()
    for number in range(rounds):
        first = number % len(stores)
        for store in [*stores[first:], *stores[:first]]:
            its_cases = [case for case in cases if any(one.runs(case) for one in store.entrants)]
            if not its_cases:
                continue
            say(f"round {number + 1} of {rounds}: {store.name} starts")
            where = f"round {number + 1}"
            with stopping(store):
                try:
                    store.start()
                    fill(store, cases, keys, again=store.name in filled)
                except Exception as error:
                    errors.append(f"{store.name}, {where}, not started: {error!r}")
                    continue
                filled.add(store.name)
                for case in starting_idle(store, its_cases):
                    say(f"{where} of {rounds}: {store.name}, {case.name}")
                    for entrant in store.entrants:
                        try:
                            samples += measure(store, entrant, case, keys, number, seconds)
                        except Exception as error:
                            errors.append(f"{entrant.name}, {where}, {case.name}: {error!r}")
    return samples, errors


def starting_idle(store: Store, cases: Sequence[Case]) -> Iterator[Case]:
    """Yield the cases, and wait until the store is idle before each new kind of keys or values."""
    for _, similar in groupby(cases, lambda case: (case.value_bytes, case.zipf)):
        wait_until_idle(store)
        yield from similar


def fill(store: Store, cases: Sequence[Case], keys: int, *, again: bool) -> None:
    """Store the keys of the cases, unless the store still has them from the last round.

    That includes cases that the store could run but skips, so that it has as much data as others.
    """
    if again and store.keeps:
        return
    operations = {operation for one in store.entrants for operation in one.phases}
    possible = [case for case in cases if case.operation in operations]
    for case in {(case.value_bytes, case.has_tag): case for case in possible}.values():
        store.fill(make_load(case, keys))


def wait_until_idle(store: Store) -> None:
    """Wait until background work has ended, such as a compaction or a rewrite of Redis's log."""
    for _ in range(IDLE_LOOKS_MAX):
        before = cpu_s(*store.pids)
        os.sync()
        time.sleep(IDLE_LOOK_S)
        used_s = cpu_s(*store.pids) - before
        if used_s < IDLE_CPU_SHARE * IDLE_LOOK_S and not has_temporary_child(store):
            return


def cause_compaction(store: Store, put: Phase, large: Load) -> None:
    """Put large values until the store begins a compaction, or until the limit is reached."""
    written_bytes = 0
    while written_bytes < LARGE_PUTS_BYTES_MAX and not is_compacting(store):
        written_bytes += put(large, LARGE_PUTS_STEP_S).operations * len(large.value)


def is_compacting(store: Store) -> bool:
    """Whether a compaction thread of RocksDB runs, or a child process with a similar job."""
    for pid in store.pids:
        for thread in Path(f"/proc/{pid}/task").glob("*/stat"):
            with suppress(OSError):  # the thread has ended
                if "(rocksdb:low) R" in thread.read_text():
                    return True
    return has_temporary_child(store)


def has_temporary_child(store: Store) -> bool:
    """Whether a server has started a process, as for Redis's log rewrite or PostgreSQL's vacuum."""
    pids = set(store.pids)
    others = [process for process in psutil.process_iter(["ppid"]) if process.pid not in pids]
    return any(process.info["ppid"] in pids for process in others)


def measure(
    store: Store, entrant: Entrant, case: Case, keys: int, number: int, seconds: float
) -> list[Sample]:
    """Return one sample, or none if the entrant does not take part in this case."""
    if not entrant.runs(case):
        return []
    phase = entrant.phases[case.operation]
    load: Load = make_load(case, keys)
    phase(load, seconds * WARM_UP_SHARE)
    if case.during_compaction:
        cause_compaction(store, phase, make_load(CASES["put-64KiB"], keys))
    meter = Meter(store.pids)
    row = meter.row(case.name, phase(load, seconds))
    return [
        Sample(
            case.name,
            entrant.name,
            number,
            row.per_second,
            row.p50_ms,
            row.p99_ms,
            sum(row.nodes_cpu_us),
            row.client_cpu_us,
        )
    ]
