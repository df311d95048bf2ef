"""Nodes die during the transfer of a large value, which goes on with the others."""

import asyncio
import os
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster, LocalNode
from kvstore.storage.content_files import FOLDER
from tests.support.cluster_processes import kill, kill_and_start_all
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

MIB = 1_048_576
DATA = os.urandom(24 * MIB + 1)


def test_a_transfer_goes_on_when_a_node_is_killed(fresh: LocalCluster) -> None:
    first, _, last = fresh.nodes
    with kvstore.connect(fresh.url, timeout=60) as db:
        with db.open("model", "wb") as file:
            file.write(DATA[: 12 * MIB])
            kill(last)
            file.write(DATA[12 * MIB :])
        assert db.get("model") == DATA
        fresh.start_node(last)
        fresh.wait_ready(WAIT_S)
        with db.open("model") as file:
            begin = file.read(12 * MIB)
            kill(last)
            assert begin + file.read() == DATA
        assert asyncio.run(read_async(fresh.url)) == DATA
        with urllib.request.urlopen(f"http://127.0.0.1:{first.http_port}/v1/kv/model") as answer:
            assert answer.read() == DATA


def files_of(node: LocalNode) -> int:
    return len(list((node.directory / "db" / FOLDER).glob("*")))


@pytest.mark.timeout(400)
def test_nothing_is_lost_or_left_over_when_all_nodes_are_killed(fresh: LocalCluster) -> None:
    with kvstore.connect(fresh.url, timeout=60) as db, ThreadPoolExecutor(1) as pool:
        db.put("before", DATA)
        count = files_of(fresh.nodes[0])
        upload = pool.submit(db.put, "model", DATA)
        wait_for(lambda: files_of(fresh.nodes[0]) > count + 4, "the upload is under way")
        kill_and_start_all(fresh)
        with suppress(kvstore.KVError):  # it may fail, but not succeed without its content
            upload.result()
            assert db.get("model") == DATA
        assert db.get("before") == DATA
        db.delete_many(["before", "model"])
        wait_for(lambda: not any(map(files_of, fresh.nodes)), "all space is free", 300)


async def read_async(url: str) -> bytes:
    async with kvstore.connect_async(url, timeout=60) as db, await db.open("model") as file:
        return await file.read()
