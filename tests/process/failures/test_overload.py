"""A frozen peer, and more callers than the cluster can serve."""

import asyncio
import signal

import psutil
import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster, LocalNode
from kvstore.cluster.limits import PEER_UNSENT_BYTES_MAX
from kvstore.errors import OutcomeUnknown, Overloaded
from tests.support.waiting import wait_for

VALUE = bytes(512 * 1_024)
VALUES = 96
"""48 MiB: three times the limit of unsent data for a peer."""

STORE_BYTES_MAX = 160 * 1_048_576
"""The most memory that RocksDB uses for the values."""

TASKS = 3_000


def memory_bytes(node: LocalNode) -> int:
    assert node.process is not None
    resident: int = psutil.Process(node.process.pid).memory_info().rss
    return resident


def held_by(node: LocalNode, key: str) -> bytes | None:
    """Read a key from this node's own copy."""
    try:
        with node.open(f"/v1/kv/{key}?consistency=eventual", 60) as answer:
            body: bytes = answer.read()
            return body
    except OSError:
        return None


@pytest.mark.long
def test_a_frozen_peer_takes_no_memory_on_others_and_catches_up(fresh: LocalCluster) -> None:
    with kvstore.connect(fresh.url) as db:
        frozen, *others = reversed(fresh.nodes)
        keys = [f"frozen:{number}" for number in range(VALUES)]
        db.put_many(dict.fromkeys(keys, b"before"))
        before = [memory_bytes(node) for node in others]
        logged = len(logs(fresh))
        frozen.signal(signal.SIGSTOP)
        for key in keys:
            db.put(key, VALUE, timeout=60)
        grown = [memory_bytes(node) - was for node, was in zip(others, before, strict=True)]
        assert max(grown) < STORE_BYTES_MAX + 4 * PEER_UNSENT_BYTES_MAX
        frozen.signal(signal.SIGCONT)
        wait_for(lambda: all(held_by(frozen, key) == VALUE for key in keys), "it has caught up")
        noticed = ("does not take what it is sent", "link lost")  # 16 MiB, or a second and a half
        assert any(word in logs(fresh)[logged:] for word in noticed), "or this has tested nothing"


def logs(cluster: LocalCluster) -> str:
    """Return the logs of the two nodes that are not frozen."""
    return "".join(node.log_path.read_text() for node in cluster.nodes[:2])


@pytest.mark.long
def test_too_many_callers_are_served_or_refused(cluster: LocalCluster) -> None:
    """Most calls succeed because the client retries them; a refused one has written nothing."""

    async def call(db: kvstore.AsyncClient, number: int) -> str:
        try:
            await db.put(f"many:{number}", number, timeout=60)
        except Overloaded:
            return "refused"
        except OutcomeUnknown:
            return "unknown"
        return "done"

    async def calls(url: str) -> list[str]:
        async with kvstore.connect_async(url) as db:
            return await asyncio.gather(*(call(db, number) for number in range(TASKS)))

    outcomes = asyncio.run(calls(cluster.url))
    with kvstore.connect(cluster.url) as db:
        stored = {int(key.split(":")[1]) for key, _ in db.scan("many:")}
    done = {number for number, outcome in enumerate(outcomes) if outcome == "done"}
    refused = {number for number, outcome in enumerate(outcomes) if outcome == "refused"}
    assert done <= stored
    assert not refused & stored, "a refused call has written nothing"
    assert len(done) > TASKS * 0.7
