"""The overload benchmark counts the right calls, and does not hide an invalid run."""

import asyncio
import subprocess
import sys
import time
from dataclasses import replace

import psutil
import pytest

from tests.bench.common.loops import PhaseFailed
from tests.bench.overload.cases import CURVES, MIXTURES, PARTS, Case, LightFigures, Run
from tests.bench.overload.cpu_limit import CpuLimit
from tests.bench.overload.generator import Call, Load, Record, figures_of
from tests.bench.overload.light_callers import CALLS_PER_S, light_figures_of
from tests.bench.overload.mixtures import clearly_worse
from tests.bench.overload.report import TABLES, publish_all, row
from tests.bench.overload.runs import check

CASE = Case("puts", rate=8, seconds=2)
CALLS = [
    Call(0.0, 0.9, "success"),
    Call(0.5, 1.2, "success"),
    Call(1.0, 1.5, "failure"),
    Call(1.0, 1.6, "unknown"),
    Call(1.9, 2.1, "success"),
]
LATER = [Call(4.0, 4.1, "success"), Call(4.0, 9.0, "failure")]
[TWICE] = Case("puts", tasks=1).times(2)


def run_of(calls=CALLS, later=LATER, lag_s=0.0):
    records = [Record(calls[::2], later[::2], 0, {}), Record(calls[1::2], later[1::2], lag_s, {})]
    return Run(figures_of(CASE, records), cpu_share=0.1, cpu_limit=0.1, measured_with="Measured.")


def mixture_run(failed_percent=0, p99_s=1, heavy_per_s=100):
    """Return a run in which only the HTTP caller and the heavy load have the given figures."""
    light = dict.fromkeys(CALLS_PER_S, LightFigures(failed_percent=0, p99_s=1))
    light["HTTP"] = LightFigures(failed_percent, p99_s)
    run = run_of()
    return replace(run, light=light, figures=replace(run.figures, successes_per_s=heavy_per_s))


def test_only_successes_that_end_in_the_second_half_count():
    assert row(TWICE, [run_of()]) == {
        "load": "puts: 2x",
        "successes a second": "1",
        "% of closed loop": "25",
        "failed, %": "40.0",
        "unknown, %": "20.0",
        "median latency, s": "0.7",
        "later failures": "1",
    }


def test_a_row_says_if_the_generator_fell_behind_in_any_run():
    async def write(keys):
        return "success"

    load = Load([write], "key")
    asyncio.run(load.open_loop(rate=3, seconds=1, after_s=-1))
    runs = [run_of(), run_of(lag_s=load.lag_s), run_of()]
    assert "s behind" in row(TWICE, runs)["load"]


@pytest.mark.parametrize(
    ("run", "reached_limit", "message"),
    [
        (run_of(CALLS[2:4], LATER[1:]), True, "no call succeeded"),
        (run_of(), False, "never reached its CPU limit"),
        (replace(run_of(), cpu_share=0.2), True, "used 20.0% of a core"),
    ],
)
def test_an_invalid_run_fails(run, reached_limit, message):
    with pytest.raises(PhaseFailed, match=message):
        check(CASE, run, reached_limit=reached_limit)


def test_a_collapse_is_a_valid_result():
    collapse = run_of(CALLS[:1], LATER[1:])
    check(CASE, collapse, reached_limit=True)
    assert row(TWICE, [collapse])["successes a second"] == "0"


def test_a_mixture_is_valid_if_only_light_calls_succeed():
    run = replace(run_of(CALLS[2:4], LATER[1:]), light=mixture_run().light)
    check(CASE, run, reached_limit=True)
    assert row(MIXTURES[0], [run])["heavy load"] == "0 a second"


def test_the_figures_of_a_light_caller_include_its_failed_calls():
    calls = [*CALLS[:2], Call(1, 2, "unknown"), Call(1, 6, "failure")]
    assert light_figures_of(calls) == LightFigures(failed_percent=50, p99_s=5)


@pytest.mark.parametrize(
    ("figures", "cells"),
    [
        ({"failed_percent": 7, "p99_s": 3, "heavy_per_s": 40}, []),
        ({"failed_percent": 8}, ["HTTP: 8 % of the calls failed, against 2 %"]),
        ({"p99_s": 3.1}, ["HTTP: the p99 is 3.1 s, against 1.0 s"]),
        ({"heavy_per_s": 39}, ["heavy load: 39 successes a second, against 80"]),
    ],
)
def test_a_cell_is_clearly_worse_if_its_median_is_far_from_the_worst_earlier_run(figures, cells):
    baseline = [mixture_run(), mixture_run(p99_s=0.5), mixture_run(2, heavy_per_s=80)]
    good = mixture_run()
    changed = mixture_run(**figures)
    assert [*clearly_worse([changed, good, changed], baseline)] == cells
    assert [*clearly_worse([good, changed, good], baseline)] == []


def test_each_case_is_measured_once_and_shown():
    measured = [case.name for part in PARTS.values() for case in part.cases]
    shown = [PARTS[name].cases for names in TABLES.values() for name in names] + [*CURVES.values()]
    shown.append(MIXTURES)
    assert sorted(measured) == sorted({case.name for cases in shown for case in cases})


def test_only_complete_tables_are_renewed(checkout):
    page = checkout / "docs/benchmarks/faults.md"
    cases = PARTS["bursts"].cases + PARTS["one-node"].cases
    publish_all(page, {case.name: [run_of()] for case in cases})
    assert [file.name for file in (checkout / "build").iterdir()] == ["bursts.md"]
    assert "Measured. One run." not in page.read_text()


def test_a_whole_run_renews_the_plot_and_the_tables_of_the_manual(checkout, monkeypatch):
    monkeypatch.setattr(
        "tests.bench.overload.report.draw", lambda _, file: file.write_text("a plot")
    )
    page = checkout / "docs/benchmarks/faults.md"
    runs = [mixture_run(failed_percent) for failed_percent in (0, 30, 10)]
    publish_all(page, {case.name: runs for part in PARTS.values() for case in part.cases})
    assert page.with_name("overload.svg").read_text() == "a plot"
    assert page.read_text().count("Measured. Median and range of 3 runs.") == 4
    assert "| HTTP | 10 (0 to 30) %, 1.0 s |" in page.read_text()
    assert "| puts: 5x | 100 | 6,250 | 0.7 |" in page.read_text()


@pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's CPU clocks")
def test_the_limit_stops_a_busy_process_and_continues_it():
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy:
        try:
            limit = CpuLimit(busy.pid, share=0.2)
            for status in (psutil.STATUS_STOPPED, psutil.STATUS_RUNNING):
                wait_s = 0
                while psutil.Process(busy.pid).status() != status:
                    time.sleep(min(wait_s, 0.01))
                    wait_s = limit.enforce()
            assert limit.was_reached
        finally:
            busy.kill()
