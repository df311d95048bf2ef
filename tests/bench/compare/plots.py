"""Draw the rates and latencies of each case as SVG files."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from tests.bench.compare.cases import Case
from tests.bench.compare.ratios import OURS, OURS_ONE_SLOT, latencies_ms, spread
from tests.bench.compare.rounds import Sample

COLOURS: Final = {
    OURS: "#0b6e99",
    OURS_ONE_SLOT: "#5bb8e0",
    "postgres": "#3f8f5b",
    "mongodb": "#6a3d9a",
    "mongodb, majority reads": "#c3a3e0",
    "redis": "#d1495b",
    "redis + WAIT 1": "#8d2f3c",
    "redis MSET/MGET": "#edae49",
    "etcd": "#66717e",
    "memcached": "#b8c0c8",
}
BAR: Final = 0.8


def draw(samples: Sequence[Sample], cases: Sequence[Case], out: Path, stem: str) -> list[str]:
    """Write two plots and return their file names.

    Raises:
        ImportError: matplotlib is not installed.
    """
    import matplotlib.figure
    import matplotlib.style

    matplotlib.rcParams["svg.hashsalt"] = "ringkv"  # equal figures give equal files
    matplotlib.rcParams["svg.fonttype"] = "none"
    measured = {sample.case for sample in samples}
    shown = [case.name for case in cases if case.name in measured][::-1]
    names = [name for name in COLOURS if any(sample.entrant == name for sample in samples)]
    by = {(case, name): samples_of(samples, case, name) for case in shown for name in names}
    files = []
    for title, drawer in (("rates", points), ("latencies", spans)):
        size = (9, 1.2 + 0.75 * len(shown))
        figure = matplotlib.figure.Figure(figsize=size, layout="constrained")
        axes = figure.add_subplot()
        for place, case in enumerate(shown):
            if place % 2:
                axes.axhspan(place - 0.5, place + 0.5, color="#f2f4f6", zorder=0)
            there = [name for name in names if by[case, name]]
            for number, name in enumerate(there):
                height = BAR / len(there)
                middle = place + BAR / 2 - height * (number + 0.5)
                drawer(axes, middle, height, COLOURS[name], by[case, name])
        axes.set_yticks(range(len(shown)), shown)
        axes.set_ylim(-0.5, len(shown) - 0.5)
        axes.set_xscale("log")
        axes.grid(axis="x", which="both", alpha=0.25)
        axes.set_axisbelow(True)
        axes.spines[["top", "right"]].set_visible(False)
        handles = [axes.barh(0, 0, color=COLOURS[name], label=name) for name in names]
        figure.legend(handles=handles, ncols=4, loc="outside upper center", frameon=False)
        axes.set_xlabel(
            "operations (keys) per second: median of the rounds, with a line from least to most"
            if drawer is points
            else "ms: p50, with a bar to p99 if there are enough calls (medians of the rounds)"
        )
        file = f"{stem}-{title}.svg"
        figure.savefig(out / file, metadata={"Date": None})
        files.append(file)
    return files


def samples_of(samples: Sequence[Sample], case: str, name: str) -> list[Sample]:
    """Return an entrant's samples of one case."""
    return [sample for sample in samples if sample.case == case and sample.entrant == name]


def points(axes: Any, middle: float, height: float, colour: str, samples: list[Sample]) -> None:
    """Draw the rate and its spread."""
    rate = spread(sample.per_second for sample in samples)
    axes.hlines(middle, rate.least, rate.most, color=colour, linewidth=2)
    axes.plot(rate.median, middle, "o", color=colour, markersize=6)


def spans(axes: Any, middle: float, height: float, colour: str, samples: list[Sample]) -> None:
    """Draw a point at the median, and a bar up to the 99th percentile, if these are known."""
    p50_ms, p99_ms = latencies_ms(samples)
    if p50_ms is None:
        return
    axes.plot(p50_ms, middle, "o", color=colour, markersize=4)
    if p99_ms is not None:
        axes.barh(middle, p99_ms - p50_ms, height * 0.7, left=p50_ms, color=colour)
