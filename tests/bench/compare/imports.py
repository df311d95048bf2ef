"""The values of a bulk import, and their import with `kvstore load`."""

import random
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgpack

from tests.bench.common.figures import MIB
from tests.bench.common.loops import PhaseFailed

VALUE_BYTES: Final = 100
TIMEOUT_S: Final = 60.0
SEED: Final = 7


def write_import(path: Path, entries: Iterable[tuple[str, bytes]]) -> None:
    """Write a file for `kvstore load`."""
    with path.open("wb") as file:
        for key, value in entries:
            file.write(msgpack.packb({"key": key, "value": value}))


def run_load(url: str, path: Path) -> None:
    """Import the file with `kvstore load`, which counts a row when it is durable on a quorum.

    Raises:
        PhaseFailed: The command failed. The message has its stderr.
    """
    command = [sys.executable, "-m", "kvstore", "load", "--url", url, "--timeout", str(TIMEOUT_S)]
    done = subprocess.run(
        [*command, "--restart", str(path)], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise PhaseFailed(f"kvstore load failed: {done.stderr}")


def values() -> Iterator[bytes]:
    """Yield different values without end, the same ones in every run.

    Equal values would compress well and flatter the figures.
    """
    rng = random.Random(SEED)
    noise = rng.randbytes(4 * MIB)
    while True:
        start = rng.randrange(len(noise) - VALUE_BYTES)
        yield noise[start : start + VALUE_BYTES]
