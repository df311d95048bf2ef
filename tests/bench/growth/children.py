"""Measure in child processes: ``python -m MODULE PLAN`` prints its samples. Both are JSON."""

import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack

import msgspec

from tests.bench.common.loops import PhaseFailed
from tests.bench.growth.workloads import Plan, Sample


def run_children(module: str, plans: Sequence[Plan], **variables: str) -> list[Sample]:
    """Run a child for each plan, all at once, and return their samples.

    If this process is interrupted, each child gets one SIGTERM, and no signal from the terminal.
    """
    samples = []
    with ExitStack() as stack:
        children = []
        for plan in plans:
            child = subprocess.Popen(
                [sys.executable, "-m", module, msgspec.json.encode(plan).decode()],
                env=os.environ | variables,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )
            stack.enter_context(child)
            stack.callback(child.terminate)
            children.append(child)
        for child in children:
            output, _ = child.communicate()
            if child.returncode:
                raise PhaseFailed(f"{module} ended with status {child.returncode}")
            samples += msgspec.json.decode(output, type=list[Sample])
    return samples


def serve_as_child(measure: Callable[[Plan], list[Sample]]) -> None:
    """Carry out the plan of the command line."""
    samples = measure(msgspec.json.decode(sys.argv[1], type=Plan))
    sys.stdout.buffer.write(msgspec.json.encode(samples))
