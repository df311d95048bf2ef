"""Clients whose certificate or token is no longer valid."""

import asyncio
import shutil
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

import kvstore
from kvstore import recipes
from kvstore.client.credentials import ClientCredentials
from kvstore.client.exchange import Send
from kvstore.client.transport.sockets import SocketTransport
from kvstore.client.transport.streams import StreamTransport
from kvstore.security import certificates
from kvstore.security.identity import ADMIN_NAME
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tokens import revoke_token
from kvstore.wire.protocol import RouteQuery
from tests.support.certificates import WAIT_MS, administration, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.waiting import WAIT_S, until


def copy_files(source, target, *names):
    target.mkdir(exist_ok=True)
    for name in names:
        shutil.copy(source / name, target)


class LastMonth(datetime):
    @classmethod
    def now(cls, tz=UTC):
        return datetime.now(tz) - timedelta(days=30)


@pytest.mark.long
async def test_a_refused_admin_certificate_is_named(tmp_path, monkeypatch):
    authority, old, missed, expired = (tmp_path / name for name in ("ca", "old", "missed", "late"))
    certificates.create_authority(authority)
    copy_files(authority, old, "admin.crt", "admin.key")
    certificates.add_authority(authority)
    copy_files(authority, missed, "ca.crt", "admin.crt", "admin.key")
    certificates.renew_certificates(authority, authority)
    certificates.drop_old_authorities(authority)
    copy_files(authority, old, "ca.crt")
    certificates.create_node_certificate(authority, authority / "node", ["127.0.0.1"])
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "datetime", LastMonth)
        certificates.create_certificate(authority, expired, "admin", ADMIN_NAME, (), days=1)
    assert not ClientCredentials(certs=authority).certificate_problem()

    reasons = {old: "is not signed by", missed: "is signed by an older", expired: "has expired"}
    secure = partial(NodeSecurity, authority / "node")
    async with running_cluster(tmp_path, "", security=secure) as cluster:
        sends = [Send(cluster.sites[0].address, RouteQuery(1))]
        deadline = asyncio.get_running_loop().time() + WAIT_S
        for folder, reason in reasons.items():
            settings = {"connect_timeout": WAIT_S, "credentials": ClientCredentials(certs=folder)}
            streams, sockets = StreamTransport(**settings), SocketTransport(**settings)
            replies = await streams.exchange(sends, deadline)
            replies += await asyncio.to_thread(sockets.exchange, sends, deadline)
            await streams.close()
            sockets.close()
            for reply in replies:
                assert f"{folder / 'admin.crt'} {reason}" in reply.detail
                assert reply.of_credentials
                assert not reply.permanent, "the files may be replaced while the client tries again"


@pytest.mark.long
@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
async def test_a_live_copy_follows_again_with_a_new_token(certs, tmp_path, monkeypatch, kind):
    for module in ("sync", "aio"):
        monkeypatch.setattr(f"kvstore.recipes.{module}.live_copy._PAUSE_S", 0.01)
    file = tmp_path / "token"
    secure = partial(NodeSecurity, certs / "node")
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(running_cluster(tmp_path, "", security=secure))
        (site,) = cluster.sites
        record = await stack.enter_async_context(administration(site, certs))
        file.write_text(await make_token(record, "old", read=[b""]))
        new = await make_token(record, "new", read=[b""])
        guard = site.node.security.guard
        await until(lambda: not hasattr(guard.admit(new, "", "test"), "detail"), "tokens known")
        admin = kvstore.connect_async(f"kv://{site.address}/?certs={certs}", timeout=WAIT_S)
        await stack.enter_async_context(admin)
        await admin.put_many({"{config}a": 1, "{config}b": 1})

        monkeypatch.setenv("KVSTORE_TOKEN", f"@{file}")
        url = f"kv://{site.address}/?certs={certs / 'client'}"
        if kind == "blocking":
            db = stack.enter_context(kvstore.connect(url, timeout=WAIT_S))
            copy = await asyncio.to_thread(recipes.live_copy(db, "{config}").__enter__)
            stack.push_async_callback(asyncio.to_thread, copy.__exit__)
        else:
            db = await stack.enter_async_context(kvstore.connect_async(url, timeout=WAIT_S))
            copy = await stack.enter_async_context(recipes.live_copy(db, "{config}"))

        shown, admit = [], guard.admit
        monkeypatch.setattr(guard, "admit", lambda *caller: shown.append(caller) or admit(*caller))
        await record.change(lambda known: (revoke_token(known, "old"), None), WAIT_MS)
        await until(lambda: len(shown) > 4, "the copy was refused several times")
        await admin.put("{config}a", 2)
        await admin.delete("{config}b")
        assert dict(copy) == {"{config}a": 1, "{config}b": 1}
        file.write_text(new)
        await until(lambda: dict(copy) == {"{config}a": 2}, "the copy follows again")
