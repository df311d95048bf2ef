"""All disks fill up at once while clients write: only operations that need space stop."""

import pytest

from kvstore.client.aio import AsyncClient
from kvstore.errors import KVError, Overloaded
from kvstore.recipes import NotAcquired
from kvstore.recipes.aio.queue import AsyncQueue
from tests.simulation.runtime.disk import RESERVE_BYTES
from tests.simulation.scenarios.failures.test_long_outage import SLOTS, OutageHarness

WRITERS = 20


async def fill(db: AsyncClient, writer: int, written: dict[str, int]) -> KVError:
    """Write new keys until one is refused."""
    number = 0
    while True:
        key = f"{writer}-{number}"
        try:
            await db.put(key, number)
        except KVError as error:
            return error
        written[key] = number
        number += 1


def is_put_on_its_way(harness: OutageHarness) -> bool:
    """Whether a primary has sent a put that no other member has received yet."""
    tables = [machine.node.table for machine in harness.machines if machine.node is not None]
    for number in range(SLOTS):
        held = (table.slots[number] for table in tables)
        *_, second, first = sorted(slot.sequence for slot in held if slot is not None)
        if first > second:
            return True
    return False


@pytest.mark.long
def test_reads_and_deletes_go_on_when_all_disks_fill_up_under_load() -> None:
    harness = OutageHarness(3)
    db, written = harness.caller.client, {f"early-{n}": n for n in range(WRITERS)}
    harness.call(db.put_many(written))
    writers = [harness.caller.process.spawn(fill(db, n, written)) for n in range(WRITERS)]
    harness.universe.run(harness.universe.now + 0.05)
    assert harness.universe.run(harness.universe.now + 1, lambda: is_put_on_its_way(harness))
    for machine in harness.machines:
        assert machine.node is not None
        machine.disk.free_bytes = RESERVE_BYTES - 1
        machine.node.table.set_full(full=True, spare_bytes=1)  # all check at the same moment
    harness.until(lambda: all(writer.done() for writer in writers), 15)
    assert {type(writer.result()) for writer in writers} == {Overloaded}, "and none is left open"
    assert len(written) > 2 * WRITERS
    assert harness.call(db.get_many(list(written))) == written
    for key in list(written)[-WRITERS:]:
        assert harness.call(db.delete(key))


@pytest.mark.long
def test_workers_drain_a_queue_on_full_disks():
    harness = OutageHarness(3)
    queue = AsyncQueue(harness.caller.client, "backlog", attempts=2, pause=0.1)
    for number in range(5):
        harness.call(queue.put(number))
    for machine in harness.machines:
        machine.disk.free_bytes = RESERVE_BYTES - 1
    harness.until(lambda: all(len(each.node.table.disks.full) == 4 for each in harness.machines), 5)
    done = []

    async def work():
        await (await queue.take()).give_back()
        while True:
            job = await queue.take(timeout=3)
            if job.value == 1:
                await job.fail("\N{COLLISION SYMBOL}" * 2_000)
            else:
                await job.done()
                done.append(job.value)

    async def dead_letters():
        return [job.value async for job in queue.failed()]

    with pytest.raises(Overloaded):
        harness.call(queue.put(5))
    with pytest.raises(NotAcquired):
        harness.call(work())
    assert done == [0, 2, 3, 4]
    assert harness.call(dead_letters()) == [1]
    assert harness.call(queue.waiting()) == 0
