"""The client process of `side_by_side`, which imports the same release as its nodes.

Its first line of input is a `Setup` in JSON. Each further line names a phase: the process runs one
round of it, and prints its `Figures` in JSON.
"""

import json
import os
import random
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

import kvstore
from kvstore.client import Client
from tests.bench.common.figures import Timing
from tests.bench.common.loops import repeat
from tests.bench.compare import bookings
from tests.bench.speed.indexing import make_embedded_index_ready
from tests.bench.speed.pages import PAGE_PHASES, Round, insert_rounds
from tests.bench.speed.phases import PHASES, VALUE, Target
from tests.support.processes import cpu_us, wait_for_compactions

WARM_UP_S: Final = 0.3
EMBEDDED_PAGE_KEYS: Final = 20
LOAD_BATCH_KEYS: Final = 10_000
LOAD_BATCHES: Final = 5
"""Number of batches in a round."""
EMBEDDED_PAGE: Final = f"embedded-page-{EMBEDDED_PAGE_KEYS}"
EMBEDDED_LOAD: Final = f"embedded-load-{LOAD_BATCH_KEYS}"


class Setup(NamedTuple):
    """The release, its running cluster, and the number and length of the rounds."""

    source: str
    url: str
    http_url: str
    directory: str
    keys: Sequence[str]
    node_pids: list[int]
    timeout_s: float
    rounds: int
    seconds: float
    ordered_index: bool | None
    """Whether an embedded store has a ready index; None leaves the release's default."""


class Figures(NamedTuple):
    """The rate of one round, and the CPU time for an operation."""

    per_second: float
    nodes_cpu_us: float
    client_cpu_us: float
    """This includes an embedded store."""


def main() -> None:
    """Run rounds until the input ends."""
    setup = Setup(*json.loads(input()))
    assert Path(kvstore.__file__).parents[1].samefile(setup.source), kvstore.__file__
    with kvstore.connect(setup.url, timeout=setup.timeout_s) as client:
        target = Target(client, setup.url, setup.http_url, Path(setup.directory), setup.keys)
        for name, rounds in groupby(line.strip() for line in sys.stdin):
            with ExitStack() as stack:
                if name in EMBEDDED_PHASES:
                    db = _open_embedded(target.directory / name, setup, stack)
                    run, pids = EMBEDDED_PHASES[name](db, setup), []
                else:
                    run, pids = _prepare(name, target, setup), setup.node_pids
                for _ in rounds:
                    print(json.dumps(_measure(run, pids)), flush=True)


def _measure(run: Round, node_pids: list[int]) -> Figures:
    """Run one round. It is too short for the ticks of 10 ms in which a `Meter` counts."""
    pids = [*node_pids, os.getpid()]
    before_us = [cpu_us(pid) for pid in pids]
    timing = run()
    operations = timing.operations + timing.untimed_operations
    *nodes_us, client_us = (
        (cpu_us(pid) - before) / operations for pid, before in zip(pids, before_us, strict=True)
    )
    return Figures(timing.operations / timing.seconds, sum(nodes_us), client_us)


def _prepare(name: str, target: Target, setup: Setup) -> Round:
    """Warm up a phase or store its keys, and return a function that runs one round."""
    if name in PAGE_PHASES:
        return PAGE_PHASES[name](target, setup.rounds)
    if name in bookings.PHASES and target.client.get(bookings.SEATS[-1]) is None:
        target.client.put_many(dict.fromkeys(bookings.SEATS, 0))
    phase = (PHASES | bookings.PHASES)[name]
    phase(target, WARM_UP_S)
    return partial(phase, target, setup.seconds)


def _open_embedded(path: Path, setup: Setup, stack: ExitStack) -> Client:
    """Open a new store, and fill it with the same keys as the cluster."""
    if setup.ordered_index is None:
        db = kvstore.open(path, timeout=setup.timeout_s)
    else:
        db = kvstore.open(path, timeout=setup.timeout_s, ordered_index=setup.ordered_index)
    stack.enter_context(db)
    db.put_many(dict.fromkeys(setup.keys, VALUE))
    if setup.ordered_index:
        make_embedded_index_ready(db)
    wait_for_compactions(os.getpid())
    return db


def _embedded_pages(db: Client, setup: Setup) -> Round:
    """Read pages from random keys. An operation is a page."""
    last_start = sorted(setup.keys)[-EMBEDDED_PAGE_KEYS]

    def read() -> None:
        start = min(random.choice(setup.keys), last_start)
        page = [*db.scan(ordered=True, start=start, limit=EMBEDDED_PAGE_KEYS)]
        assert len(page) == EMBEDDED_PAGE_KEYS

    return partial(repeat, read, setup.seconds)


def _embedded_load(db: Client, setup: Setup) -> Round:
    """Put large batches of new keys. An operation is a key."""
    insert = insert_rounds(db, setup.rounds, batches=LOAD_BATCHES, batch_keys=LOAD_BATCH_KEYS)

    def run() -> Timing:
        timing = insert()
        wait_for_compactions(os.getpid())  # their CPU time belongs to this round
        return timing

    return run


EMBEDDED_PHASES: Final = {EMBEDDED_PAGE: _embedded_pages, EMBEDDED_LOAD: _embedded_load}

if __name__ == "__main__":
    main()
