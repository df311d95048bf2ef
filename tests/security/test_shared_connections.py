"""With TLS and tokens: who may reuse a connection, and who may evict one."""

import asyncio
import pickle
from contextlib import ExitStack, asynccontextmanager

import pytest

import kvstore
from kvstore.node.ports.idle_connections import CHECK_INTERVAL_S
from kvstore.security.access import Access
from kvstore.security.node_security import NodeSecurity
from tests.support.certificates import administration, client, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def secure_node(folder, certs):
    """Yield a node without connections, and the tokens of a reader and a writer."""
    async with running_cluster(folder, "", security=lambda: NodeSecurity(certs / "node")) as one:
        (site,) = one.sites
        async with administration(site, certs) as record:
            reader = await make_token(record, "reader", read=[b""])
            writer = await make_token(record, "writer", read=[b""], write=[b""])
        guard = site.node.security.guard
        await until(lambda: isinstance(guard.admit(writer, "", "test"), Access), "tokens work")
        await until(lambda: site.node.port.connections == 0, "the administrator has left")
        yield site, reader, writer


async def test_copies_share_connections_only_with_equal_credentials(certs, tmp_path, monkeypatch):
    async with secure_node(tmp_path, certs) as (site, reader, writer):
        copies = ExitStack()

        def pickled(token, folder=certs / "client"):
            monkeypatch.setenv("KVSTORE_TOKEN", token)
            url = f"kv://{site.address}/?certs={folder}"
            return pickle.dumps(kvstore.connect(url, timeout=WAIT_S))

        async def may_write(data):
            try:
                await asyncio.to_thread(copies.enter_context(pickle.loads(data)).incr, "n")
            except kvstore.AuthError:
                return False
            return True

        with copies:
            for _ in range(2):
                assert await may_write(pickled("", certs))  # with the administrator's certificate
                assert await may_write(pickled(writer))
                assert not await may_write(pickled(reader))
            assert site.node.port.connections == 3
            assert not await may_write(pickled(""))
            file = tmp_path / "token"
            file.write_text(writer)
            with_file = pickled(f"@{file}")
            assert await may_write(with_file)
            file.write_text(reader)
            assert not await may_write(with_file)


async def test_only_an_authenticated_client_evicts_an_idle_one(certs, tmp_path):
    async with secure_node(tmp_path, certs) as (site, _, writer):
        port = site.node.port
        port.connections_max = 8
        *idle, newcomer = [client(site, certs, writer) for _ in range(9)]
        for db in idle:
            await db.incr("n")
        await asyncio.sleep(2 * CHECK_INTERVAL_S)
        before = set(port._connections)
        async with client(site, certs, "wrong") as stranger:
            with pytest.raises(kvstore.AuthError):
                await stranger.get("n")
        assert sum(connection.is_open for connection in before) == 8
        assert await newcomer.incr("n") == 9
        assert sum(connection.is_open for connection in before) == 7
        for count, db in enumerate([newcomer, *idle], 10):
            async with db:
                assert await db.incr("n") == count
