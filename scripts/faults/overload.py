"""Measure a cluster of three nodes at five times the load that saturates it.

::

    1. peak        closed loops with growing windows; the best rate is the peak
    2. overload    an open loop that offers five times the peak
    3. kill        the same, with `kill -9` of one node in the middle

It reports the puts per second that were completed in time and their share of the peak, the p99 of
the puts that were carried out, the number of refused puts, and the memory of each node. It also
reports whether gossip took running nodes for dead, and how long the slots of the killed node took
no writes.

The load (`scripts.faults.overload_load`) runs on the same machine. It takes CPU time from the
nodes, and more of it at five times the rate, so the share of the peak is a lower bound. The puts
per second of the nodes' own CPU time do not have this problem, and stand beside it.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import click
import psutil

from kvstore.cluster.placement.slots import slot_of
from scripts.common.cluster import leaders, new_cluster, running
from scripts.common.figures import MIB, cpu_s, percentile
from scripts.common.runner import dir_option, measuring
from scripts.faults.overload_load import KEYS

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from kvstore.cli.local.local_cluster import LocalCluster, LocalNode

WINDOWS: Final = (64, 256, 1_024)
WARM_UP_S: Final = 1.0
SAMPLE_S: Final = 0.1
SAMPLES_PER_LOOK: Final = 10
"""Samples of the CPU time between two requests for the nodes' views, which cost them time."""


@dataclass
class Figures:
    """What the load measured in one phase. All times are on the same monotonic clock."""

    seconds: float
    load_s: float
    """CPU time of the load."""
    nodes_s: float
    """CPU time of the nodes."""
    counts: Counter[str] = field(default_factory=Counter)
    latencies_ms: list[int] = field(default_factory=list)
    done_at: dict[int, list[float]] = field(default_factory=dict)
    """Slot -> when (to a tenth of a second) puts into it were completed."""

    @property
    def per_second(self) -> float:
        """Puts per second that were completed in time."""
        return self.counts["done"] / self.seconds

    @property
    def per_cpu_second(self) -> float:
        """Puts that were completed in time, per second of the nodes' CPU time."""
        return self.counts["done"] / self.nodes_s

    def percentile_ms(self, percent: float) -> float:
        """Return a percentile of the latencies of all puts that were carried out."""
        return percentile(sorted(self.latencies_ms) or [0], percent)


class Watcher(threading.Thread):
    """A thread that records the nodes' CPU time, memory, and views of each other."""

    def __init__(self, cluster: LocalCluster) -> None:
        super().__init__(daemon=True)
        self._cluster = cluster
        self._ended = threading.Event()
        self._used_s: dict[str, float] = {}
        self._samples: list[tuple[float, float]] = []
        self.rss_mib_max: Counter[str] = Counter()
        self.looks = 0
        self.wrong: Counter[str] = Counter()
        """How often a running node was reported as not alive, or did not answer."""
        self.expected_down: set[str] = set()

    def run(self) -> None:
        """Record until `stop` is called."""
        while not self._ended.wait(SAMPLE_S):
            self._sample()
            if len(self._samples) % SAMPLES_PER_LOOK == 0:
                for node in self._cluster.nodes:
                    self._look(node.name)

    def _sample(self) -> None:
        for node in self._cluster.nodes:
            if node.state == "running" and node.process is not None:
                with suppress(psutil.Error):
                    self._used_s[node.name] = cpu_s(node.process.pid)
        self._samples.append((time.monotonic(), sum(self._used_s.values())))

    def used_s(self, begin: float, end: float) -> float:
        """Return the CPU time of the nodes between two moments."""
        at = [min(self._samples, key=lambda s: abs(s[0] - moment)) for moment in (begin, end)]
        return (at[1][1] - at[0][1]) * (end - begin) / (at[1][0] - at[0][0])

    def _look(self, name: str) -> None:
        node = next(node for node in self._cluster.nodes if node.name == name)
        if node.state != "running" or node.process is None:
            return
        rss = psutil.Process(node.process.pid).memory_info().rss / MIB
        self.rss_mib_max[name] = max(self.rss_mib_max[name], int(rss))
        document = node.fetch("/v1/cluster")
        if document is None:
            self.wrong[f"{name} did not answer HTTP within 1 s"] += 1
            return
        self.looks += 1
        for other in document["nodes"]:
            if other["state"] != "alive" and other["name"] not in self.expected_down:
                self.wrong[f"{name} reported {other['name']} as {other['state']}"] += 1

    def stop(self) -> None:
        """Stop recording."""
        self._ended.set()
        self.join()


def load(url: str, seconds: float, *, rate: float = 0.0, window: int = 0) -> subprocess.Popen[str]:
    """Start the load, a process that can offer 100,000 puts a second."""
    command = [sys.executable, "-m", "scripts.faults.overload_load", url, "--seconds", str(seconds)]
    command += ["--rate", str(rate), "--window", str(window)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def gather(process: subprocess.Popen[str], skip_s: float, watcher: Watcher) -> Figures:
    """Wait for the load, and add up its reports after the warm-up."""
    output = process.communicate()[0]
    if process.returncode:
        raise click.ClickException("the load failed")
    lines = [json.loads(line) for line in output.splitlines()]
    first, end = lines[0]["at"], lines[-1]["at"]
    begin = first + skip_s
    used_s = [line.pop("cpu_s") for line in lines]
    load_s = (used_s[-1] - used_s[0]) * (end - begin) / (end - first)
    figures = Figures(end - begin, load_s, watcher.used_s(begin, end))
    for line in lines:
        if line["at"] <= begin:
            continue
        at, slots = line.pop("at"), line.pop("slots")
        figures.latencies_ms += line.pop("latencies_ms")
        figures.counts.update(line)
        for slot in slots:
            figures.done_at.setdefault(slot, []).append(at)
    return figures


def find_peak(url: str, seconds: float, watcher: Watcher, say: Callable[[str], None]) -> Figures:
    """Run closed loops with several windows and return the best one."""
    found = []
    for window in WINDOWS:
        figures = gather(load(url, seconds + WARM_UP_S, window=window), WARM_UP_S, watcher)
        say(f"window {window:>5}  {describe(figures)}")
        found.append(figures)
    return max(found, key=lambda figures: figures.per_second)


def describe(figures: Figures) -> str:
    """Describe the figures in one line."""
    refused = ", ".join(
        f"{figures.counts[name]:,} {name}"
        for name in ("overloaded", "withheld", "late", "unavailable", "unknown", "broken", "other")
        if figures.counts[name]
    )
    return (
        f"{figures.per_second:>8,.0f} puts/s  p50 {figures.percentile_ms(50):>5,.0f} ms  "
        f"p99 {figures.percentile_ms(99):>5,.0f} ms  CPUs: nodes "
        f"{figures.nodes_s / figures.seconds:.2f}, load {figures.load_s / figures.seconds:.2f}  "
        f"{refused}"
    )


def silence_s(figures: Figures, slots: set[int], killed_at: float) -> float:
    """Return the time from the kill to the first completed put in these slots."""
    after = [at for slot in slots for at in figures.done_at.get(slot, ()) if at > killed_at + 0.2]
    return min(after, default=float("inf")) - killed_at


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--seconds", type=click.FloatRange(min=1), default=6.0, show_default=True)
@click.option("--times", type=click.FloatRange(min=1), default=5.0, show_default=True)
@dir_option
def main(seconds: float, times: float, parent: Path | None) -> None:
    """Measure a cluster of three nodes under too much load."""
    with (
        measuring(parent) as directory,
        running(new_cluster(directory)) as cluster,
    ):
        measure(cluster, seconds, times)


def measure(cluster: LocalCluster, seconds: float, times: float) -> None:
    """Run all phases and print their figures."""
    watcher = Watcher(cluster)
    watcher.start()
    best = find_peak(cluster.url, seconds, watcher, click.echo)
    peak = best.per_second
    rate = peak * times
    click.echo(f"peak {peak:,.0f} puts/s; offering {rate:,.0f}")
    overload = gather(load(cluster.url, seconds + WARM_UP_S, rate=rate), WARM_UP_S, watcher)
    share = overload.per_second / peak
    node_share = overload.per_cpu_second / best.per_cpu_second
    click.echo(f"overload      {describe(overload)}")
    click.echo(
        f"completed     {share:.0%} of the peak; {node_share:.0%} of it per second of the nodes' "
        f"CPU time ({best.per_cpu_second:,.0f} puts at the peak)"
    )
    victim, led = busiest_node(cluster)
    process = load(cluster.url, 2 * seconds + WARM_UP_S, rate=rate)
    time.sleep(seconds / 2 + WARM_UP_S)
    watcher.expected_down.add(victim.name)
    killed_at = time.monotonic()
    victim.signal(signal.SIGKILL)
    killed = gather(process, WARM_UP_S, watcher)
    silence = silence_s(killed, led, killed_at)
    watcher.stop()
    click.echo(f"with a kill   {describe(killed)}")
    click.echo(
        f"completed     {killed.per_second / peak:.0%} of the peak, kill and takeover included"
    )
    click.echo(f"taken over    {silence:.1f} s after the kill, its slots took puts again")
    click.echo(f"memory        {dict(watcher.rss_mib_max)} MiB at most")
    click.echo(f"gossip        {watcher.looks} views, errors: {dict(watcher.wrong) or 'none'}")


def busiest_node(cluster: LocalCluster) -> tuple[LocalNode, set[int]]:
    """Return the node that leads the most slots with keys of the load, and these slots."""
    led: defaultdict[str, set[int]] = defaultdict(set)
    primaries = leaders(cluster)
    for slot in {slot_of(key, len(primaries)) for key in KEYS}:
        led[primaries[slot]].add(slot)
    victim = max(cluster.nodes, key=lambda node: len(led[node.name]))
    return victim, led[victim.name]


if __name__ == "__main__":
    main()
