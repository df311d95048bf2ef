"""Overload three nodes with TLS through each load balancer of `deploy/`. Linux only."""

import multiprocessing
import signal
from concurrent.futures import ProcessPoolExecutor, wait
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final

import click

from tests.bench.common.page import page_option, publish, table
from tests.bench.common.runner import measuring
from tests.bench.overload.cpu_limit import CpuLimit
from tests.bench.proxies.callers import MANY_CALLERS, Figures, measure
from tests.support import secure_cluster
from tests.support.load_balancer import FILES, load_balancer
from tests.support.local_clusters import new_cluster
from tests.support.processes import pid_of

METHODS: Final = ("PUT", "GET")
CPU_SHARES: Final = (0.08, 1.0)
HEADINGS: Final = (
    *("proxy", "cores per node", "method", "closed loop, per second"),
    *(
        "offered, times that",
        "served",
        "neither success nor 429",
        "failed 2 s later",
    ),
    f"failed, with {MANY_CALLERS:,} callers",
)


def run(name: str, cpu_share: float, method: str, deploy: Path | None) -> Figures:
    """Measure one case on new nodes."""
    with ExitStack() as stack:
        cluster = new_cluster(stack.enter_context(measuring()))
        stack.callback(cluster.stop)
        for node in cluster.nodes:
            stack.callback(node.signal, signal.SIGKILL)
        secure_cluster.start(cluster, tls=True)
        file = deploy and deploy / FILES[name].name
        port = stack.enter_context(load_balancer(name, cluster, file, tls=False))
        token = (cluster.directory / "certs/client/token").read_text().strip()
        pool = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        nodes = cluster.nodes
        limits = [CpuLimit(pid_of(node), cpu_share, n / len(nodes)) for n, node in enumerate(nodes)]
        figures = pool.submit(measure, port, token, method)
        while not figures.done():
            wait([figures], min(limit.enforce() for limit in limits))
        return figures.result()


def cells(runs: list[Figures]) -> list[str]:
    """Return the medians of some runs, and the range of the share that was served."""
    typical = Figures(*map(median, zip(*runs, strict=True)))
    served = [figures.served for figures in runs]
    failures = (typical.unclear, typical.failed_later, typical.failed_of_many)
    return [
        f"{typical.closed_loop:,.0f}",
        f"{typical.offered:.1f}",
        f"{100 * median(served):.0f} % ({100 * min(served):.0f} to {100 * max(served):.0f})",
        *(f"{100 * share:.1f} %" for share in failures),
    ]


@click.command()
@click.option("--proxy", "names", type=click.Choice(list(FILES)), multiple=True, default=[*FILES])
@click.option("--method", "methods", type=click.Choice(METHODS), multiple=True, default=METHODS)
@click.option(
    "--cpu-share",
    "cpu_shares",
    type=click.FloatRange(0.01, 1),
    multiple=True,
    default=CPU_SHARES,
    help="The CPU limit of each node, in cores.",
)
@click.option("--runs", type=click.IntRange(1), default=3, show_default=True)
@click.option(
    "--deploy",
    type=click.Path(file_okay=False, exists=True, path_type=Path),
    help="Take the proxies' files from this folder.",
)
@page_option
def main(
    *,
    names: tuple[str, ...],
    methods: tuple[str, ...],
    cpu_shares: tuple[float, ...],
    runs: int,
    deploy: Path | None,
    page: Path | None,
) -> None:
    """Measure an overload behind nginx and HAProxy. Takes about ten minutes."""
    rows = []
    for name, cpu_share, method in product(names, cpu_shares, methods):
        figures = [run(name, cpu_share, method, deploy) for _ in range(runs)]
        rows.append([name, f"{cpu_share:g}", method, *cells(figures)])
        click.echo("; ".join(rows[-1]), err=True)
    publish(page, "proxies", table(HEADINGS, rows), f"Medians of {runs} runs.")


if __name__ == "__main__":
    main()
