"""Uploads compared with plain file writes: `make bench NAME=large`.

The baseline writes and syncs three copies at the same time, as three nodes do. The speed of a disk
changes from minute to minute. So each round writes these copies and then uploads a file in each
way, and the table has the medians of the ratios.
"""

import os
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor, wait
from functools import partial
from importlib.util import find_spec
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import Final

import click

import kvstore
from kvstore.models import Registry
from tests.bench.common.figures import percentile
from tests.bench.common.page import page_option, publish, table
from tests.bench.common.runner import dir_option, measuring
from tests.bench.compare.large_client import MIB, PIECE_MIB, TIMEOUT_S, pieces, seconds
from tests.support.local_clusters import new_cluster, running

COPIES: Final = 3
SMALL_PAUSE_S: Final = 0.002
"""The pause between two small puts."""


def write_copies(directory: Path, mib: int) -> float:
    """Write and sync three files at the same time; return how long that took."""
    paths = [directory / f"copy-{number}" for number in range(COPIES)]

    def write(path: Path) -> None:
        with path.open("wb", buffering=0) as file:
            file.writelines(pieces(mib))
            os.fsync(file.fileno())

    with ThreadPoolExecutor(COPIES) as writers:
        taken_s = seconds(lambda: list(writers.map(write, paths)))
    for path in paths:
        path.unlink()
    return taken_s


def _put(url: str, path: Path) -> float:
    with kvstore.connect(url, timeout=TIMEOUT_S) as db, path.open("rb") as file:
        return seconds(partial(db.put, path.name, file))


def _publish(url: str, path: Path) -> float:
    with kvstore.connect(url, timeout=TIMEOUT_S) as db:
        return seconds(partial(Registry(db).publish, "model", path))


def _through_fsspec(url: str, path: Path) -> float:
    from kvstore.filesystem import KVFileSystem

    files = KVFileSystem(url, TIMEOUT_S)
    return seconds(partial(files.put_file, str(path), path.name))


def _checkpoint(url: str, path: Path) -> float:
    import torch

    from kvstore.torch.checkpoints import Checkpoints

    os.environ["KVSTORE_URL"] = url
    weights = torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8)
    state = {f"layer{at}": layer.clone() for at, layer in enumerate(weights.split(16 * MIB))}
    return seconds(partial(Checkpoints("kv://checkpoints").save, state, 1))


def measure_uploads(directory: Path, mib: int, rounds: int) -> str:
    """Print the speeds, and return the table of ratios. The comparison publishes the speed."""
    ways: dict[str, tuple[Callable[[str, Path], float], bool]] = {
        "`put`": (_put, False),
        "`put`, while small puts run": (_put, True),
        "`Registry.publish`": (_publish, False),
    }
    if find_spec("fsspec"):
        ways["fsspec"] = _through_fsspec, False
        if find_spec("torch"):
            ways["`Checkpoints.save`"] = _checkpoint, False
    copies_s: list[float] = []
    uploads_s: defaultdict[str, list[float]] = defaultdict(list)
    small_s: defaultdict[str, list[float]] = defaultdict(list)
    place, source = directory / "uploads", directory / "source"
    with (
        running(new_cluster(place)) as cluster,
        kvstore.connect(cluster.url, timeout=TIMEOUT_S) as db,
        ProcessPoolExecutor(1, get_context("spawn")) as uploader,
    ):
        for _ in range(rounds):
            copies_s.append(write_copies(directory, mib))
            for name, (upload, is_beside) in ways.items():
                _write_random(source, mib)
                taken = uploader.submit(upload, cluster.url, source)
                if is_beside:
                    small_s[name] += _small_puts(db, taken)
                uploads_s[name].append(taken.result())
    shutil.rmtree(place)
    source.unlink()
    click.echo(f"three synced copies: {mib / median(copies_s):,.0f} MiB/s")
    rows = []
    for name, times in uploads_s.items():
        ratio = median(plain / ours for plain, ours in zip(copies_s, times, strict=True))
        waits = sorted(small_s[name])
        p99 = f"{1_000 * percentile(waits, 99):,.0f} ms" if waits else ""
        click.echo(f"{name}: {mib / median(times):,.0f} MiB/s")
        rows.append([name, f"{ratio:.2f}", p99])
    return table(["", "speed relative to three synced copies", "small puts, p99"], rows)


def _write_random(path: Path, mib: int) -> None:
    """Make a file of which the store has no part yet."""
    with path.open("wb", buffering=0) as file:
        file.writelines(os.urandom(MIB) for _ in range(mib))
        os.fsync(file.fileno())


def _small_puts(db: kvstore.Client, upload: Future[float]) -> Iterator[float]:
    """Put small values until the upload ends; yield how long each took."""
    while wait([upload], SMALL_PAUSE_S).not_done:
        yield seconds(partial(db.put, os.urandom(1).hex(), "x" * 100))


@click.command()
@click.option("--mib", type=click.IntRange(min=PIECE_MIB), default=256, show_default=True)
@click.option("--rounds", type=click.IntRange(min=1), default=5, show_default=True)
@dir_option
@page_option
def main(mib: int, rounds: int, parent: Path | None, page: Path | None) -> None:
    """Upload a file with each method that is installed."""
    mib -= mib % PIECE_MIB
    with measuring(parent) as directory:
        figures = measure_uploads(directory, mib, rounds)
    publish(page, "uploads", figures, f"Medians of {rounds} rounds of {mib} MiB.")


if __name__ == "__main__":
    main()
