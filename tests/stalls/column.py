"""Runs one column: starts its servers and all its cells, causes the fault, and repairs it.

`run_column` starts this module as the first process of a PID namespace. So when it ends, for
whatever reason, the kernel ends all processes that it has started.
"""

import gc
import importlib
import logging
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.stalls import cells, disk, faults
from tests.stalls.cells import IDLE_S, QUIET_S, Cell, Observer, in_threads, seconds_since_fault
from tests.stalls.network import Machine, private_network
from tests.stalls.planted import PLANTS
from tests.stalls.processes import start
from tests.stalls.rows.all import select_rows
from tests.stalls.site import NEEDS, Site, redis_gateways, redis_log
from tests.stalls.verdicts import has_gone_on, judge, pauses
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S
from tests.support.warm_python import PRELOADED

FAULT_S_MIN = 20.0
"""The fault lasts this long, and then until each cell has made progress or has paused too long."""

RECOVERY_S_MAX = 60.0
"""TCP doubles its wait for a retransmission, so it can outwait a fault by the fault's duration."""

MODULES_OF_COMMANDS = (
    *PRELOADED,
    *(f"kvstore.cli.{name}" for name in ("backups.backup", "backups.restore")),
    *(f"kvstore.cli.files.{name}" for name in ("load", "dump")),
    "structlog",
)


def run_column(fault, rows, logs, plant=""):
    """Run a column in a new process. Return the verdicts by row: that of busy, then that of idle.

    Args:
        fault: A key of `faults.FAULTS`.
        rows: A regular expression that selects rows.
        logs: The folder for the output of all processes. It is replaced.
        plant: A key of `planted.PLANTS`, to run the column with that bug.
    """
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with tempfile.TemporaryDirectory() as folder:
        program = [sys.executable, "-m", __name__, fault, rows, plant, str(logs), folder]
        subprocess.run([*unshare, *program], cwd=ROOT, check=True)
        return pickle.loads(Path(folder, "verdicts").read_bytes())


def start_cells(site, rows):
    """Start the cells of these rows with all that they need, and return an observer for each."""
    site.start_clusters({row.cluster for row in rows})
    for need in NEEDS:
        if any(need in row.needs for row in rows):
            need(site)
    observers = {}
    for row in rows:
        for is_idle in [False] * row.can_be_busy + [True] * row.can_be_idle:
            cell = Cell(row, site, is_idle=is_idle)
            start(row.machine, cell.log, cell.run)
            gateways = [redis_log(site, Machine.USER)] if redis_gateways in row.needs else []
            observers[cell] = Observer([cell.log, *gateways])
    fed = [cell for cell in observers if cell.row.feed]
    start(Machine.HEALTHY, site.logs / "feeds.log", in_threads, Cell.run_feed, fed)
    return observers


def observe(observers, condition, timeout_s=WAIT_S):
    """Read the cells' output until `condition(cell, events)` has held for each, or time is up."""
    deadline = time.monotonic() + timeout_s
    waiting = list(observers)
    while waiting and time.monotonic() < deadline:
        time.sleep(cells.POLL_S)
        for observer in observers.values():
            observer.read()
        waiting = [cell for cell in waiting if not condition(cell, observers[cell].events)]


def busy_from(cell):
    return cells.fault_at.value + IDLE_S * cell.is_idle


def is_decided(fault, cell, events):
    """Whether the cell's verdict needs no more time with the fault."""
    if has_gone_on(events, cells.fault_at.value + FAULT_S_MIN):
        return True
    start, end = pauses(events, busy_from(cell), time.monotonic())[-1]
    return end - start > fault.pause_s_max(cell.row)


def run_cells(site, fault, rows):
    observers = start_cells(site, rows)
    observe(observers, lambda _, events: has_gone_on(events, since=0))
    fault_at = cells.fault_at.value = time.monotonic() + QUIET_S + 1
    observe(observers, lambda *_: seconds_since_fault() >= 0)
    fault.cause(site)
    observe(observers, lambda *_: seconds_since_fault() >= FAULT_S_MIN)
    observe(observers, partial(is_decided, fault))
    repaired_at = time.monotonic()
    assert fault.had_effect(site), "the fault had no effect"
    faults.repair(site)
    observe(observers, lambda _, events: has_gone_on(events, repaired_at), RECOVERY_S_MAX)
    write_timeline(site.logs / "timeline.txt", observers, repaired_at)
    verdicts = {row.name: [] for row in rows}
    for cell, observer in observers.items():
        verdicts[cell.row.name].append(
            judge(
                observer.events,
                fault_at=fault_at,
                busy_from=busy_from(cell),
                repaired_at=repaired_at,
                pause_s_max=fault.pause_s_max(cell.row),
            )
        )
    return verdicts


def write_timeline(file, observers, repaired_at):
    """Write the events of all cells, each with its seconds since the fault."""
    lines = [(repaired_at, "the fault is repaired")]
    for cell, observer in observers.items():
        lines += [(at, f"{cell.name}: {kind.value} {text}") for at, kind, text in observer.events]
    lines.sort()
    file.write_text("".join(f"{at - cells.fault_at.value:6.1f} {text}\n" for at, text in lines))


def main(fault, rows, plant, logs, folder):
    assert os.getpid() == 1, "use `run_column`"
    for name in [name for name in os.environ if name.startswith("KVSTORE_")]:
        del os.environ[name]
    os.environ |= {"KVSTORE_CONFIG": os.devnull, "no_proxy": "*"}
    for name in MODULES_OF_COMMANDS:
        importlib.import_module(name)
    # Python prints warnings by default, but without the level, which `Observer` looks for.
    logging.lastResort.setFormatter(logging.Formatter("%(levelname)s: %(message)s"))
    disk.install(pytest.MonkeyPatch())
    if plant:
        PLANTS[plant].apply(pytest.MonkeyPatch())
    gc.freeze()  # collections in the forks would copy every page
    with private_network() as network, ExitStack() as exits:
        site = Site(network, Path(folder), Path(logs), exits, faults.FAULTS[fault].durability)
        verdicts = run_cells(site, faults.FAULTS[fault], select_rows(rows))
    Path(folder, "verdicts").write_bytes(pickle.dumps(verdicts))


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except BaseException:
        sys.excepthook(*sys.exc_info())
        os._exit(1)
    os._exit(0)  # `multiprocessing` would wait for the processes, which run for ever
