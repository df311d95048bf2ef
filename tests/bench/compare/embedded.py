"""Compare the CPU time of `kvstore.open` with that of diskcache, sqlite3 and LMDB.

All stores get the same 2,000 keys, values of about 80 bytes, and the same durability. They take
turns in short rounds, and each figure is the median of the rounds. CPU time is that of the whole
process, so it includes the store's threads, plus that of a shared store's owner process.
`embedded_readers` makes the second table of the output.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import cache
from itertools import cycle, islice
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

import click
import psutil

from kvstore.embedded.shared import wait_for_owner_to_end
from tests.bench.common.page import page_option, publish, table
from tests.bench.compare import embedded_stores
from tests.bench.compare.embedded_readers import readers_table
from tests.bench.compare.embedded_stores import ONE_SLOT, SHARED, STORES

type Measure = Callable[[], float]

VALUE: Final = {"name": "x" * 60, "n": 12_345}
KEYS: Final = [f"k{number * 7_919 % 2_000:05}" for number in range(2_000)]
PAGE_KEYS: Final = 20

SCRIPT: Final = """
import sys
sys.path.append(sys.argv[1])
from embedded_stores import STORES
store = STORES[sys.argv[2]](sys.argv[3], "disk")
store.put("a", 1)
store.close()
import os, time
print(time.process_time() + os.times().children_user + os.times().children_system)
"""


def owner_cpu_seconds(name: str, path: str) -> float:
    """Return the CPU time of a shared store's owner process so far; 0 for other kinds of store."""
    if name != SHARED:
        return 0.0
    times = psutil.Process(int(Path(path, "PID").read_text())).cpu_times()
    return float(times.user + times.system)


def cpu_seconds(call: Callable[[], object], seconds: float, clock: Measure) -> float:
    """Repeat a call for a while, and return the CPU time of one."""
    count, began, until = 0, clock(), time.perf_counter() + seconds
    while not count or time.perf_counter() < until:
        call()
        count += 1
    return (clock() - began) / count


def script_cpu_seconds(name: str, folder: str) -> float:
    """Return the CPU time of a script that opens a store, puts a key and closes the store."""
    # Installed packages have their bytecode. The first run writes it, into the temporary folder.
    environment = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": f"{folder}/bytecode"}
    path = f"{folder}/{name}-script"
    arguments = [os.path.dirname(embedded_stores.__file__), name, path]
    command = [sys.executable, "-u", "-c", SCRIPT, *arguments]
    with subprocess.Popen(command, env=os.environ | environment, stdout=subprocess.PIPE) as script:
        assert script.stdout is not None
        seconds = float(script.stdout.readline()) + owner_cpu_seconds(name, path)
    wait_for_owner_to_end(Path(path))  # so that each script starts one
    return seconds


def measures_of(
    name: str, folder: str, seconds: float, stack: ExitStack
) -> dict[str, Measure | None]:
    """Open and fill a kind of store; return how to measure each row, if the store has its call."""
    if name == SHARED:  # an owner still writes to its directory after the client has closed
        for durability in ("disk", "os"):
            stack.callback(wait_for_owner_to_end, Path(f"{folder}/{name}-{durability}"))
    synced, unsynced = (
        stack.enter_context(closing(STORES[name](f"{folder}/{name}-{durability}", durability)))
        for durability in ("disk", "os")
    )
    for store in (synced, unsynced):
        store.put_many(dict.fromkeys(KEYS, VALUE))
        assert store.get(KEYS[7]) == VALUE
    script_cpu_seconds(name, folder)
    keys = cycle(KEYS)
    last_start = sorted(KEYS)[-PAGE_KEYS]

    def transfer(get: Callable[[str], Any], put: Callable[[str, Any], object]) -> None:
        payer, payee = islice(keys, 2)
        balances = get(payer)["n"], get(payee)["n"]
        put(payer, VALUE | {"n": balances[0] - 1})
        put(payee, VALUE | {"n": balances[1] + 1})

    def measure_transfers() -> float:
        def total() -> int:
            return sum(synced.get(key)["n"] for key in KEYS)

        before = total()
        cpu_s = timed(lambda: synced.transact(transfer))()
        assert total() == before, f"the transfers of {name} changed the total"
        return cpu_s

    def read_page() -> None:
        assert synced.sorted_page is not None
        assert len(synced.sorted_page(min(next(keys), last_start), PAGE_KEYS)) == PAGE_KEYS

    prepare_pages = cache(synced.prepare_pages)

    def measure_pages() -> float:
        prepare_pages()
        return timed(read_page)()

    def timed(call: Callable[[], object], durability: str = "disk") -> Measure:
        def clock() -> float:
            return time.process_time() + owner_cpu_seconds(name, f"{folder}/{name}-{durability}")

        return lambda: cpu_seconds(call, seconds, clock)

    return {
        "one get": timed(lambda: synced.get(next(keys))),
        "one synced put": timed(lambda: synced.put(next(keys), VALUE)),
        'one put with "os"': timed(lambda: unsynced.put(next(keys), VALUE), "os"),
        "100 gets in a call": timed(lambda: synced.get_many([*islice(keys, 100)])),
        "100 puts in a call": timed(
            lambda: synced.put_many(dict.fromkeys(islice(keys, 100), VALUE))
        ),
        "a transaction on two keys": measure_transfers,
        # After all writes to this store, which would otherwise pay for the ordered index.
        f"a sorted page of {PAGE_KEYS} keys": measure_pages if synced.sorted_page else None,
        "a script that opens, puts and closes": lambda: script_cpu_seconds(name, folder),
    }


def measure_row(measures: dict[str, Measure | None], rounds: int) -> list[str]:
    """Return a cell for each store, and the ratios of ringkv's two numbers of slots to sqlite3."""
    supported = {name: measure for name, measure in measures.items() if measure is not None}
    results = [{name: measure() for name, measure in supported.items()} for _ in range(rounds)]
    cells = {name: f"{1e6 * median(each[name] for each in results):,.0f}" for name in supported}
    ratios = [
        median(each[name] / each["sqlite3"] for each in results) for name in ("ringkv", ONE_SLOT)
    ]
    return [*(cells.get(name, "-") for name in measures), *(f"{ratio:.1f}" for ratio in ratios)]


@click.command()
@click.option("--rounds", type=click.IntRange(1), default=7, show_default=True)
@click.option("--seconds", default=0.3, show_default=True, help="Time of a store in each round.")
@click.option("--dir", "parent", default=".", help="A folder on the disk to measure.")
@page_option
def main(rounds: int, seconds: float, parent: str, page: Path | None) -> None:
    """Compare the CPU time of embedded stores."""
    rows = []
    with TemporaryDirectory(dir=parent) as relative, ExitStack() as stack:
        folder = os.path.abspath(relative)
        measures = {name: measures_of(name, folder, seconds, stack) for name in STORES}
        for row in measures["ringkv"]:
            of_row = {name: measures[name][row] for name in STORES}
            rows.append([row, *measure_row(of_row, rounds)])
        stack.close()
        readers = readers_table(folder, rounds, seconds)
    headings = ["CPU time in µs", *STORES, "ringkv ÷ sqlite3", "one slot ÷ sqlite3"]
    publish(page, "embedded", f"{table(headings, rows)}\n{readers}", f"Medians of {rounds} rounds.")


if __name__ == "__main__":
    main()
