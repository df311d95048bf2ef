"""Show where the nodes' CPU time goes: `make bench NAME=stages`.

py-spy samples the stacks of all nodes from outside, while a phase of the benchmark or an event
runs, so the nodes run unchanged. A sample counts for the innermost frame of our own code, which
called the C code that was running.

The samples only divide the time of the event loop's thread between the stages. How much time each
thread uses comes from the kernel. For a phase it is counted in a run without py-spy, which itself
costs a little; an event happens only once, so there it is counted while py-spy runs.
"""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
import psutil
from rich.console import Console

from scripts.common.cluster import new_cluster, running
from scripts.common.figures import columns
from scripts.common.machine import examine
from scripts.common.page import page_option, with_figures
from scripts.common.runner import measuring
from scripts.speed.events import Events
from scripts.speed.loaded_cluster import loaded_cluster
from scripts.speed.phases import PHASES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

SAMPLES_PER_SECOND: Final = 100
START_UP_S: Final = 1.0
"""How long py-spy needs until it takes samples."""

SYNC: Final = "sync thread"
COMPACTION: Final = "compaction"
LOOP: Final = "event loop"
STAGES: Final = {
    "kvstore/wire/": "frames",
    "kvstore/node/ports/connection.py": "frames",
    "kvstore/node/ports/server.py": "checks",
    "kvstore/node/ports/dispatcher.py": "checks",
    "kvstore/node/ports/checks.py": "checks",
    "kvstore/node/routing/router.py": "router",
    "kvstore/node/": "tick and links",
    "kvstore/storage/": "storage",
    "kvstore/http/": "http",
    "kvstore/cluster/": "core",
}
"""Maps the path of a source file to its stage. The first match counts."""

PATHS: Final = ("put", "put_many-100", "get", "get_many-100", "http-put", "http-get")

LEGEND: Final = """
Microseconds of CPU time of all nodes together, per key; for TAKEOVER and JOIN per slot.
frames: sockets, decoding and encoding. checks: of requests. router: finding the slot's primary
and collecting answers. core: the rules of the protocol, records and key log. storage: writing the
batch into RocksDB, and reading. http: requests and answers over HTTP. tick and links: the order of
a tick, and frames to other nodes. sync thread: fsync and other work in the background. compaction:
RocksDB's own threads. event loop: uvloop, aiohttp, and samples that match no stage."""


@click.command()
@click.option("--seconds", type=click.IntRange(min=1), default=5, show_default=True)
@click.option(
    "--only",
    "names",
    type=click.Choice([*PHASES, *Events.NAMES]),
    metavar="NAME",
    multiple=True,
    default=(*PATHS, *Events.NAMES),
    show_default=True,
)
@click.option("--keys", type=click.IntRange(min=1_000), default=100_000, show_default=True)
@page_option
def stages(seconds: int, names: tuple[str, ...], keys: int, page: Path | None) -> None:
    """Show where the CPU time of three nodes goes."""
    spy = shutil.which("py-spy") or shutil.which("py-spy", path=str(Path(sys.executable).parent))
    if spy is None:
        raise click.ClickException("py-spy is not installed: make bench NAME=stages installs it")
    phases = [name for name in names if name in PHASES]
    events: list[str] = [name for name in Events.NAMES if name in names]
    stage_us: dict[str, dict[str, float]] = {}
    with measuring() as directory:
        click.echo("\n".join(examine(directory).lines()))
        sampler = Sampler(spy, directory)
        if phases:
            stage_us |= measure_phases(sampler, phases, seconds, keys)
        if events:
            stage_us |= measure_events(sampler, events, keys)
    order = sorted(
        {s for by in stage_us.values() for s in by}, key=lambda s: -stage_us[names[0]].get(s, 0)
    )
    lines = [["STAGE", *(name.upper() for name in stage_us)]]
    lines += [[s, *(f"{by.get(s, 0.0):,.1f}" for by in stage_us.values())] for s in order]
    lines.append(["all", *(f"{sum(by.values()):,.1f}" for by in stage_us.values())])
    output = f"{columns(lines)}\n{LEGEND}"
    click.echo(output)
    if page is not None:
        page.write_text(with_figures(page.read_text(), "stages", output))


def measure_phases(
    sampler: Sampler, names: list[str], seconds: int, keys: int
) -> dict[str, dict[str, float]]:
    """Return for each phase the microseconds per operation of each stage."""
    stage_us = {}
    setting = (sampler.directory / "phases", keys, "disk", Console(stderr=True))
    with loaded_cluster(*setting) as (target, pids, status):
        for name in names:
            status.update(name)
            before = thread_seconds(pids)
            operations = PHASES[name](target, seconds).operations
            used_us = thread_us(before, thread_seconds(pids), operations)
            phase = partial(PHASES[name], target, seconds)
            stage_us[name] = time_by_stage(used_us, sampler.during(pids, phase))
    return stage_us


def measure_events(sampler: Sampler, names: list[str], keys: int) -> dict[str, dict[str, float]]:
    """Return for each event the microseconds per key or slot of each stage."""
    stage_us = {}
    with (
        Console(stderr=True).status("starting nodes") as status,
        running(new_cluster(sampler.directory / "events", more=1)) as cluster,
    ):
        events = Events(cluster, keys)
        if "load" not in names:
            events.load(lambda pids, event: event())
        for name in names:
            status.update(name)
            counts: Counter[str] = Counter()
            seconds: dict[str, float] = {}

            def sample(pids: list[int], event: Callable[[], None]) -> None:
                before = thread_seconds(pids)
                counts.update(sampler.during(pids, event))  # noqa: B023 - called at once
                seconds.update(thread_us(before, thread_seconds(pids), 1))  # noqa: B023

            operations = events.run(name, sample)
            used_us = {kind: us / operations for kind, us in seconds.items()}
            stage_us[name] = time_by_stage(used_us, counts)
    return stage_us


class Sampler:
    """Runs py-spy on some processes during an event."""

    def __init__(self, spy: str, directory: Path) -> None:
        self._spy = spy
        self.directory = directory

    def during(self, pids: list[int], event: Callable[[], object]) -> Counter[str]:
        """Call `event` and return the number of samples by stage."""
        files = [self.directory / f"{pid}.stacks" for pid in pids]
        spies = [
            subprocess.Popen(
                [
                    *(self._spy, "record", "--pid", str(pid), "--format", "raw"),
                    *("--output", str(file), "--rate", str(SAMPLES_PER_SECOND), "--nonblocking"),
                ],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
            for pid, file in zip(pids, files, strict=True)
        ]
        try:
            time.sleep(START_UP_S)
            event()
        finally:
            for process in spies:
                process.send_signal(signal.SIGINT)  # makes py-spy write its samples
        counts: Counter[str] = Counter()
        for process, file in zip(spies, files, strict=True):
            _, output = process.communicate()
            if process.returncode:
                raise click.ClickException(f"py-spy failed: {output.strip()}")
            counts += count_stages(file.read_text().splitlines())
            file.unlink()
        return counts


def thread_us(
    before: dict[str, float], after: dict[str, float], operations: int
) -> dict[str, float]:
    """Return the microseconds per operation of each kind of thread."""
    return {kind: 1e6 * (after[kind] - before[kind]) / operations for kind in after}


def time_by_stage(used_us: dict[str, float], counts: Counter[str]) -> dict[str, float]:
    """Divide the event loop's time between the stages, in proportion to their samples.

    >>> time_by_stage({"event loop": 8.0, "sync thread": 1.0}, Counter(core=3, frames=1))
    {'sync thread': 1.0, 'core': 6.0, 'frames': 2.0}
    """
    rest = {kind: us for kind, us in used_us.items() if kind != LOOP}
    shares = {stage: used_us[LOOP] * count / counts.total() for stage, count in counts.items()}
    return rest | shares


def thread_seconds(pids: list[int]) -> dict[str, float]:
    """Return the CPU time of the nodes' event loops, sync threads and RocksDB threads."""
    seconds = dict.fromkeys((LOOP, SYNC, COMPACTION), 0.0)
    for pid in pids:
        for thread in psutil.Process(pid).threads():
            name = Path(f"/proc/{pid}/task/{thread.id}/comm").read_text()
            kind = LOOP if thread.id == pid else COMPACTION if "rocksdb" in name else SYNC
            seconds[kind] += thread.user_time + thread.system_time
    return seconds


def count_stages(lines: Iterable[str]) -> Counter[str]:
    """Count samples by stage. A line is ``outer (file:line);inner (file:line) count``.

    >>> count_stages(["thread (1);run (asyncio/x.py:1);feed (kvstore/wire/frames.py:2);f (x) 3"])
    Counter({'frames': 3})
    """
    counts: Counter[str] = Counter()
    for line in lines:
        stack, _, count = line.rpartition(" ")
        if (
            not count.isdigit()
        ):  # py-spy does not stop the process, so a frame can change while it is read
            continue
        if "_run (kvstore/storage/group_commit.py" not in stack:  # not the sync thread
            counts[_stage_of(stack)] += int(count)
    return counts


def _stage_of(stack: str) -> str:
    for frame in reversed(stack.split(";")):
        for path, stage in STAGES.items():
            if f"({path}" in frame:
                return stage
    return LOOP


if __name__ == "__main__":
    stages()
