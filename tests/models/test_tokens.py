"""What tokens may do with models."""

import shlex
from itertools import pairwise

import pytest

from kvstore.common.model_keys import replica_key
from kvstore.errors import AuthError
from kvstore.models import AsyncRegistry, NoSuchRevision
from kvstore.security.access import Access
from kvstore.security.node_security import NodeSecurity
from tests.support.certificates import administration, client, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.earlier_revisions import OF_AN_EARLIER_RELEASE
from tests.support.model_files import content
from tests.support.pages import commands
from tests.support.waiting import until

RECORDS = [b"model:", b"model-users:"]


def rights_of(command):
    """Return the prefixes that a command of the manual gives to a token."""
    pairs = list(pairwise(shlex.split(command)))
    return {
        right: [value.encode() for option, value in pairs if option == f"--{right}"]
        for right in ("read", "write")
    }


@pytest.mark.virtual_time
@pytest.mark.long
async def test_the_tokens_of_the_manual_are_for_one_model_alone(certs, tmp_path):
    publisher, reader = map(rights_of, commands("operate/security.md", "Tokens for one model"))
    wider = {right: [*publisher[right], b"model-files:{", b"model-users:"] for right in publisher}
    tuner = {"read": [b"model"], "write": wider["write"]}
    rights = [{"read": [b"model"], "write": [b"model"]}, publisher, reader, wider, tuner]
    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            tokens = [await make_token(record, f"t{n}", **each) for n, each in enumerate(rights)]
        guard = site.security.guard
        await until(lambda: isinstance(guard.admit(tokens[-1], "", "test"), Access), "it is known")
        admin, writes, reads, also_older, reads_all = (client(site, certs, t) for t in tokens)
        async with admin, writes, reads, also_older, reads_all:
            own, read = AsyncRegistry(writes), AsyncRegistry(reads, cache=tmp_path / "cache")
            for data in (b"1", b"2", bytes(2_000_000)):
                await own.publish("chat", {"weights": data, "same": b"0"}, keep=2)
            await own.promote("chat", 3)
            await own.promote("chat", 2)
            assert (await own.rollback("chat")).number == 3
            assert await read.refusals("chat") == {}
            await own.clean()
            assert len([key async for key, _ in admin.scan("model-files:")]) == 2 * 2 + 3
            assert content(await read.download("chat")) == {"weights": data, "same": b"0"}
            with pytest.raises(AuthError):
                await read.delete("chat", 2)
            await own.delete("chat", 2)
            with pytest.raises(NoSuchRevision):
                await read.download("chat", 2)

            theirs = (await AsyncRegistry(admin).publish("chat2", {"weights": b"3"})).files_id
            keys = [key async for key, _ in admin.scan("model") if theirs in key]
            for key in [*keys, "model:{chat2}", f"model-users:{{{theirs}}}/lease"]:
                for db in (writes, reads, also_older):
                    with pytest.raises(AuthError):
                        await db.put(key, b"other")
                for db in (writes, reads):
                    with pytest.raises(AuthError):
                        await db.get(key)

            await reads_all.put(f"model-users:{{{theirs}}}/download", None)
            with pytest.raises(AuthError):
                await reads_all.put(f"model-files:{{{theirs}}}", b"other")

            await admin.put_many(OF_AN_EARLIER_RELEASE)
            older = next(key for key in OF_AN_EARLIER_RELEASE if key.startswith("model-files:"))
            await also_older.put(older, await also_older.get(older))

            index = await admin.get("model:{chat}")
            unreadable = {**index["revisions"][0], "number": 1, "files_id": older[13:45]}
            index["revisions"].insert(0, unreadable)
            await admin.put("model:{chat}", index)
            (tmp_path / "mine").mkdir()
            (tmp_path / "mine/notes").touch()
            assert len(content(await read.download("chat", to=tmp_path / "mine"))) == 3


@pytest.mark.long
@pytest.mark.virtual_time
async def test_the_publisher_of_the_manual_spares_a_revision_that_is_served(certs, tmp_path):
    publisher = rights_of(commands("operate/security.md", "Tokens for one model")[0])
    rights = [{"read": [b"model"], "write": [b"model"]}, publisher]
    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            tokens = [await make_token(record, f"t{n}", **each) for n, each in enumerate(rights)]
        guard = site.security.guard
        await until(lambda: isinstance(guard.admit(tokens[-1], "", "test"), Access), "it is known")
        async with client(site, certs, tokens[0]) as admin, client(site, certs, tokens[1]) as db:
            models = AsyncRegistry(db, cache=tmp_path)
            await admin.put(replica_key("chat", "gpu"), {"revision": 1})
            for number in range(1, 6):
                await models.publish("chat", {"weights": b"1"}, keep=1)
                await models.promote("chat", number)
            await models.delete("chat", 1)
            assert [revision.number for revision in await models.revisions("chat")] == [1, 3, 4, 5]


@pytest.mark.long
@pytest.mark.virtual_time
async def test_a_publisher_that_cannot_see_all_replicas_removes_no_revision(certs, tmp_path):
    own = [b"model:{chat}", b"model-files:parts/chat:"]
    narrow = {"read": own, "write": own}
    sees_one = narrow | {"read": [*own, replica_key("chat", "other").encode()]}
    rights = [{"read": [b"model"], "write": [b"model"]}, narrow, sees_one]
    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            tokens = [await make_token(record, f"t{n}", **each) for n, each in enumerate(rights)]
        guard = site.security.guard
        await until(lambda: isinstance(guard.admit(tokens[-1], "", "test"), Access), "it is known")
        clients = [client(site, certs, token) for token in tokens]
        async with clients[0] as db, clients[1], clients[2]:
            admin, *publishers = (AsyncRegistry(each, cache=tmp_path) for each in clients)
            await db.put(replica_key("chat", "gpu"), {"revision": 1})
            for number in (1, 2):
                await admin.publish("chat", {"weights": b"1"})
                await admin.promote("chat", number)
            await admin.delete("chat", 1)  # this is deferred
            advice = "--read 'model-service:{all}:replica:chat:'"
            for models in publishers:
                with pytest.raises(AuthError, match=advice):
                    await models.delete("chat", 1)
                with pytest.raises(AuthError, match=advice):
                    await models.publish("chat", {"weights": b"1"}, keep=1)
                await models.publish("chat", {"weights": b"1"})
                await models.clean()
            assert [revision.number for revision in await admin.revisions("chat")] == [1, 2, 3, 4]


@pytest.mark.long
@pytest.mark.virtual_time
async def test_a_publisher_sends_what_it_may_not_read(certs, tmp_path):
    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            everything, lists, nothing = [
                await make_token(record, f"t{number}", read=read, write=[b"model"])
                for number, read in enumerate([[b"model"], [*RECORDS, b"model-files:{"], RECORDS])
            ]
        guard = site.security.guard
        await until(
            lambda: isinstance(guard.admit(nothing, "", "test"), Access), "tokens are known"
        )
        copies = []
        for token in (everything, everything, lists, nothing):
            async with client(site, certs, token) as db:
                await AsyncRegistry(db).publish("m", {"weights": b"secret"})
            async with client(site, certs, everything) as db:
                copies.append(len([key async for key, _ in db.scan("model-files:parts/")]))
        assert copies == [1, 1, 2, 3]
