"""The asyncio registry of models, and the blocking one beside it, against real nodes."""

import asyncio
import json
import struct
from random import Random

import pytest

import kvstore
from kvstore.models import AsyncRegistry, Registry
from tests.support.waiting import WAIT_S

LARGE = Random(1).randbytes(2_500_000)
HEADER = json.dumps({"bias": {"dtype": "U8", "shape": [2], "data_offsets": [1, 3]}}).encode()


@pytest.mark.long
async def test_from_publish_to_a_switch(cluster, db, tmp_path):
    tensors = struct.pack("<Q", len(HEADER)) + HEADER + b"012"
    async with kvstore.connect_async(cluster.url, timeout=WAIT_S) as client:
        models = AsyncRegistry(client, cache=tmp_path)
        await models.publish("aio", {"weights": LARGE, "model.safetensors": tensors}, keep=1)
        await models.promote("aio", 1)
        revisions = models.watch("aio")
        assert (await anext(revisions)).number == 1
        folder = await models.download("aio")
        assert (folder / "weights").read_bytes() == LARGE
        assert (await models.tensor("aio", "model.safetensors", "bias")).data == b"12"

        (folder / "weights").write_bytes(LARGE[:2_000_000])
        downloads = [AsyncRegistry(client, cache=tmp_path).download("aio") for _ in range(3)]
        assert await asyncio.gather(*downloads) == [folder] * 3
        assert (folder / "weights").read_bytes() == LARGE

        interrupted = asyncio.ensure_future(models.download("aio", to=tmp_path / "to"))
        await asyncio.sleep(0.01)
        interrupted.cancel()
        await asyncio.wait([interrupted])
        assert await models.download("aio", to=tmp_path / "to") == tmp_path / "to"
        assert (tmp_path / "to" / "weights").read_bytes() == LARGE
        assert await models.clean(limit=0) == [folder]

        switch = asyncio.ensure_future(anext(revisions))
        blocking = Registry(db, cache=tmp_path)
        await asyncio.to_thread(blocking.publish, "aio", {"weights": b"2"})
        await asyncio.to_thread(blocking.promote, "aio", 2)
        assert await switch == await models.current("aio")
        assert (await models.rollback("aio")).number == 1
        assert "aio" in await models.names()
        await client.close()
        assert [revision async for revision in revisions] == []
