"""Turn the runs of the overload benchmark into tables and a plot."""

import shutil
from collections.abc import Iterable
from pathlib import Path
from statistics import median
from typing import Final

import click

from tests.bench.common.page import in_build, publish, table
from tests.bench.compare.plots import COLOURS
from tests.bench.overload.cases import CURVES, MIXTURES, PARTS, Case, Run
from tests.bench.overload.light_callers import CALLS_PER_S

THIS: Final = "this one"
LAG_S_MAX: Final = 0.5
"""With more lag, the generator has not offered the stated rate."""

TABLES: Final = {
    "overload": (
        *("one-node", "three-nodes", "batches", "three-node-batches"),
        *("http", "threads", "slow-disk"),
    ),
    "fleet": ("fleet",),
    "bursts": ("bursts",),
}
"""The parts in each table."""
UNPUBLISHED: Final = ("bursts",)
PLOT: Final = "overload.svg"

Results = dict[str, list[Run]]
"""The runs of one release, by the name of their case."""


def _spread(values: Iterable[float | None], digits: int = 0) -> str:
    """Format the median and range of the values that are known."""
    known = [value for value in values if value is not None]
    if not known:
        return ""
    least, middle, most = (f"{x:,.{digits}f}" for x in (min(known), median(known), max(known)))
    return middle if least == most else f"{middle} ({least} to {most})"


def _lag_note(runs: list[Run]) -> str:
    lag_s = max(run.figures.lag_s for run in runs)
    return f" (generator up to {lag_s:.1f} s behind)" if lag_s > LAG_S_MAX else ""


def row(case: Case, runs: list[Run]) -> dict[str, str]:
    """Return the cells of a case, by their headings."""
    figures = [run.figures for run in runs]
    if case.mixture:
        return {"load": case.name} | _mixture_cells(runs)
    if case.burst:
        return {
            "load": case.name,
            "failed calls": _spread(each.failed for each in figures),
            "seconds": _spread(each.seconds for each in figures),
        }
    return {
        "load": case.name + _lag_note(runs),
        "successes a second": _spread(each.successes_per_s for each in figures),
        "% of closed loop": _spread(
            100 * each.successes_per_s / (each.offered_per_s / case.rate)
            for each in figures
            if case.closed_loop
        ),
        "failed, %": _spread((100 * each.failed / each.calls for each in figures), digits=1),
        "unknown, %": _spread((100 * each.unknown / each.calls for each in figures), digits=1),
        "median latency, s": _spread((each.median_s for each in figures), digits=1),
        "later failures": _spread(each.later_failed for each in figures if each.later_calls),
    }


def _mixture_cells(runs: list[Run]) -> dict[str, str]:
    cells = {}
    for caller in CALLS_PER_S:
        failed = _spread(run.light[caller].failed_percent for run in runs)
        p99 = _spread((run.light[caller].p99_s for run in runs), digits=1)
        cells[caller] = f"{failed} %, {p99} s"
    return cells | {
        "heavy load": _spread(run.figures.successes_per_s for run in runs) + " a second"
    }


def _table_of_mixtures(results: Results) -> str:
    """Format a table with a column for each heavy load, and a row for each caller."""
    columns = [_mixture_cells(results[case.name]) for case in MIXTURES]
    lines = [[name, *(cells[name] for cells in columns)] for name in (*CALLS_PER_S, "heavy load")]
    return table(["caller", *(case.mixture for case in MIXTURES)], lines)


def table_of(rows: list[dict[str, str]]) -> str:
    """Format rows that have the same headings."""
    return table([*rows[0]], ([*cells.values()] for cells in rows))


def publish_all(page: Path | None, results: Results) -> None:
    """Publish each table, and the plot, if all of its cases have results."""
    sections = {
        mark: [case for part in parts for case in PARTS[part].cases]
        for mark, parts in TABLES.items()
    }
    sections["mixtures"] = MIXTURES
    sections["overload-plot"] = [case for curve in CURVES.values() for case in curve]
    for mark, cases in sections.items():
        if missing := [case.name for case in cases if not results.get(case.name)]:
            click.echo(f"{mark!r} is unchanged, because {missing[0]!r} has no results")
            continue
        if mark == "overload-plot":
            draw(results, in_build(PLOT))
            if page is not None:
                shutil.copyfile(in_build(PLOT), page.with_name(PLOT))
            text = f"![Successful against offered puts, for ringkv and etcd]({PLOT})"
        elif mark == "mixtures":
            text = _table_of_mixtures(results)
        else:
            text = table_of([row(case, results[case.name]) for case in cases])
        footer = _footer([results[case.name] for case in cases])
        publish(None if mark in UNPUBLISHED else page, mark, text, origin=footer)


def _footer(runs_of_cases: list[list[Run]]) -> str:
    origins = dict.fromkeys(run.measured_with for runs in runs_of_cases for run in runs)
    counts = " or ".join(map(str, sorted({*map(len, runs_of_cases)})))
    summary = "One run." if counts == "1" else f"Median and range of {counts} runs."
    shares = {run.cpu_limit for runs in runs_of_cases for run in runs if run.cpu_limit}
    limits = [f"CPU limit: {share:g} cores." for share in sorted(shares)]
    return " ".join([*origins, summary, *limits])


def draw(results: Results, file: Path) -> None:
    """Plot the successes against the offered rate."""
    import matplotlib.figure

    matplotlib.rcParams["svg.hashsalt"] = "ringkv"  # equal figures give equal files
    matplotlib.rcParams["svg.fonttype"] = "none"
    figure = matplotlib.figure.Figure(figsize=(9, 4), layout="constrained")
    axes = figure.add_subplot()
    for store, cases in CURVES.items():
        colour = COLOURS[store]
        points = [results[case.name] for case in cases]
        offered = [runs[0].figures.offered_per_s for runs in points]
        rates = [[run.figures.successes_per_s for run in runs] for runs in points]
        medians = [median(each) for each in rates]
        axes.plot(offered, medians, "o-", color=colour, label=store, clip_on=False)
        least = [min(each) for each in rates]
        most = [max(each) for each in rates]
        axes.fill_between(offered, least, most, color=colour, alpha=0.15, linewidth=0)
        for runs, x, y in zip(points, offered, medians, strict=True):
            axes.text(x, y, _lag_note(runs), fontsize="small", ha="right", va="bottom")
    axes.axline((0, 0), slope=1, color="#b8c0c8", linestyle=":", label="every put succeeds")
    axes.set_xlim(left=0)
    axes.set_ylim(bottom=0)
    axes.set_xlabel("offered puts a second")
    axes.set_ylabel("successful puts a second")
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(ncols=3, loc="outside upper center", frameon=False)
    figure.savefig(file, metadata={"Date": None})
