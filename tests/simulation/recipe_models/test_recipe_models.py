"""Queues, locks and semaphores agree with their models, and the models notice planted bugs."""

import inspect
import textwrap

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from kvstore.recipes import AsyncFailedJob, AsyncJob
from kvstore.recipes.aio import lease
from kvstore.recipes.aio.line import AsyncLine
from tests.simulation.recipe_models.locks import LockMachine, SemaphoreMachine
from tests.simulation.recipe_models.queues import QueueMachine

pytestmark = pytest.mark.long

STEPS = 25


@pytest.mark.hypothesis
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("machine", [QueueMachine, LockMachine, SemaphoreMachine])
def test_a_recipe_agrees_with_its_model(machine):
    runs = settings(max_examples=settings().max_examples // 3, stateful_step_count=STEPS)
    run_state_machine_as_test(machine, settings=runs)


PLANTS = {
    "the block deletes an ended job": (
        QueueMachine,
        (AsyncJob, "__aexit__", "Event.BLOCK_ENDS", "Event.DONE"),
        "a job is lost",
    ),
    "a retry has no condition": (
        QueueMachine,
        (AsyncFailedJob, "retry", "not self._has_deleted", "False"),
        "a job exists twice",
    ),
    "a retry after a delete does nothing": (
        QueueMachine,
        (AsyncFailedJob, "retry", "not self._has_deleted", "True"),
        "a job is lost",
    ),
    "an error in the last fail keeps the hold": (
        QueueMachine,
        (AsyncJob, "_fail", "finally:", "else:"),
        "an ended job stays held",
    ),
    "an owner trusts its clock": (
        LockMachine,
        (lease, "acquire_with_fence", "max(fence, entry.value + 1)", "fence"),
        "a fence has not risen",
    ),
    "a cancelled waiter keeps its place": (
        LockMachine,
        (AsyncLine, "_enter", "if place:", "if False:"),
        "a place was left",
    ),
    "a cancelled waiter leaves before its place is written": (
        LockMachine,
        (AsyncLine, "_enter", "limit_s=LEAVE_TIMEOUT_S", "limit_s=0"),
        "a place was left",
    ),
}
"""For each bug: the machine, the arguments of `plant`, and the failure that the machine reports."""


def plant(monkeypatch, owner, name, *old_and_new):
    """Replace pairs of texts in the source of a function."""
    function = getattr(owner, name)
    source = textwrap.dedent(inspect.getsource(function))
    for old, new in zip(old_and_new[::2], old_and_new[1::2], strict=True):
        assert source.count(old) == 1
        source = source.replace(old, new)
    defined = {}
    exec(source, function.__globals__, defined)
    monkeypatch.setattr(owner, name, defined[name])


@pytest.mark.longest
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("bug", PLANTS)
def test_a_planted_bug_is_found(bug, monkeypatch):
    machine, change, failure = PLANTS[bug]
    plant(monkeypatch, *change)
    search = settings(
        max_examples=2_000,
        stateful_step_count=STEPS,
        phases=[Phase.generate],
        report_multiple_bugs=False,
    )
    with pytest.raises(AssertionError, match=failure):
        run_state_machine_as_test(machine, settings=search)
