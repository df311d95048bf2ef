"""`make check PARTS=fuzz`: runs the parsers on valid inputs that were damaged.

Each target and block of inputs has its own random generator, so a crash can be repeated with
``TARGET --seed SEED --block BLOCK``. Besides crashes, the fuzzer finds inputs that take seconds of
CPU time, and inputs that make the process use much more memory. A block also fails if the parser
accepts almost none of its inputs, because the code behind the first check is then not tested.
"""

import logging
import resource
import shutil
import signal
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from random import Random
from types import FrameType
from typing import Final

import click

from tests.fuzz.mutation import Mutator
from tests.fuzz.scratch import SCRATCH
from tests.fuzz.targets import TARGETS

BLOCK: Final = 1_000
HANG_S: Final = 2.0
"""The limit of CPU time for one input of up to 64 KiB; most take some microseconds."""

GROWTH_BYTES_MAX: Final = 192 << 20
"""The limit for a target's additional memory. A frame of 16 MiB may become lists of objects, but a
decompression bomb takes gigabytes."""

ACCEPTED_SHARE_MIN: Final = 0.005

SHOWN: Final = 3


class Hang(BaseException):
    """An input took too long; the code under test does not catch a BaseException."""


@dataclass
class Found:
    """The results of a target."""

    target: str
    inputs: int = 0
    accepted: int = 0
    seconds: float = 0.0
    slowest_ms: float = 0.0
    growth_bytes: int = 0
    faults: list[str] = field(default_factory=list)


def run_target(target: str, inputs: int, seed: int, first_block: int = 0) -> Found:
    """Run all inputs of one target."""
    found, run = Found(target), TARGETS[target]
    for name in ("kvstore", "aiohttp"):  # they would log each refusal
        logging.getLogger(name).setLevel(logging.CRITICAL)
    run_block(found, target, min(BLOCK, inputs), seed, -1)  # allocates what all inputs share
    found.accepted = 0
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    began = time.process_time()
    for block in range(first_block, first_block + -(-inputs // BLOCK)):
        left = min(BLOCK, inputs - (block - first_block) * BLOCK)
        run_block(found, target, left, seed, block)
        found.inputs += left
        growth = 1_024 * (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)
        if growth > GROWTH_BYTES_MAX >= found.growth_bytes:
            found.faults.append(f"block {block}: memory rose by {growth:,} bytes")
        found.growth_bytes = growth
        if len(found.faults) >= SHOWN:
            break
    found.seconds = time.process_time() - began
    assert run is TARGETS[target]
    return found


def run_block(found: Found, target: str, inputs: int, seed: int, block: int) -> None:
    """Run one block of inputs."""
    mutator, run = Mutator(Random(f"{target} {seed} {block}")), TARGETS[target]
    signal.signal(signal.SIGPROF, _hang)
    accepted = 0
    for number in range(inputs):
        begin = time.process_time()
        signal.setitimer(signal.ITIMER_PROF, HANG_S)
        try:
            accepted += bool(run(mutator))
        except Exception, Hang:
            found.faults.append(f"block {block}, input {number}:\n{traceback.format_exc()}")
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
        found.slowest_ms = max(found.slowest_ms, 1_000 * (time.process_time() - begin))
        if len(found.faults) >= SHOWN:
            return
    found.accepted += accepted
    if accepted < int(ACCEPTED_SHARE_MIN * inputs):
        found.faults.append(f"block {block}: only {accepted} of {inputs:,} inputs were accepted")


def _hang(number: int, frame: FrameType | None) -> None:
    raise Hang(f"{HANG_S:g} s of CPU time on one input")


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("targets", nargs=-1)
@click.option("--inputs", default=100_000, show_default=True, help="Inputs for each target.")
@click.option("--seed", default=1, show_default=True)
@click.option("--block", default=0, help="The first block of inputs, to repeat a crash.")
@click.option("--jobs", default=2, show_default=True, help="Number of processes.")
def main(targets: tuple[str, ...], inputs: int, seed: int, block: int, jobs: int) -> None:
    """Run TARGETS (default: all) on damaged inputs."""
    for target in targets:
        if target not in TARGETS:
            raise click.BadParameter(f"{target!r} is none of {', '.join(TARGETS)}")
    bad = 0
    click.echo(
        f"{'target':<16}{'inputs':>12}{'accepted':>12}"
        f"{'us each':>10}{'slowest ms':>12}{'memory MiB':>12}"
    )
    with ProcessPoolExecutor(jobs, max_tasks_per_child=1) as pool:
        running = [
            pool.submit(run_target, target, inputs, seed, block) for target in targets or TARGETS
        ]
        for done in running:
            found = done.result()
            each = 1e6 * found.seconds / max(found.inputs, 1)
            memory = found.growth_bytes / (1 << 20)
            click.echo(
                f"{found.target:<16}{found.inputs:>12,}{found.accepted:>12,}"
                f"{each:>10.1f}{found.slowest_ms:>12.1f}{memory:>12.1f}"
            )
            for fault in found.faults:
                bad += 1
                click.echo(f"  {found.target}, seed {seed}, {fault}", err=True)
    shutil.rmtree(SCRATCH, ignore_errors=True)
    sys.exit(bool(bad))


if __name__ == "__main__":
    main()
