"""A token never leaves the machine in clear text, whatever addresses the cluster names."""

import asyncio
import socket
from typing import Any

import pytest

import kvstore
from kvstore.cli.admin import ask_http
from tests.support import node_harness
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.virtual_time

NAMED = "127.1"
"""This is our own machine, but a client takes it for a name that may mean any machine."""

TOKEN = "abc.secret"


async def test_addresses_that_the_cluster_names_get_no_token_in_clear_text(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(node_harness, "HOST", NAMED)
    settings = node_harness.HttpSettings(cors_origins=("http://node.example",))
    monkeypatch.setattr(node_harness, "HttpSettings", lambda: settings)
    async with node_harness.running() as harness:
        shown: list[str] = []
        guard = harness.node.security.guard
        admit = guard.admit

        def noting(token: str, *others: Any) -> Any:
            shown.append(token)
            return admit(token, *others)

        monkeypatch.setattr(guard, "admit", noting)
        url = f"kv://{TOKEN}@127.0.0.1:{harness.port}"
        monkeypatch.setenv("KVSTORE_URL", url)

        def blocking() -> None:
            with kvstore.connect(url, timeout=WAIT_S, connect_timeout=WAIT_S) as db, db.watch("k"):
                db.put("k", 1)

        await asyncio.to_thread(blocking)
        async with kvstore.connect_async(url) as db, db.watch("k"):
            await db.put("k", 2)
        of_seeds = [token for token in shown if token]
        assert of_seeds == [TOKEN] * 2
        assert len(shown) >= 4, "the cluster's own address was used as well"
        resolve = socket.getaddrinfo
        monkeypatch.setattr(
            socket, "getaddrinfo", lambda _, *rest, **more: resolve("127.0.0.1", *rest, **more)
        )
        (answer,) = await ask_http([f"node.example:{harness.http_port}"], "/v1/cluster", 5)
        assert not answer.error
        (answer,) = await ask_http([f"127.0.0.1:{harness.http_port}"], "/v1/cluster", 5)
        assert not answer.error
        assert [token for token in shown if token] == [TOKEN] * 3
