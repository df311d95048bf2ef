"""Compare each cluster with the smallest one, round by round, in a table and a plot."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from statistics import median
from typing import Final

from tests.bench.common.page import table
from tests.bench.growth.workloads import WORKLOADS, Sample

REAL: Final = "real nodes in slow motion"
SIMULATED: Final = "simulated nodes"
COLOURS: Final = {REAL: "#0b6e99", SIMULATED: "#d1495b"}

BUSY_MIN: Final = 0.9
"""Below this, the nodes have waited for their callers, for each other or for a busy machine."""
BUSY_MAX: Final = 1.2
"""Above this, the nodes were not limited to a core each."""

CPU_NOTE: Final = (
    "The load is meant to keep the busiest node at 100 % of its core. Its share differs for:"
)

THROUGHPUT: Final = attrgetter("calls_per_s")
LATENCY: Final = attrgetter("median_latency_s")


def ratios(
    samples: Sequence[Sample], workload: str, figure: Callable[[Sample], float]
) -> dict[int, list[float]]:
    """Return, for each size and round, a figure divided by that of the smallest cluster."""
    figures: dict[int, list[float]] = {size: [] for size in _sizes(samples)}
    for sample in samples:
        if sample.workload == workload:
            figures[sample.nodes].append(figure(sample))
    bases = figures[min(figures)]
    return {
        size: [each / base for each, base in zip(its, bases, strict=True)]
        for size, its in figures.items()
    }


def cpu_note(samples: Sequence[Sample]) -> str:
    """Name the results in which one core for each node was not what limited the throughput."""
    shares = defaultdict(list)
    for sample in samples:
        shares[f"{sample.workload} on {sample.nodes} nodes"].append(sample.busy)
    lines = [
        f"- {name}: {100 * median(busy):.0f} %\n"
        for name, busy in shares.items()
        if not BUSY_MIN <= median(busy) <= BUSY_MAX
    ]
    return f"\n{CPU_NOTE}\n\n{''.join(lines)}" if lines else ""


def growth_table(title: str, samples: Sequence[Sample]) -> str:
    """Format the throughput of the larger clusters, and the latency of the largest."""
    smallest, *larger = sizes = _sizes(samples)
    lines = [["*ideal*", *(f"{size / smallest:.1f}" for size in larger), "1.0"]]
    for workload in dict.fromkeys(sample.workload for sample in samples):
        throughput = ratios(samples, workload, THROUGHPUT)
        latency = median(ratios(samples, workload, LATENCY)[sizes[-1]])
        cells = [_median_and_range(throughput[size]) for size in larger]
        lines.append([workload, *cells, f"{latency:.1f}"])
    nodes = [f"{size} nodes" for size in larger]
    return table([title, *nodes, f"latency on {sizes[-1]}"], lines) + cpu_note(samples)


def draw(results: Mapping[str, Sequence[Sample]], file: Path) -> None:
    """Write a plot with a panel for each workload."""
    import matplotlib.figure

    matplotlib.rcParams["svg.hashsalt"] = "ringkv"  # equal figures give equal files
    matplotlib.rcParams["svg.fonttype"] = "none"
    sizes = _sizes([sample for samples in results.values() for sample in samples])
    ideal = [size / sizes[0] for size in sizes]
    figure = matplotlib.figure.Figure(figsize=(9, 3.2), layout="constrained")
    panels = figure.subplots(1, len(WORKLOADS), sharey=True)
    for workload, axes in zip(WORKLOADS, panels, strict=True):
        for title, samples in results.items():
            found = ratios(samples, workload.name, THROUGHPUT)
            least, middle, most = ([*map(pick, found.values())] for pick in (min, median, max))
            colour = COLOURS[title]
            axes.plot([*found], middle, "o-", color=colour, label=title, markersize=4)
            axes.fill_between([*found], least, most, color=colour, alpha=0.15, linewidth=0)
        axes.plot(sizes, ideal, ":", color="#6b7580", label="ideal")
        axes.set_title(workload.name, fontsize="medium")
        axes.set_xscale("log", base=2)
        axes.set_yscale("log", base=2)
        axes.set_xticks(sizes, [*map(str, sizes)])
        axes.yaxis.set_major_formatter("{x:g}")
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    handles, labels = panels[0].get_legend_handles_labels()
    figure.legend(handles, labels, ncols=3, loc="outside upper center", frameon=False)
    figure.supxlabel("nodes", fontsize="medium")
    figure.supylabel(f"throughput, relative to {sizes[0]} nodes", fontsize="medium")
    figure.savefig(file, metadata={"Date": None})


def _sizes(samples: Sequence[Sample]) -> list[int]:
    return sorted({sample.nodes for sample in samples})


def _median_and_range(values: Sequence[float]) -> str:
    return f"{median(values):.1f} ({min(values):.1f} to {max(values):.1f})"
