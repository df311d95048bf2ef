"""The client process of `scripts.speed.release`, which imports the same release as its nodes.

Its first line of input is a `Setup` in JSON. Each further line names a phase: the process runs one
round of it, and prints the nodes' CPU time for an operation, in microseconds.
"""

from __future__ import annotations

import json
import sys
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import kvstore
from scripts.common.figures import Meter
from scripts.speed.pages import PAGE_PHASES
from scripts.speed.phases import PHASES, Target

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from scripts.common.figures import Timing

WARM_UP_S: Final = 0.3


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


def main() -> None:
    """Run rounds until the input ends."""
    setup = Setup(*json.loads(input()))
    assert Path(kvstore.__file__).parents[1].samefile(setup.source), kvstore.__file__
    with kvstore.connect(setup.url, timeout=setup.timeout_s) as client:
        target = Target(client, setup.url, setup.http_url, Path(setup.directory), setup.keys)
        for name, rounds in groupby(line.strip() for line in sys.stdin):
            run = _prepare(name, target, setup)
            for _ in rounds:
                meter = Meter(setup.node_pids)
                print(sum(meter.row(name, run()).nodes_cpu_us), flush=True)


def _prepare(name: str, target: Target, setup: Setup) -> Callable[[], Timing]:
    """Warm up a phase or store its keys, and return a function that runs one round."""
    if name in PAGE_PHASES:
        return PAGE_PHASES[name](target, setup.rounds)
    PHASES[name](target, WARM_UP_S)
    return partial(PHASES[name], target, setup.seconds)


if __name__ == "__main__":
    main()
