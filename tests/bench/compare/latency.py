"""The latency of single calls on otherwise idle stores, up to the 99.9th percentile.

The machine has pauses of its own, which are as long as the stores' slowest calls. So the calls to
all stores are interleaved in random order, and each store meets its share of these pauses.
"""

import gc
import random
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final

from tests.bench.common.figures import calls_needed, percentile
from tests.bench.compare.background import wait_until_idle
from tests.bench.compare.cases import CASES, SEED, make_load
from tests.bench.compare.processes import stopping
from tests.bench.compare.rounds import WAITING_S_MAX, noting
from tests.bench.compare.store import Load, Phase, Store

OPERATIONS: Final = ("get", "put")
PERCENTS: Final = (50, 99, 99.9)
WARM_UP_S: Final = 0.1
PAUSE_S: Final = 0.001
"""Pause before each call, in which the last store finishes its replication."""
ONE_CALL_S: Final = 1e-6
"""A phase of this length makes exactly one call."""


@dataclass(frozen=True)
class LatencyRow:
    """The latency of one operation on one store."""

    operation: str
    entrant: str
    percentiles_ms: list[float | None]
    """A figure for each of `PERCENTS`; None if there were too few calls for it."""


def measure_latency(
    stores: Sequence[Store], keys: int, calls: int, errors: list[str]
) -> list[LatencyRow]:
    """Start the stores, make this many calls of each operation on each, and stop the stores."""
    load = make_load(CASES["get"], keys)
    phases: dict[tuple[str, str], Phase] = {}
    with ExitStack() as running:
        for store in stores:
            with noting(errors, f"{store.name}, not started"):
                running.enter_context(stopping(store))
                store.start()
                store.fill(load)
                entrant = store.entrants[0]
                for operation in sorted(entrant.phases.keys() & OPERATIONS):
                    entrant.phases[operation](load, WARM_UP_S)
                    phases[operation, entrant.name] = entrant.phases[operation]
        wait_until_idle(WAITING_S_MAX)
        gc.freeze()  # a full collection would stop one call for the objects of all clients
        running.callback(gc.unfreeze)
        latencies_ms = _interleave(phases, load, calls, errors)
    return [
        LatencyRow(operation, name, _percentiles(sorted(its_ms)))
        for (operation, name), its_ms in latencies_ms.items()
    ]


def _interleave(
    phases: dict[tuple[str, str], Phase], load: Load, calls: int, errors: list[str]
) -> dict[tuple[str, str], list[float]]:
    """Return the latencies of each phase in milliseconds. A phase that fails is left out."""
    latencies_ms: dict[tuple[str, str], list[float]] = {turn: [] for turn in phases}
    rng = random.Random(SEED)
    for _ in range(calls):
        for turn in rng.sample([*latencies_ms], len(latencies_ms)):
            time.sleep(PAUSE_S)
            try:
                latencies_ms[turn].append(phases[turn](load, ONE_CALL_S).p50_ms)
            except Exception as error:
                operation, name = turn
                errors.append(f"{name}, latency of {operation}: {error!r}")
                del latencies_ms[turn]
    return latencies_ms


def _percentiles(ordered: list[float]) -> list[float | None]:
    return [
        percentile(ordered, percent) if len(ordered) >= calls_needed(percent) else None
        for percent in PERCENTS
    ]
