"""Measure the cases of a table in rounds, while all stores are up.

A machine's speed changes from minute to minute. So in each round the entrants run a case directly
after one another, in random order, and a ratio compares only figures of the same round.

The servers of the other stores keep running meanwhile, because freezing them would cause failovers.
Each phase waits for their background work, and records the CPU time that they still use.
"""

import gc
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from tests.bench.common.figures import Meter
from tests.bench.compare.background import cause_compaction, servers_cpu_s, wait_until_idle
from tests.bench.compare.cases import CASES, SEED, Case, loads_of_round, loads_to_fill, make_load
from tests.bench.compare.store import Entrant, Store
from tests.bench.compare.transfers import check_balances
from tests.support.local_clusters import stop

WARM_UP_SHARE: Final = 0.2
WAITING_S_MAX: Final = 45.0
"""Limit on all waits of a round for an idle machine, so that a run on a busy one also ends."""
FAILURES_MAX: Final = 3
"""A store is stopped after this many failed phases in a row, since each may wait for a timeout."""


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
    others_cpus: float
    """How many CPUs the servers of the other stores used meanwhile."""
    calls: int


@contextmanager
def noting(errors: list[str], where: str) -> Iterator[None]:
    """Add an exception of the block to the errors, so that the run continues."""
    try:
        yield
    except Exception as error:
        errors.append(f"{where}: {error!r}")


class Rounds:
    """The measurement of one table. It adds whatever goes wrong to ``errors``."""

    def __init__(
        self, cases: Sequence[Case], *, keys: int, rounds: int, seconds: float, errors: list[str]
    ) -> None:
        self._cases = cases
        self._keys = keys
        self._rounds = rounds
        self._seconds = seconds
        self._errors = errors
        self._random = random.Random(SEED)
        self._running: list[Store] = []
        self._failures: Counter[str] = Counter()

    def run(self, stores: Sequence[Store], say: Callable[[str], None]) -> list[Sample]:
        """Start the stores, and return all samples. The stores are always stopped."""
        samples: list[Sample] = []
        try:
            for store in stores:
                if any(one.runs(case) for one in store.entrants for case in self._cases):
                    say(f"{store.name} starts")
                    self._start(store)
            gc.freeze()  # a full collection would stop one phase for the objects of all clients
            for number in range(self._rounds):
                say(f"round {number + 1} of {self._rounds}")
                samples += self._round(number)
        finally:
            gc.unfreeze()
            while self._running:
                self._stop(self._running[-1])
        return samples

    def _start(self, store: Store) -> None:
        # Cases that the store could run but skips count too, so that it has as much data as others.
        operations = {operation for one in store.entrants for operation in one.phases}
        possible = [case for case in self._cases if case.operation in operations]
        self._running.append(store)
        try:
            store.start()
            for load in loads_to_fill(possible, self._keys):
                store.fill(load)
        except Exception as error:
            self._errors.append(f"{store.name}, not started: {error!r}")
            self._stop(store)

    def _stop(self, store: Store) -> None:
        self._running.remove(store)
        with noting(self._errors, f"{store.name}, while stopping"):
            stop(store)

    def _turns(self) -> Iterator[tuple[Case, Store, Entrant]]:
        for case in self._cases:
            turns = [(store, entrant) for store in self._running for entrant in store.entrants]
            self._random.shuffle(turns)
            for store, entrant in turns:
                if entrant.runs(case) and store in self._running:
                    yield case, store, entrant

    def _round(self, number: int) -> Iterator[Sample]:
        waited_s = 0.0
        for case, store, entrant in self._turns():
            waited_s += wait_until_idle(WAITING_S_MAX - waited_s)
            try:
                yield self._measure(store, entrant, case, number)
            except Exception as error:
                self._errors.append(f"{entrant.name}, round {number + 1}, {case.name}: {error!r}")
                self._failures[store.name] += 1
            else:
                self._failures[store.name] = 0
            if self._failures[store.name] == FAILURES_MAX:
                self._errors.append(f"{store.name}: stopped after {FAILURES_MAX} failures in a row")
                self._stop(store)

    def _measure(self, store: Store, entrant: Entrant, case: Case, number: int) -> Sample:
        phase = entrant.phases[case.operation]
        warm_up, load = loads_of_round(case, self._keys, number, self._rounds)
        phase(warm_up, self._seconds * WARM_UP_SHARE)
        if case.during_compaction:
            cause_compaction(store, phase, make_load(CASES["put-64KiB"], self._keys))
        others = [other for other in self._running if other is not store]
        others_before_s, begun = servers_cpu_s(others), time.monotonic()
        meter = Meter(store.pids)
        timing = phase(load, self._seconds)
        row = meter.row(case.name, timing)
        others_s = max(0.0, servers_cpu_s(others) - others_before_s)  # a server may have died
        others_cpus = others_s / (time.monotonic() - begun)
        if case.operation.startswith("transfer"):
            assert entrant.balances is not None
            check_balances(entrant.balances())
        return Sample(
            case=case.name,
            entrant=entrant.name,
            round=number,
            per_second=row.per_second,
            p50_ms=row.p50_ms,
            p99_ms=row.p99_ms,
            servers_cpu_us=sum(row.nodes_cpu_us),
            client_cpu_us=row.client_cpu_us,
            others_cpus=others_cpus,
            calls=timing.calls,
        )
