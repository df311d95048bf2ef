"""`kvstore put`, `scan` and `delete` with tokens that are limited to prefixes."""

from contextlib import asynccontextmanager
from functools import partial

import pytest

from kvstore.security.access import Access
from kvstore.security.node_security import NodeSecurity
from tests.support.certificates import administration, client, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.cluster_processes import command_here
from tests.support.virtual_time import to_virtual_thread
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def shop(certs, folder, **scopes):
    """Yield a node, an administrator's client, a limited token, and a function that uses it."""
    secure = lambda: NodeSecurity(certs / "node", audit_log=folder / "audit")  # noqa: E731
    async with running_cluster(folder, "", security=secure) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            admin = await make_token(record, "admin", admin=True)
            token = await make_token(record, "shop", **scopes)
        guard = site.node.security.guard
        await until(lambda: isinstance(guard.admit(token, "", "test"), Access), "tokens known")
        url = f"kv://{token}@{site.address}/?certs={certs / 'client'}&timeout={10 * WAIT_S}"

        async def run(*words):
            return await to_virtual_thread(partial(command_here, *words, url=url))

        async with client(site, certs, admin) as db:
            yield site, db, token, run


@pytest.mark.parametrize("read", [[], [b"other:"]], ids=["no reads", "other reads"])
async def test_a_put_without_read_access_leaves_no_refusal(certs, tmp_path, read):
    async with shop(certs, tmp_path, read=read, write=[b"a:"]) as (_, db, _, run):
        await db.put("a:1", {})
        done = await run("put", "a:1", "text")
        assert (done.returncode, done.stderr) == (0, "")
        assert await db.get("a:1") == "text"
    assert "outside its prefixes" not in (tmp_path / "audit").read_text()


async def test_a_level_has_no_name_outside_the_prefixes_of_the_token(certs, tmp_path):
    readable = [b"a:eu:", b"a:us:1", b"c"]
    async with shop(certs, tmp_path, read=readable) as (_, db, _, run):
        keys = ["a:eu:1", "a:eu", "a:jp:1", "a:us:1", "a:us:2", "b:1", "b", "c", "cc:1", "d:1"]
        await db.put_many(dict.fromkeys(keys, 1))
        for prefix, names in (("", "a: c cc:"), ("a:", "a:eu: a:us:"), ("a:us:", "a:us:1")):
            done = await run("scan", prefix, "--separator", ":", "-o", "name")
            assert done.stdout.split() == names.split()
        for prefix in ("b:", "absent:"):
            assert "may not read" in (await run("scan", prefix, "--separator", ":")).stderr


async def test_the_question_names_the_cluster_but_not_the_token(certs, tmp_path):
    async with shop(certs, tmp_path, read=[b"a:"], write=[b"a:"]) as (site, db, token, run):
        await db.put("a:1", 1)
        said = (await run("delete", "--prefix", "a:")).stderr
        assert f"the cluster {site.node.routes().cluster_name!r} at {site.address}" in said
        assert not any(part in said for part in token.split("."))


async def test_a_put_with_read_access_refuses_a_new_type(certs, tmp_path):
    async with shop(certs, tmp_path, read=[b"a:"], write=[b"a:"]) as (_, db, _, run):
        await db.put("a:1", {})
        assert "holds a dict" in (await run("put", "a:1", "text")).stderr
        assert await db.get("a:1") == {}
