"""The overload benchmark counts the right calls, and does not hide an invalid run."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from dataclasses import replace

import psutil
import pytest

from scripts.common.earlier_release import CHECKOUT
from scripts.common.loops import PhaseFailed
from scripts.overload.cases import CURVES, PARTS, Case, Run
from scripts.overload.cpu_limit import CpuLimit
from scripts.overload.generator import Call, Load, Record, figures_of
from scripts.overload.report import TABLES, row, write_page
from scripts.overload.runs import check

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
    records = [Record(calls[::2], later[::2], 0), Record(calls[1::2], later[1::2], lag_s)]
    return Run(figures_of(CASE, records), cpu_share=0.1, cpu_limit=0.1, measured_with="Measured.")


def test_only_successes_that_end_in_the_second_half_count():
    assert row(TWICE, [run_of()]) == {
        "load": "puts: 2x",
        "successes a second": "1",
        "% of closed loop": "25",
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


def test_each_case_is_measured_once_and_shown():
    measured = [case.name for part in PARTS.values() for case in part.cases]
    shown = [PARTS[name].cases for names in TABLES.values() for name in names] + [*CURVES.values()]
    assert sorted(measured) == sorted({case.name for cases in shown for case in cases})


def test_only_complete_tables_are_renewed(tmp_path):
    page = tmp_path / "overload.md"
    page.write_text((CHECKOUT / "docs/benchmarks/overload.md").read_text())
    cases = PARTS["bursts"].cases + PARTS["one-node"].cases
    write_page(page, {case.name: [run_of()] for case in cases})
    assert page.read_text().count("Measured. One run.") == 1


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
