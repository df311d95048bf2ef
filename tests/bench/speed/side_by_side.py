"""Run clusters of several releases or settings side by side, and load them in turn.

Each cluster has a client of its own release, because nodes take a slower path for requests with
fields that they do not know. A figure is the median of the ratios of many short rounds, so a change
of the machine's speed cancels out. Linux only.
"""

import json
import random
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final

import click

import kvstore
from kvstore.cli.local.local_cluster import HOST, LocalCluster
from tests.bench.compare.background import wait_until_idle
from tests.bench.speed.indexing import NO_INDEX, make_index_ready
from tests.bench.speed.phases import Target, store_all
from tests.bench.speed.release_client import Figures, Setup
from tests.support.earlier_release import running_from
from tests.support.local_clusters import CLIENT_TIMEOUT_S, new_cluster, running
from tests.support.paths import ROOT
from tests.support.processes import pid_of

IDLE_WAIT_S_MAX: Final = 1.0
"""Limit on the wait for compactions before a round, so that a run on a busy machine also ends."""


@dataclass(frozen=True)
class Plan:
    """What all sides have in common."""

    keys: Sequence[str]
    rounds: int
    seconds: float
    """Length of a round, unless it has a fixed number of calls."""


@dataclass(frozen=True)
class Side:
    """A running cluster, and the client process of its release."""

    source: Path
    cluster: LocalCluster
    client: subprocess.Popen[str]

    def run_round(self, phase: str) -> Figures:
        """Run one round of a phase."""
        assert self.client.stdout is not None
        print(phase, file=self.client.stdin, flush=True)
        if not (answer := self.client.stdout.readline()):
            raise click.ClickException(f"the client of {self.source} failed in the phase {phase}")
        return Figures(*json.loads(answer))


@contextmanager
def running_side(
    source: Path, directory: Path, plan: Plan, *, ordered_index: bool | None = None
) -> Iterator[Side]:
    """Start three nodes and a client from this source, and store the keys.

    The ordered index is ready if ``ordered_index`` is true, and disabled if it is false. None
    leaves the release's default.
    """
    cluster = new_cluster(directory, *([NO_INDEX] if ordered_index is False else []))
    for node in cluster.nodes:
        node.prefix = running_from(source)
    http_url = f"http://{HOST}:{cluster.nodes[0].http_port}"
    command = [*running_from(source, ROOT), sys.executable, "-m", Setup.__module__]
    with (
        running(cluster),
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as client,
    ):
        with kvstore.connect(cluster.url, timeout=CLIENT_TIMEOUT_S) as loader:
            store_all(Target(loader, cluster.url, http_url, directory, plan.keys))
        if ordered_index:
            make_index_ready(cluster)
        setup = Setup(
            source=str(source),
            url=cluster.url,
            http_url=http_url,
            directory=str(directory),
            keys=plan.keys,
            node_pids=[pid_of(node) for node in cluster.nodes],
            timeout_s=CLIENT_TIMEOUT_S,
            rounds=plan.rounds,
            seconds=plan.seconds,
            ordered_index=ordered_index,
        )
        print(json.dumps(setup), file=client.stdin, flush=True)
        yield Side(source, cluster, client)


def run_rounds(sides: Sequence[Side], phase: str, rounds: int) -> list[list[Figures]]:
    """Return each side's figures of all rounds. In a round, the sides run in random order."""
    results: list[list[Figures]] = [[] for _ in sides]
    for _ in range(rounds):
        for number in random.sample(range(len(sides)), len(sides)):
            wait_until_idle(IDLE_WAIT_S_MAX)
            results[number].append(sides[number].run_round(phase))
    return results


def ratio_cell(figures: Iterable[float], bases: Iterable[float]) -> str:
    """Format the median and the range of the ratios within each round.

    >>> ratio_cell([2, 30, 100], [1, 10, 100])
    '2.00 (1.00 to 3.00)'
    """
    ratios = [figure / base for figure, base in zip(figures, bases, strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
