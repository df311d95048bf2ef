"""The bulk work of a training job, compared with local files: `make bench NAME=training`.

The alternative writes and syncs three copies, as three nodes do, but has no network and no
failover. CPU time includes the client, and the nodes until their compactions have ended.
"""

import shutil
import sqlite3
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

import kvstore
from tests.bench.common.figures import cpu_s
from tests.bench.common.page import page_option, publish, table
from tests.bench.common.runner import dir_option, measuring
from tests.bench.compare.large_client import PIECE_MIB, TIMEOUT_S, pieces
from tests.bench.compare.uploads import COPIES, write_copies
from tests.support.local_clusters import new_cluster, running

DIMENSIONS: Final = 384
LOAD_BATCH: Final = 2_000
EPOCH_BATCH: Final = 256

LOOK_S: Final = 0.5
IDLE_CPUS_MAX: Final = 0.1
"""Nodes that use less than this together are not compacting."""

Works = list["Callable[[], object]"]
"""A load, an epoch and a save."""


def _batches(numbers: Sequence[int], size: int) -> list[Sequence[int]]:
    return [numbers[at : at + size] for at in range(0, len(numbers), size)]


def _of_cluster(db: kvstore.Client, vectors: Any, order: list[int], mib: int) -> Works:
    def load() -> None:
        for batch in _batches(range(len(vectors)), LOAD_BATCH):
            db.put_many({f"vector:{at}": vectors[at] for at in batch})

    def epoch() -> None:
        for batch in _batches(order, EPOCH_BATCH):
            found = db.get_many([f"vector:{at}" for at in batch], type=type(vectors))
            assert len(found) == len(batch)

    return [load, epoch, partial(db.put, "checkpoint", pieces(mib))]


def _of_files(
    copies: list[sqlite3.Connection], place: Path, vectors: Any, order: list[int], mib: int
) -> Works:
    frombuffer = import_module("numpy").frombuffer

    def load() -> None:
        for copy in copies:
            copy.execute("pragma journal_mode = wal")
            copy.execute("pragma synchronous = full")
            copy.execute("create table vectors (key text primary key, data blob)")
        for batch in _batches(range(len(vectors)), LOAD_BATCH):
            rows = [(f"vector:{at}", vectors[at].tobytes()) for at in batch]
            for copy in copies:
                with copy:
                    copy.executemany("insert into vectors values (?, ?)", rows)

    def epoch() -> None:
        for batch in _batches(order, EPOCH_BATCH):
            query = f"select key, data from vectors where key in ({','.join('?' * len(batch))})"
            rows = copies[0].execute(query, [f"vector:{at}" for at in batch])
            found = {key: frombuffer(data, vectors.dtype).copy() for key, data in rows}
            assert len(found) == len(batch)

    return [load, epoch, partial(write_copies, place, mib)]


def _cpu_s_of(work: Callable[[], object], pids: list[int]) -> float:
    """Return the CPU time of this process and these nodes, until the nodes are idle again."""
    before_s = time.process_time() + cpu_s(*pids)
    work()
    own_s = time.process_time()
    while True:
        nodes_s = cpu_s(*pids)
        time.sleep(LOOK_S)
        if cpu_s(*pids) - nodes_s < IDLE_CPUS_MAX * LOOK_S:
            return own_s + nodes_s - before_s


def measure(directory: Path, count: int, mib: int, rounds: int) -> str:
    """Return the table of CPU times. Each round has a new cluster and new files."""
    generator = import_module("numpy.random").default_rng(0)
    vectors = generator.standard_normal((count, DIMENSIONS), "float32")
    order = generator.permutation(count).tolist()
    names = [
        (f"load {count:,} vectors", f"{COPIES} SQLite files"),
        ("read them in random order", "one of these files"),
        (f"save a checkpoint file of {mib} MiB", f"{COPIES} plain files"),
    ]
    times: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    place = directory / "training"
    for _ in range(rounds):
        with ExitStack() as stack:
            cluster = stack.enter_context(running(new_cluster(place / "nodes")))
            db = stack.enter_context(kvstore.connect(cluster.url, timeout=TIMEOUT_S))
            paths = [place / f"{number}.sqlite" for number in range(COPIES)]
            copies = [stack.enter_context(closing(sqlite3.connect(path))) for path in paths]
            pids = [node.process.pid for node in cluster.nodes if node.process is not None]
            ours = _of_cluster(db, vectors, order, mib)
            theirs = _of_files(copies, place, vectors, order, mib)
            for name, our, their in zip(names, ours, theirs, strict=True):
                times[name].append((_cpu_s_of(our, pids), _cpu_s_of(their, [])))
        shutil.rmtree(place)
    if find_spec("torch"):
        ranks = import_module("tests.bench.compare.saving_ranks")
        saving = f"`Checkpoints.save` of {ranks.MB} MB from two DDP processes, to a local folder"
        times[saving, "`dcp.save`"] = ranks.cpu_times(place, rounds)
    rows = []
    for (work, alternative), pairs in times.items():
        our_s, their_s = map(median, zip(*pairs, strict=True))
        ratio = median(our / their for our, their in pairs)
        rows.append([work, f"{our_s:.1f} s", f"{their_s:.1f} s, {alternative}", f"{ratio:.1f}"])
    return table(["CPU time", "ringkv", "local disk", "ratio"], rows)


@click.command()
@click.option("--vectors", type=click.IntRange(min=1), default=200_000, show_default=True)
@click.option("--mib", type=click.IntRange(min=PIECE_MIB), default=320, show_default=True)
@click.option("--rounds", type=click.IntRange(min=1), default=3, show_default=True)
@dir_option
@page_option
def main(vectors: int, mib: int, rounds: int, parent: Path | None, page: Path | None) -> None:
    """Load vectors, read them for one epoch, and save a checkpoint."""
    with measuring(parent) as directory:
        figures = measure(directory, vectors, mib - mib % PIECE_MIB, rounds)
    publish(page, "training", figures, f"Medians of {rounds} rounds.")


if __name__ == "__main__":
    main()
