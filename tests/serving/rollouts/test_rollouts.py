"""Replicas keep their invariants in random rollouts, and planted bugs break them."""

import asyncio
import logging

import pytest

from kvstore.models.aio.trials import AsyncTrials
from kvstore.serving.replica.states import TRANSITIONS, State
from tests.serving.rollouts import planted
from tests.serving.rollouts.scenario import Scenario, Violation, run_seed
from tests.serving.rollouts.world import MODEL, Client, Engine, LeapingLoop, Machine, World

GOOD_COPY_SERVES = "good copy"

PLANTS = {
    planted.no_fallback_from_a_revision_that_has_run: GOOD_COPY_SERVES,
    planted.rollout_goes_on_after_a_failure: "stops at its first failure",
    planted.keep_removes_what_is_served: "stays in the store",
    planted.delete_removes_what_is_served: "stays in the store",
    planted.fallback_needs_the_store: GOOD_COPY_SERVES,
    planted.last_good_copy_is_not_held: "clean spares",
    planted.last_good_copy_is_forgotten_in_a_restart: GOOD_COPY_SERVES,
    planted.crash_during_a_download_restores_nothing: GOOD_COPY_SERVES,
    planted.engine_stops_without_the_lock: "out of turn|the other replicas serve",
}


@pytest.fixture(autouse=True)
def _no_logs():
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


def run_seeds(seeds, folder):
    for seed in seeds:
        try:
            run_seed(seed, folder)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


@pytest.mark.parametrize(
    "seeds",
    [
        range(1),
        pytest.param(range(1, 50), marks=pytest.mark.long),
        *(
            pytest.param(range(first, first + 50), marks=[pytest.mark.long, pytest.mark.longest])
            for first in range(50, 400, 50)
        ),
    ],
    ids=str,
)
def test_a_replica_with_a_good_copy_serves_after_any_failure(seeds, tmp_path):
    run_seeds(seeds, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("plant", PLANTS)
def test_a_planted_bug_is_found(plant, monkeypatch, tmp_path):
    plant(monkeypatch)
    with pytest.raises(Violation, match=PLANTS[plant]):
        run_seeds(range(200), tmp_path)


@pytest.mark.long
def test_a_seed_gives_the_same_run_again(tmp_path):
    assert run_seed(1, tmp_path / "first") == run_seed(1, tmp_path / "second")


def test_a_revision_that_starts_during_an_outage_is_recorded_afterwards(tmp_path, monkeypatch):
    async def run():
        world = World(1, tmp_path, monkeypatch)
        scenario, machine = Scenario(world), Machine(world, "gpu0", room=1)
        scenario.machines = [machine]
        monkeypatch.setattr(Engine, "watch", lambda *_: setattr(world, "is_store_up", False))
        await scenario.roll_out_a_good_revision()
        await asyncio.sleep(60)
        world.is_store_up = True
        await asyncio.sleep(60)
        trials = AsyncTrials(Client(world), MODEL)
        assert await trials.was_served(machine.serves, alias="")
        assert await trials.last_probe("", deleted_up_to=0) == Engine.probe
        await machine.end()

    with asyncio.Runner(loop_factory=LeapingLoop) as runner:
        runner.run(run())


def test_every_state_can_be_reached():
    targets = {target for row in TRANSITIONS.values() for target in row.values()}
    assert TRANSITIONS.keys() == set(State) == {State.BOOTING, *targets}
