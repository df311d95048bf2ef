"""What most tests of the gateway begin with."""

from __future__ import annotations

import pytest

from tests.support.redis_harness import running_gateways


@pytest.fixture
async def gateways(tmp_path):
    async with running_gateways(tmp_path) as running:
        yield running


@pytest.fixture
async def db(gateways):
    return await gateways.client(await gateways.open())
