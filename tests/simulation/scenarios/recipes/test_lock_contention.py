"""Many callers wait for one lock, in virtual time."""

import asyncio

import pytest

from kvstore import recipes
from kvstore.client import AsyncClient
from kvstore.common.recipe_keys import line_of
from kvstore.errors import Overloaded
from kvstore.node import watching
from kvstore.recipes.aio import line
from kvstore.recipes.clock import boot_time
from tests.simulation.runtime.calm_cluster import CalmCluster


async def queue_up(db: AsyncClient, waiters: int, hold_s: float) -> list[object]:
    """Let all ask while the lock is held; return for each its turn, or its error and its wait."""
    now = asyncio.get_running_loop().time
    turns = iter(range(waiters))

    async def wait(number: int) -> object:
        await asyncio.sleep(0.02 * number)
        begun = now()
        try:
            async with recipes.lock(db, "hot", ttl=3_600):
                await asyncio.sleep(hold_s)
                return next(turns)
        except Overloaded as error:
            return str(error), now() - begun

    async with recipes.lock(db, "hot", ttl=3_600):
        tasks = [asyncio.create_task(wait(number)) for number in range(waiters)]
        await asyncio.sleep(0.02 * waiters + 0.5)
    return await asyncio.gather(*tasks)


def test_waiters_see_the_virtual_clock() -> None:
    """With the real clock, a pause of the test would end their grace periods."""
    process = CalmCluster(1, nodes=1).caller.process
    assert process.run_within(boot_time) == process.time()


@pytest.mark.long
def test_a_waiter_lists_few_places_however_long_the_line_is(monkeypatch) -> None:
    monkeypatch.setattr(line, "SLEEP_S_MAX", 2.0)
    listed, places = [], line.AsyncLine._places

    async def counted(*arguments):
        listed.append(len(found := await places(*arguments)))
        return found

    monkeypatch.setattr(line.AsyncLine, "_places", counted)
    cluster = CalmCluster(8)
    assert cluster.call(queue_up(cluster.caller.client, 70, 0.1)) == list(range(70))
    assert max(listed) == line.LISTED_MAX
    assert len(listed) < 15 * 70


def test_past_the_limit_of_watches_a_waiter_is_refused_at_once(monkeypatch) -> None:
    monkeypatch.setattr(watching, "WATCHES_MAX", 6)
    cluster = CalmCluster(8)
    results = cluster.call(queue_up(cluster.caller.client, 20, 0.0))
    refused = [result for result in results if isinstance(result, tuple)]
    assert refused
    assert not set(refused) & set(results[:6]), "the first ones are served"
    for error, seconds in refused:
        assert "limit of 6 watches" in error
        assert seconds < 0.1


@pytest.mark.parametrize("dead", [2, 50])
def test_the_places_of_dead_waiters_go_in_one_step(dead: int) -> None:
    cluster = CalmCluster(8)
    db, prefix = cluster.caller.client, line_of("lock:hot") + "place:"
    for number in range(dead):
        cluster.call(db.put(f"{prefix}{number:020}", "dead"))
    cluster.call(recipes.lock(db, "hot", ttl=3_600).acquire())
    assert cluster.call(db.scan_page(prefix)).keys == []
