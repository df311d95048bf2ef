"""Measure what grows with the number of nodes: `make bench NAME=sizes`.

Real clusters of several sizes run on this machine, one after the other. They share its CPUs,
so rates and latencies would say nothing. The figures are the CPU time of all nodes together
for one call, less what they use at rest in the same time.
"""

from __future__ import annotations

import time
from itertools import combinations
from math import comb
from typing import TYPE_CHECKING, Final

import click

import kvstore
from kvstore.http.overview import INTERVAL_S
from scripts.common.cluster import CLIENT_TIMEOUT_S, new_cluster, running
from scripts.common.figures import columns, cpu_s
from scripts.common.page import page_option, with_figures
from scripts.common.runner import dir_option, measuring

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from kvstore.cli.local.local_cluster import LocalCluster

SIZES: Final = (3, 12, 48)
KEYS: Final = {f"key:{number}": bytes(100) for number in range(1_000)}

Figures = dict[int, dict[str, float]]
"""Number of nodes -> name of a row -> its figure."""

PARTNERS: Final = "partners of a node"
PAIRS: Final = "pairs that stop slots, %"


def cpu_ms(cluster: LocalCluster) -> float:
    """Return the CPU time that all nodes have used so far."""
    pids = [node.process.pid for node in cluster.nodes if node.process is not None]
    return 1_000 * cpu_s(*pids)


def repeat(
    cluster: LocalCluster, call: Callable[[], object], seconds: float
) -> tuple[float, float]:
    """Repeat a call; return the nodes' CPU time for one, and its duration, in ms."""
    call()
    before_ms, begun, calls = cpu_ms(cluster), time.monotonic(), 0
    while time.monotonic() - begun < seconds:
        call()
        calls += 1
    return (cpu_ms(cluster) - before_ms) / calls, 1_000 * (time.monotonic() - begun) / calls


def scrape(cluster: LocalCluster) -> None:
    """Read the metrics of each node, as Prometheus does."""
    for node in cluster.nodes:
        with node.open("/metrics", CLIENT_TIMEOUT_S) as answer:
            answer.read()


def look(cluster: LocalCluster) -> None:
    """Ask one node for a new report on the cluster, as `kvstore status` and the dashboard do."""
    time.sleep(INTERVAL_S)
    with cluster.nodes[0].open("/v1/cluster", CLIENT_TIMEOUT_S) as answer:
        answer.read()


def sharing(cluster: LocalCluster) -> dict[str, float]:
    """Count the pairs of nodes that share a slot with three copies."""
    configs = [c for node in cluster.nodes for c in node.fetch("/v1/cluster/quorums")["configs"]]
    triples = [config["sets"][0] for config in configs if len(config["sets"][0]) == 3]
    pairs = {pair for members in triples for pair in combinations(sorted(members), 2)}
    size = len(cluster.nodes)
    return {PARTNERS: 2 * len(pairs) / size, PAIRS: 100 * len(pairs) / comb(size, 2)}


def measure(directory: Path, size: int, seconds: float) -> dict[str, float]:
    """Run a cluster of this size, and return its figures."""
    with (
        running(new_cluster(directory, "--slot-count", "4096", nodes=size)) as cluster,
        kvstore.connect(cluster.url, timeout=CLIENT_TIMEOUT_S) as db,
    ):
        db.put_many(KEYS)
        time.sleep(2 * seconds)  # the nodes are still checking their slots after the start
        rest_ms, passed_ms = repeat(cluster, lambda: time.sleep(1), seconds)
        figures = sharing(cluster) | {"a second at rest, ms": 1_000 * rest_ms / passed_ms}
        calls: dict[str, Callable[[], object]] = {
            "get_many of 1,000 keys": lambda: db.get_many(list(KEYS)),
            "put_many of 1,000 keys": lambda: db.put_many(KEYS),
            "an empty scan": lambda: list(db.scan("none:")),
            "a scrape of all nodes": lambda: scrape(cluster),
            "a report on the cluster": lambda: look(cluster),
        }
        for name, call in calls.items():
            used_ms, took_ms = repeat(cluster, call, seconds)
            figures[f"{name}, ms"] = used_ms - took_ms * rest_ms / passed_ms
        return figures


def table(figures: Figures) -> str:
    """Format the figures with a column for each size."""
    names = next(iter(figures.values()))
    rows = [[name, *(f"{one[name]:,.1f}" for one in figures.values())] for name in names]
    return columns([["NODES", *map(str, figures)], *rows])


def draw(figures: Figures, path: Path) -> None:
    """Draw the CPU times over the number of nodes."""
    import matplotlib.figure

    matplotlib.rcParams["svg.hashsalt"] = "ringkv"  # equal figures give equal files
    matplotlib.rcParams["svg.fonttype"] = "none"
    figure = matplotlib.figure.Figure(figsize=(8, 4), layout="constrained")
    axes = figure.add_subplot(xscale="log", yscale="log")
    for name in next(iter(figures.values())):
        if name not in (PARTNERS, PAIRS):
            times_ms = [one[name] for one in figures.values()]
            axes.plot(list(figures), times_ms, "o-", label=name.removesuffix(", ms"))
    axes.set_xticks(list(figures), list(map(str, figures)))
    axes.minorticks_off()
    axes.set(xlabel="nodes", ylabel="CPU time of all nodes, ms")
    axes.grid(alpha=0.25)
    figure.legend(loc="outside right upper", frameon=False)
    figure.savefig(path, metadata={"Date": None})


@click.command(help=__doc__)
@click.option("--nodes", "sizes", type=click.IntRange(3, 150), multiple=True, default=SIZES)
@click.option("--seconds", type=click.FloatRange(0.1), default=5.0, help="For each figure.")
@page_option
@dir_option
def bench(sizes: tuple[int, ...], seconds: float, page: Path | None, parent: Path | None) -> None:
    """Measure, and print the table. With a page, also draw the figures beside it."""
    figures: Figures = {}
    with measuring(parent) as directory:
        for size in sorted(set(sizes)):  # a small machine may fail with the largest
            figures[size] = measure(directory / str(size), size, seconds)
            click.echo(f"{table(figures)}\n")
            if page is not None:
                page.write_text(with_figures(page.read_text(), "sizes", table(figures)))
                draw(figures, page.with_suffix(".svg"))


if __name__ == "__main__":
    bench()
