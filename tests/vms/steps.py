"""Run one step of a part under a writing client, and judge it."""

import time
from collections.abc import Callable
from enum import Enum, auto

import click

from tests.vms.terminal import WAIT_S, LabTerminal
from tests.vms.writes import Writer, connect, lost

Step = Callable[[LabTerminal], None]


class Writes(Enum):
    """What the client can expect during a step. No step may lose an acknowledged write."""

    NONE = auto()
    """The step leaves no cluster to write to."""
    AFTERWARDS = auto()
    """The client starts when the step has ended, as after an installation or a restore."""
    SUCCEED = auto()
    MAY_FAIL = auto()
    """All nodes are down for a while."""


def run(terminal: LabTerminal, step: Step, writes: Writes) -> bool:
    """Run a step, print its line of the report, and return whether it has passed."""
    begin = time.monotonic()

    def report(text: str) -> None:
        name = f"{terminal.lab.folder.name} {step.__name__}"
        click.echo(f"{name:32}{time.monotonic() - begin:5.0f} s  {text}")

    if writes in (Writes.NONE, Writes.AFTERWARDS):
        step(terminal)
    if writes is Writes.NONE:
        report("done")
        return True
    with Writer(terminal.lab.ledger) as writer:
        writer.wait_for_writes()
        if writes is not Writes.AFTERWARDS:
            step(terminal)
            writer.wait_for_writes()
    with connect(WAIT_S) as db:
        missing = lost(db, terminal.lab.ledger)
    counts = f"{writer.acknowledged} writes, {len(missing)} lost, {len(writer.errors)} failed"
    report(f"{counts}, longest {writer.longest_s:.1f} s")
    faults = [f"lost {key}" for key in missing]
    if writes is not Writes.MAY_FAIL:
        faults += writer.errors
    for fault in faults[:10]:
        click.echo(f"    FAILED: {fault}")
    return not faults
