"""Measure one caller's gets while the nodes build their ordered index: `make bench NAME=index`.

The same gets are measured before and after the build, in turns with those of etcd. etcd is not
measured during the build, which would take its CPU time too and so flatter ringkv.
"""

import gc
import random
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import click

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from tests.bench.common.figures import calls_needed, percentile
from tests.bench.common.loops import PhaseFailed
from tests.bench.common.page import publish, table
from tests.bench.common.runner import dir_option, measuring
from tests.bench.compare.background import wait_until_idle
from tests.bench.compare.etcd import Etcd
from tests.bench.compare.latency import PAUSE_S, PERCENTS
from tests.bench.compare.processes import new_folder, stopping
from tests.bench.compare.report import milliseconds
from tests.bench.compare.store import Load, Missing
from tests.bench.speed.indexing import read_pages_until, states_of
from tests.bench.speed.phases import VALUE, shuffled_keys
from tests.support.local_clusters import CLIENT_TIMEOUT_S, new_cluster, running

type Get = Callable[[str], object]

BATCH_KEYS: Final = 10_000
TURN_S: Final = 1.0
BUILD_S_MAX: Final = 3_600.0
BEFORE: Final = "ringkv, before the build"
DURING: Final = "ringkv, during the build"
AFTER: Final = "ringkv, with the index"
ETCD: Final = "etcd"


@click.command(context_settings={"show_default": True})
@click.option("--keys", "key_count", type=click.IntRange(1_000), default=3_000_000)
@click.option(
    "--seconds",
    type=click.IntRange(1),
    default=20,
    help="Time for the gets of each store before the build, and again after it.",
)
@click.option("--idle-wait", default=60.0, help="Longest wait for compactions, in seconds.")
@dir_option
def main(key_count: int, seconds: int, idle_wait: float, parent: Path | None) -> None:
    """Measure the latency of gets during the build of the ordered index, beside etcd."""
    keys = shuffled_keys(key_count)
    latencies_ms: dict[str, list[float]] = defaultdict(list)

    def in_turns(gets: Mapping[str, Get]) -> None:
        wait_until_idle(idle_wait)
        for _ in range(round(seconds / TURN_S)):
            for name, get in gets.items():
                latencies_ms[name] += timed_gets(get, keys)
            states_of(cluster)  # as during the build, because it makes the nodes count their keys

    with measuring(parent) as directory, ExitStack() as stack:
        try:
            etcd = Etcd(stack.enter_context(new_folder(directory)))
        except Missing as missing:
            raise click.ClickException(str(missing)) from missing
        click.echo("loading etcd", err=True)
        stack.enter_context(stopping(etcd))
        etcd.start()
        etcd.fill(Load(keys, keys, VALUE))
        etcd_caller = etcd.caller(CLIENT_TIMEOUT_S)
        stack.callback(etcd_caller.close)

        click.echo("loading ringkv", err=True)
        cluster = stack.enter_context(running(new_cluster(directory / "nodes")))
        client = stack.enter_context(kvstore.connect(cluster.url, timeout=CLIENT_TIMEOUT_S))
        for start in range(0, len(keys), BATCH_KEYS):
            client.put_many(dict.fromkeys(keys[start : start + BATCH_KEYS], VALUE))
        gc.freeze()  # a full collection would stop one get for the list of keys

        click.echo("measuring", err=True)
        in_turns({BEFORE: client.get, ETCD: etcd_caller.get})
        read_pages_until(client, partial(states_of, cluster), {"building", "ready"})
        latencies_ms[DURING], build_s = during_build(cluster, client.get, keys)
        in_turns({AFTER: client.get, ETCD: etcd_caller.get})
        version = etcd.version
    lines = [[name, *cells(latencies_ms[name])] for name in (BEFORE, DURING, AFTER, ETCD)]
    headings = ["gets of one caller", "calls", *(f"p{percent}, ms" for percent in PERCENTS)]
    text = (
        f"{table(headings, lines)}\nThe build over {key_count:,} keys took {build_s:.0f} s: "
        f"{key_count / build_s:,.0f} keys a second on each node.\n"
    )
    publish(None, "index-build", text, f"One run, beside {version}.")


def timed_gets(get: Get, keys: Sequence[str]) -> list[float]:
    """Get random keys for one turn, and return the latencies in milliseconds."""
    latencies_ms = []
    end = time.perf_counter() + TURN_S
    while time.perf_counter() < end:
        key = random.choice(keys)
        time.sleep(PAUSE_S)
        begun = time.perf_counter()
        value = get(key)
        latencies_ms.append(1_000 * (time.perf_counter() - begun))
        assert value == VALUE
    return latencies_ms


def during_build(cluster: LocalCluster, get: Get, keys: Sequence[str]) -> tuple[list[float], float]:
    """Return the latencies of the turns in which all nodes were building, and the build's seconds.

    Raises:
        PhaseFailed: The build does not end.
    """
    latencies_ms: list[float] = []
    begun = time.monotonic()
    while True:
        of_turn = timed_gets(get, keys)
        states = states_of(cluster)
        build_s = time.monotonic() - begun
        if states == {"ready"}:
            return latencies_ms, build_s
        if states == {"building"}:
            latencies_ms += of_turn
        if build_s > BUILD_S_MAX:
            raise PhaseFailed(f"the ordered index is still {' or '.join(sorted(states))}")


def cells(latencies_ms: Sequence[float]) -> list[str]:
    """Format the number of calls, and each percentile for which there are enough of them."""
    ordered = sorted(latencies_ms)
    figures = [
        percentile(ordered, percent) if len(ordered) >= calls_needed(percent) else None
        for percent in PERCENTS
    ]
    return [f"{len(ordered):,}", *map(milliseconds, figures)]


if __name__ == "__main__":
    main()
