"""What most tests of the gateway begin with."""

import time
from types import SimpleNamespace

import pytest

from kvstore.redis import scripting
from kvstore.redis.lua import process
from tests.support.redis_harness import running_gateways
from tests.support.waiting import WAIT_S


@pytest.fixture(autouse=True)
def _generous_script_timeout(monkeypatch):
    """The process of a script measures its timeout on the real clock."""
    monkeypatch.setattr(scripting, "RUN_S_MAX", WAIT_S)


@pytest.fixture
def real_hold(monkeypatch):
    """Measure `BLOCKING_S_MAX` on the real clock, so that a long script leaves its group.

    Virtual time stands still while the gateway waits for a script, so every script counts as short.
    """
    monkeypatch.setattr(process, "time", SimpleNamespace(monotonic=time.perf_counter))


@pytest.fixture
async def gateways(tmp_path):
    async with running_gateways(tmp_path) as running:
        yield running


@pytest.fixture
async def db(gateways):
    return await gateways.client(await gateways.open())
