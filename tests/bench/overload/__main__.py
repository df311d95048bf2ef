"""Measure parts of the overload benchmark, save their runs, and publish all saved runs.

A closed loop is measured first, because its median sets the rates of the open loops. The other
cases of a part, and the releases, then alternate. The mixtures always run with the last release
too, and the program fails if one of their cells is clearly worse than in that release.
"""

import re
import shutil
import sys
from dataclasses import replace
from functools import cache
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final

import click
import msgspec

from tests.bench.common.loops import PhaseFailed
from tests.bench.common.page import page_option
from tests.bench.common.runner import measuring
from tests.bench.compare import etcd
from tests.bench.faults import slow_disk
from tests.bench.overload.cases import CPU_SHARE, PARTS, Case
from tests.bench.overload.mixtures import clearly_worse
from tests.bench.overload.report import THIS, Results, publish_all, row, table_of
from tests.bench.overload.runs import run_case
from tests.support.earlier_release import LAST_RELEASE, number_of, source_of
from tests.support.paths import ROOT

THIS_SOURCE: Final = {THIS: ROOT}


class Benchmark:
    """The results of each release, which are saved after every run."""

    def __init__(self, file: Path, directory: Path, cpu_share: float) -> None:
        self._cpu_share = cpu_share
        self._file = file
        self._directory = directory
        self.releases: dict[str, Results] = {THIS: {}}
        if file.exists():
            self.releases = msgspec.json.decode(file.read_bytes(), type=dict[str, Results])
        self.failures: list[str] = []

    def measure(self, cases: list[Case], runs: int, sources: dict[str, Path]) -> None:
        """Replace the runs of these cases. Also measure their closed loop, if it has no runs."""
        for results, case in product(self.releases.values(), cases):
            results.pop(case.name, None)
        closed_loops = {case.closed_loop for case in cases if case.closed_loop}
        missing = [case for case in closed_loops if case.name not in self.releases[THIS]]
        for case in missing * runs:
            self._run(case, THIS, ROOT)
        others = [case for case in cases if case not in closed_loops]
        for case, (release, source) in product(others * runs, sources.items()):
            self._run(case, release, source)

    def show(self, cases: list[Case]) -> None:
        """Print a table of these cases, for all releases."""
        rows = [
            {"release": release} | row(case, results[case.name])
            for case, (release, results) in product(cases, self.releases.items())
            if case.name in results
        ]
        if rows:
            click.echo(table_of(rows))

    def compare(self, cases: list[Case], release: str) -> list[str]:
        """Describe the cells of these mixtures that are clearly worse than in a release."""
        problems = []
        for case in cases:
            runs, baseline = (
                self.releases.get(each, {}).get(case.name) for each in (THIS, release)
            )
            cells = clearly_worse(runs, baseline) if runs and baseline else ["no runs to compare"]
            problems += [f"{case.name}, {cell}" for cell in cells]
        return problems

    def _run(self, case: Case, release: str, source: Path) -> None:
        if case.cpu_share:
            case = replace(case, cpu_share=self._cpu_share)
        try:
            run = run_case(self._with_absolute_rate(case), source, self._directory)
        except PhaseFailed as error:
            self.failures.append(f"{case.name}, {release}: {error}")
            click.echo(f"FAILED: {self.failures[-1]}", err=True)
            return
        self.releases.setdefault(release, {}).setdefault(case.name, []).append(run)
        self._file.parent.mkdir(parents=True, exist_ok=True)
        self._file.write_bytes(msgspec.json.format(msgspec.json.encode(self.releases)))
        cells = {"release": release} | row(case, [run])
        cells |= {"lag, s": f"{run.figures.lag_s:.2f}", "CPU": f"{run.cpu_share:.1%}"}
        click.echo("; ".join(f"{name} {cell}" for name, cell in cells.items() if cell), err=True)

    def _with_absolute_rate(self, case: Case) -> Case:
        if case.closed_loop is None:
            return case
        runs = self.releases[THIS].get(case.closed_loop.name)
        capacity = median(run.figures.successes_per_s for run in runs) if runs else 0
        if not capacity:
            raise PhaseFailed("the closed loop had no successes")
        return replace(case, rate=case.rate * capacity, closed_loop=None)


def _check_machine(cases: list[Case]) -> None:
    if sys.platform != "linux":
        raise click.ClickException("this needs Linux")
    if any(case.cpu_share is None for case in cases) and not slow_disk.is_available():
        raise click.ClickException("the parts bursts and slow-disk need root and strace")
    if any(case.calls == "etcd puts" for case in cases) and not (shutil.which("etcd") and etcd.rpc):
        raise click.ClickException("the part plot needs etcd and the Python package aetcd")


@cache
def _source(release: str, directory: Path) -> dict[str, Path]:
    source = source_of(release, directory / release)
    return {number_of(source): source}


@click.command()
@click.option("--part", "names", type=click.Choice(list(PARTS)), multiple=True, default=list(PARTS))
@click.option("--only", default="", help="A regular expression that selects loads. Writes no page.")
@click.option("--runs", type=click.IntRange(1), help="Runs of each case.  [default: 3 or 5]")
@click.option("--last-release", is_flag=True, help="Also measure and print the last release.")
@click.option(
    "--cpu-share",
    type=click.FloatRange(0.01, 1),
    default=CPU_SHARE,
    show_default=True,
    help="The CPU limit of each node, in cores. Use another --results for each limit.",
)
@click.option("--redraw", is_flag=True, help="Report the saved runs instead of measuring.")
@click.option(
    "--results",
    type=click.Path(dir_okay=False, path_type=Path),
    default="var/bench-overload.json",
    show_default=True,
    help="The saved runs. Measuring a case replaces its runs.",
)
@page_option
def main(
    *,
    names: tuple[str, ...],
    only: str,
    runs: int | None,
    last_release: bool,
    cpu_share: float,
    redraw: bool,
    results: Path,
    page: Path | None,
) -> None:
    """Measure bursts, overloads and mixtures. Takes 45 minutes, or 70 with the last release."""
    parts = {
        name: cases
        for name, part in PARTS.items()
        if name in names and (cases := [case for case in part.cases if re.search(only, case.name)])
    }
    if not parts:
        raise click.ClickException(f"no load matches {only!r}")
    if not redraw:
        _check_machine([case for cases in parts.values() for case in cases])
    elif not results.exists():
        raise click.ClickException(f"{results} does not exist: run without --redraw first")
    with measuring() as directory:
        benchmark = Benchmark(results, directory, cpu_share)
        compared = THIS_SOURCE | (_source(LAST_RELEASE, directory) if last_release else {})
        baseline = _source(LAST_RELEASE, directory) if "mixtures" in parts else {}
        sources = {"plot": THIS_SOURCE, "mixtures": compared | baseline}
        for name, cases in parts.items():
            if not redraw:
                benchmark.measure(cases, runs or PARTS[name].runs, sources.get(name, compared))
            benchmark.show(cases)
    if benchmark.failures:
        raise click.ClickException("\n".join(["these runs are not valid:", *benchmark.failures]))
    if not only:
        publish_all(page, benchmark.releases[THIS])
    for release in baseline:
        if problems := benchmark.compare(parts["mixtures"], release):
            raise click.ClickException("\n".join([f"clearly worse than {release}:", *problems]))


if __name__ == "__main__":
    main()
