"""Compare each cluster with the smallest one, round by round, in tables and a plot."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from math import ceil
from statistics import median
from typing import TYPE_CHECKING, Final

from scripts.common.page import table

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from matplotlib.axes import Axes

    from scripts.growth.rounds import Sample

COLUMNS: Final = 3

Times = dict[int, list[float]]
"""For each number of nodes, a workload's microseconds for a call in each round."""


@dataclass(frozen=True)
class Cost:
    """A way to combine the CPU times of a cluster's nodes into one figure."""

    name: str
    combine: Callable[[Iterable[float]], float]
    colour: str

    def times(self, samples: Sequence[Sample]) -> dict[str, Times]:
        """Return the times of each workload, from samples in the order of their rounds."""
        times: dict[str, Times] = defaultdict(lambda: defaultdict(list))
        for sample in samples:
            times[sample.workload][len(sample.nodes_us)].append(self.combine(sample.nodes_us))
        return times

    def ideal(self, sizes: Sequence[int]) -> list[float]:
        """Return the ratios to the first size if the nodes shared a constant total evenly."""
        costs = [self.combine([1 / nodes] * nodes) for nodes in sizes]
        return [cost / costs[0] for cost in costs]


BUSIEST: Final = Cost("busiest node", max, "#0b6e99")
TOTAL: Final = Cost("all nodes", sum, "#d1495b")


def _ratios(times: Times, nodes: int) -> list[float]:
    return [us / base_us for us, base_us in zip(times[nodes], times[min(times)], strict=True)]


def cost_table(samples: Sequence[Sample], cost: Cost) -> str:
    """Format the smallest cluster's times, and the ratios of the others to them."""
    sizes = sorted({len(sample.nodes_us) for sample in samples})
    smallest, *larger = sizes
    lines = [["*ideal*", "", *(f"{ratio:.2f}" for ratio in cost.ideal(sizes)[1:])]]
    for workload, times in cost.times(samples).items():
        ratios = [_ratios(times, nodes) for nodes in larger]
        cells = [f"{median(each):.2f} ({min(each):.2f} to {max(each):.2f})" for each in ratios]
        lines.append([workload, f"{median(times[smallest]):,.0f}", *cells])
    return table([cost.name, f"{smallest} nodes, µs", *(f"{n} nodes" for n in larger)], lines)


def draw(samples: Sequence[Sample], file: Path) -> None:
    """Write a plot with a panel for each workload."""
    import matplotlib.figure

    matplotlib.rcParams["svg.hashsalt"] = "ringkv"  # equal figures give equal files
    matplotlib.rcParams["svg.fonttype"] = "none"
    workloads = [*dict.fromkeys(sample.workload for sample in samples)]
    smallest = min(len(sample.nodes_us) for sample in samples)
    figure = matplotlib.figure.Figure(figsize=(9, 10), layout="constrained")
    panels = figure.subplots(ceil(len(workloads) / COLUMNS), COLUMNS, sharey=True)
    for workload, axes in zip(workloads, panels.flat, strict=False):
        axes.set_title(workload, fontsize="medium")
        axes.set_xscale("log", base=2)
        axes.set_yscale("log", base=2)
        axes.yaxis.set_major_formatter("{x:g}")
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
        for cost in (BUSIEST, TOTAL):
            _draw_cost(axes, cost, cost.times(samples)[workload])
    for unused in panels.flat[len(workloads) :]:
        unused.remove()
    handles, labels = figure.axes[0].get_legend_handles_labels()
    figure.legend(handles, labels, ncols=4, loc="outside upper center", frameon=False)
    figure.supxlabel("nodes", fontsize="medium")
    figure.supylabel(f"CPU time for a call, relative to {smallest} nodes", fontsize="medium")
    figure.savefig(file, metadata={"Date": None})


def _draw_cost(axes: Axes, cost: Cost, times: Times) -> None:
    sizes = sorted(times)
    ratios = [_ratios(times, nodes) for nodes in sizes]
    axes.plot(sizes, [*map(median, ratios)], "o-", color=cost.colour, label=cost.name)
    axes.plot(sizes, cost.ideal(sizes), ":", color=cost.colour, label=f"{cost.name}, ideal")
    least = [min(each) for each in ratios]
    most = [max(each) for each in ratios]
    axes.fill_between(sizes, least, most, color=cost.colour, alpha=0.15, linewidth=0)
    axes.set_xticks(sizes, [*map(str, sizes)])
