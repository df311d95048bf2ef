"""The log of slow calls."""

import asyncio
import logging

import pytest

import kvstore
from kvstore.cluster.placement.slots import slot_of
from kvstore.node.ports.slow_calls import INTERVAL_S
from tests.support.node_harness import HOST, SLOT_COUNT, running
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("shows_keys", [False, True])
async def test_slow_calls_get_one_line_a_second(caplog, shows_keys):
    caplog.set_level(logging.INFO, "kvstore.node.ports.slow_calls")
    async with (
        running() as harness,
        kvstore.connect_async(f"kv://{HOST}:{harness.port}", timeout=WAIT_S) as db,
    ):
        slow_calls = harness.node.slow_calls
        for threshold_ms in (0, 3_600_000):
            slow_calls.__init__(SLOT_COUNT, threshold_ms=threshold_ms, shows_keys=shows_keys)
            await db.incr("quick")
        slow_calls.threshold_s = -1  # every call is slow
        await db.put("session", "private")
        await asyncio.gather(*(db.get("session") for _ in range(5)))
        await asyncio.sleep(2 * INTERVAL_S)
        await db.get_many(["session", "absent"])
        slot = slot_of(b"session", harness.node.topology.slot_count)
    put, get = (record.msg for record in caplog.records if "slow call" in str(record.msg))
    assert (put["operation"], put["bytes"], put["slot"], put["address"]) == ("put", 15, slot, HOST)
    assert (get["operation"], get["operations"], get["not_logged"]) == ("get", 2, 5)
    assert ("session" in caplog.text) == shows_keys
    assert "private" not in caplog.text
