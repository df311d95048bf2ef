"""Run a case once on new servers, and check that the run is valid."""

import os
import select
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Final

import msgspec

from tests.bench.common.figures import cpu_s
from tests.bench.common.loops import PhaseFailed
from tests.bench.common.machine import measured_with
from tests.bench.compare.processes import new_folder
from tests.bench.faults.slow_disk import slow_disk
from tests.bench.overload import servers
from tests.bench.overload.cases import SYNC_S, Case, Run
from tests.bench.overload.cpu_limit import CpuLimit
from tests.bench.overload.generator import GENERATORS, Record, figures_of
from tests.support.paths import ROOT

GENERATOR_TIMEOUT_S: Final = 90
CPU_TOLERANCE: Final = 1.25


def run_case(case: Case, source: Path, parent: Path) -> Run:
    """Run a case whose rate is in calls a second, with the release in the folder `source`.

    Raises:
        PhaseFailed: The run is not valid.
    """
    with ExitStack() as stack:
        folder = stack.enter_context(new_folder(parent))
        is_etcd = case.calls == "etcd puts"
        address, http_url, pids = stack.enter_context(
            servers.etcd(folder) if is_etcd else servers.ringkv(case, source, folder)
        )
        programs: list[tuple[str, ...]] = []
        if not case.uses_light_client:
            target = http_url if case.calls == "HTTP puts" else address
            programs += [("generator", target)] * GENERATORS
        if case.mixture:
            programs += [("light_callers", address, http_url)]
        generators = [_start_generator(stack, case, source, *program) for program in programs]
        for _, output in generators:
            _wait_for_line(output)
        limits = []
        if case.cpu_share:
            limits = [CpuLimit(pid, case.cpu_share, n / len(pids)) for n, pid in enumerate(pids)]
        else:
            stack.enter_context(slow_disk(pids, SYNC_S))
        begun = time.monotonic()
        before_s = {pid: cpu_s(pid) for pid in pids}
        for commands, _ in generators:
            os.write(commands.fileno(), b"start\n")
        for _, output in generators:
            _wait_for_line(output, limits)
        cpu_share = max(cpu_s(pid) - before_s[pid] for pid in pids) / (time.monotonic() - begun)
        records = [msgspec.json.decode(output.readline(), type=Record) for _, output in generators]
    light = {name: figures for record in records for name, figures in record.light.items()}
    run = Run(figures_of(case, records), cpu_share, case.cpu_share, measured_with(), light)
    check(case, run, reached_limit=all(limit.was_reached for limit in limits))
    return run


def check(case: Case, run: Run, *, reached_limit: bool) -> None:
    """Raise `PhaseFailed` if nothing was done, or if the CPU limit had no effect."""
    figures = run.figures
    has_load_failed = (
        figures.failed == figures.calls and figures.later_failed == figures.later_calls
    )
    if has_load_failed and all(each.failed_percent == 100 for each in run.light.values()):
        raise PhaseFailed("no call succeeded")
    if not reached_limit:
        raise PhaseFailed("a node never reached its CPU limit")
    if case.cpu_share and run.cpu_share > CPU_TOLERANCE * case.cpu_share:
        raise PhaseFailed(f"a node used {run.cpu_share:.1%} of a core, not {case.cpu_share:.0%}")


def _start_generator(
    stack: ExitStack, case: Case, source: Path, module: str, *addresses: str
) -> tuple[IO[bytes], IO[bytes]]:
    """Start a generator that ends with the stack, and return its input and output."""
    encoded = msgspec.json.encode(case).decode()
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", f"tests.bench.overload.{module}", encoded, *addresses],
        env=os.environ | {"PYTHONPATH": f"{source}:{ROOT}"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    stack.enter_context(process)
    stack.callback(process.kill)
    assert process.stdin is not None
    assert process.stdout is not None
    return process.stdin, process.stdout


def _wait_for_line(output: IO[bytes], limits: Sequence[CpuLimit] = ()) -> None:
    """Wait for the generator's next line, and enforce the limits meanwhile."""
    deadline = time.monotonic() + GENERATOR_TIMEOUT_S
    while (left_s := deadline - time.monotonic()) > 0:
        wait_s = min((limit.enforce() for limit in limits), default=left_s)
        if select.select([output], [], [], wait_s)[0]:
            if output.readline():
                return
            raise PhaseFailed("the generator ended without figures")
    raise PhaseFailed(f"the generator printed nothing for {GENERATOR_TIMEOUT_S} s")
