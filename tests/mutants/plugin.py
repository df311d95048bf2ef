"""The pytest plugin of `runner.py`. It runs the tests of a plan in order, each with a time limit.

The timers have no signal handler. They end the process, so no test can catch a timeout.
"""

import json
import resource
import signal
import sys
import time
from pathlib import Path

import coverage
import pytest

PLAN = Path("plan.json")
"""The tests to run, each with its limit in CPU seconds. Without this file, all tests run."""
CURRENT = Path("current.txt")
"""The test that has started last. Empty while pytest imports the tests."""
COSTS = Path("costs.json")
"""The CPU seconds that each test has used."""

CPU_S_MAX = 120
"""Limit for the imports, and for each test of a run without a plan."""
ELAPSED_S_MAX = 300
"""Ends a test that is blocked. That is never a kill, because the machine may just be busy."""
MEMORY_BYTES_MAX = 3 * 2**30

_plan = {}
_costs = {}


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests():
    signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX)
    if sys.platform == "linux":
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    if PLAN.exists():
        _plan.update(json.loads(PLAN.read_text()))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    if _plan:
        by_name = {item.nodeid: item for item in items}
        items[:] = [by_name[name] for name in _plan]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    CURRENT.write_text(item.nodeid)
    if measurement := coverage.Coverage.current():
        measurement.switch_context(item.nodeid)
    signal.setitimer(signal.ITIMER_PROF, _plan.get(item.nodeid, CPU_S_MAX))
    signal.alarm(ELAPSED_S_MAX)
    started_s = time.thread_time()
    result = yield
    _costs[item.nodeid] = time.thread_time() - started_s
    return result


def pytest_sessionfinish():
    COSTS.write_text(json.dumps(_costs))
