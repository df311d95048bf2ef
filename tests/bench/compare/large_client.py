"""Put a large value and read it as a file: the client of `tests.bench.compare.large`.

It runs in a process of its own, so that its memory is that of a program which only does this.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import kvstore

MIB: Final = 1_048_576
PIECE_MIB: Final = 8
TIMEOUT_S: Final = 60.0


def pieces(mib: int) -> Iterator[bytes]:
    """Yield so much content in pieces of 8 MiB, each with other bytes."""
    block = os.urandom(PIECE_MIB * MIB)
    for number in range(mib // PIECE_MIB):
        yield number.to_bytes(8, "big") + block[8:]


def seconds(work: Callable[[], object]) -> float:
    """Return how long this takes."""
    begun = time.perf_counter()
    work()
    return time.perf_counter() - begun


def peak_mib(pid: int) -> float:
    """Return the most memory that a process had."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1_024


def transfer_seconds(url: str, mib: int) -> tuple[float, float]:
    """Put a value, and read it as a file."""
    with kvstore.connect(url, timeout=TIMEOUT_S) as client:

        def read() -> None:
            buffer = bytearray(PIECE_MIB * MIB)
            with client.open("large") as file:
                while file.readinto(buffer):
                    pass

        return seconds(lambda: client.put("large", pieces(mib))), seconds(read)


if __name__ == "__main__":
    times = transfer_seconds(sys.argv[1], int(sys.argv[2]))
    print(json.dumps([*times, peak_mib(os.getpid())]))
