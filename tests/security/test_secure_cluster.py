"""A cluster with certificates: who gets in at which entry point, and what each may do there."""

import asyncio
import pickle
import random
import re
import ssl
import time
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import patch

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner

import kvstore
from kvstore import recipes
from kvstore.cli.admin import ask_http
from kvstore.cli.doctor import doctor
from kvstore.cli.files.dump import dump
from kvstore.cli.lost_nodes import Survivors
from kvstore.cli.output import ExitStatus
from kvstore.client.credentials import ClientCredentials
from kvstore.client.transport.streams import StreamTransport
from kvstore.common.traffic import Metrics
from kvstore.errors import AuthError, PartialFailure, Unavailable
from kvstore.http import App, HttpSettings, start_http
from kvstore.security.access import Access
from kvstore.security.certificates import (
    create_authority,
    create_certificate,
    create_node_certificate,
)
from kvstore.security.guard import Refusal
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tls import client_context
from kvstore.security.tokens import revoke_token
from tests.support.browser import CHROMIUM, FLAGS
from tests.support.certificates import WAIT_MS, administration, client, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.paths import ROOT
from tests.support.virtual_time import to_virtual_thread
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time

HTTP_PAGE = ROOT / "docs/use/http.md"


@asynccontextmanager
async def listening(node, **settings):
    runner = await start_http(App(node, Metrics(), HttpSettings(**settings)), "127.0.0.1", 0)
    try:
        yield runner.port
    finally:
        await runner.cleanup()


CALLERS = ("nobody", "wrong", "expired", "revoked", "elsewhere", "reader", "writer", "admin")
READS = {"reader", "admin"}
WRITES = {"writer", "admin"}


async def _read_absent_keys(tx):
    await tx.get_many(["a:{t}8", "a:{t}9"])


async def _count(tx):
    tx.incr("a:n")


OPERATIONS = {
    "get": (lambda db: db.get("a:1"), READS),
    "get_many": (lambda db: db.get_many(["a:1", "a:2"]), READS),
    "scan": (lambda db: db.scan_page("a:"), READS),
    "range": (lambda db: db.scan_page("a:{t}", reverse=True), READS),
    "ordered": (lambda db: db.scan_page("a:", ordered=True), READS),
    "count": (lambda db: db.count("a:"), READS),
    "delete_prefix": (lambda db: db.delete_prefix("a:2"), {"admin"}),
    "put": (lambda db: db.put("a:3", 1), WRITES),
    "put_many": (lambda db: db.put_many({"a:4": 1, "a:5": 2}), WRITES),
    "batch": (lambda db: db.batch({"a:{t}1": 1}, deletes=["a:{t}2"]), WRITES),
    "condition": (lambda db: db.batch({"a:{t}1": 1}, if_absent=["a:{t}2"]), {"admin"}),
    "reading transaction": (lambda db: db.transact(_read_absent_keys), READS),
    "tx.scan": (lambda db: db.transact(lambda tx: tx.scan("a:")), READS),
    "wider tx.scan": (lambda db: db.transact(lambda tx: tx.scan("a")), {"admin"}),
    "touch": (lambda db: db.touch("a:1", 100), WRITES),
    "delete": (lambda db: db.delete("a:9"), WRITES),
    "incr": (lambda db: db.incr("a:n"), {"admin"}),
    "tx.incr": (lambda db: db.transact(_count), {"admin"}),
    "watch": (lambda db: _begin_watch(db, "a:"), READS),
}

REQUESTS = {
    "get": ("GET", "/v1/kv/a%3A1", b"", READS),
    "list": ("GET", "/v1/kv?prefix=a:&values=1", b"", READS),
    "put": ("PUT", "/v1/kv/a%3A3", b"1", WRITES),
    "incr": ("POST", "/v1/kv/a%3An/incr", b"", {"admin"}),
    "delete": ("DELETE", "/v1/kv/a%3A3", b"", WRITES),
    "status": ("GET", "/v1/cluster", b"", READS | WRITES | {"elsewhere"}),
    "metrics": ("GET", "/metrics", b"", READS | WRITES | {"elsewhere"}),
    "targets": ("GET", "/metrics/targets", b"", READS | WRITES | {"elsewhere"}),
    "plan": ("POST", "/v1/cluster/plan", b'{"type":"Leave","node":"n1"}', {"admin"}),
    "live": ("GET", "/health/live", b"", set(CALLERS)),
}


async def _attempt(db, call):
    """Return the error with which an operation is refused, if it is."""
    try:
        await call(db)
    except AuthError as error:
        return error
    except PartialFailure as error:  # of many keys at once
        return next(each for each in error.errors.values() if isinstance(each, AuthError))
    finally:
        await db.close()


async def _begin_watch(db, prefix):
    async with db.watch(prefix):
        pass


@pytest.mark.long
async def test_every_caller_at_every_entry_point(certs, tmp_path):
    secure = lambda: NodeSecurity(certs / "node", audit_log=tmp_path / "audit", node="n1")  # noqa: E731
    async with running_cluster(tmp_path, "", security=secure) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            scopes = {
                "expired": {"admin": True, "expires": int(time.time()) + 3},
                "revoked": {"admin": True},
                "elsewhere": {"read": [b"b:"], "write": [b"b:"]},
                "reader": {"read": [b"a:"]},
                "writer": {"write": [b"a:"]},
                "admin": {"admin": True},
            }
            tokens = {name: await make_token(record, name, **s) for name, s in scopes.items()}
            await record.change(lambda known: (revoke_token(known, "revoked"), None), WAIT_MS)
        tokens |= {"nobody": "", "wrong": tokens["admin"][:-1] + "x"}
        guard = site.node.security.guard
        newest = tokens["admin"]
        await until(lambda: not hasattr(guard.admit(newest, "", "test"), "detail"), "tokens known")
        await asyncio.sleep(max(0.0, scopes["expired"]["expires"] - time.time()))
        async with client(site, certs, tokens["admin"]) as db:
            await db.put_many({"a:1": 1, "a:2": 2, "b:1": "secret"})
        for caller in CALLERS:
            guard._failures.clear()
            for name, (call, allowed) in OPERATIONS.items():
                error = await _attempt(client(site, certs, tokens[caller]), call)
                assert (error is None) == (caller in allowed), (caller, name, error)
                assert tokens["admin"] not in str(error)
        context = client_context(certs / "client")
        async with listening(site.node) as port, aiohttp.ClientSession() as session:
            for caller in CALLERS:
                guard._failures.clear()
                for name, (method, path, body, allowed) in REQUESTS.items():
                    url = f"https://127.0.0.1:{port}{path}"
                    headers = {"Content-Type": "application/json"}
                    if tokens[caller]:
                        headers["Authorization"] = f"Bearer {tokens[caller]}"
                    async with session.request(
                        method, url, data=body, headers=headers, ssl=context
                    ) as answer:
                        is_allowed = answer.status not in (401, 403)
                        assert is_allowed == (caller in allowed), (caller, name, answer.status)
            async with session.get(f"http://127.0.0.1:{port}/health/live") as plain:
                assert "https" in await plain.text()
        log = (tmp_path / "audit").read_text()
        assert "refused" in log
        assert not any(token.partition(".")[2] in log for token in tokens.values() if token)


async def test_a_scan_shows_only_keys_that_the_token_may_read(certs, tmp_path):
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with running_cluster(tmp_path, "", security=secure) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            admin = await make_token(record, "admin", admin=True)
            some = await make_token(record, "some", read=[b"a:", b"c:", b"{t}a", b"{t}c"])
        guard = site.node.security.guard
        await until(lambda: not hasattr(guard.admit(some, "", "test"), "detail"), "tokens known")
        async with client(site, certs, admin) as db, client(site, certs, some) as narrow:
            await db.put_many({f"{letter}:{n}": n for letter in "abc" for n in range(50)})
            seen = {key async for key, _ in narrow.scan("")}
            assert seen == {f"{letter}:{n}" for letter in "ac" for n in range(50)}
            for reverse in (False, True):
                ordered = narrow.scan(ordered=True, reverse=reverse, limit=70)
                assert [key async for key, _ in ordered] == sorted(seen, reverse=reverse)[:70]
            assert await narrow.count(start="b", stop="d") == 50
            await db.put_many({f"{{t}}{letter}{n}": n for letter in "abcd" for n in range(2)})
            ranged = narrow.scan("{t}", start="{t}a1", reverse=True)
            assert [key async for key, _ in ranged] == ["{t}c1", "{t}c0", "{t}a1"]
            with patch("kvstore.client.scanning.walk.SCAN_PAGE_KEYS_MAX", 3):
                assert await narrow.count("{t}") == 4  # a page ends within the second prefix
            with pytest.raises(PartialFailure, match=r"has stopped.*may not write"):
                await narrow.delete_prefix("{t}")
            assert (await narrow.count("{t}"), await db.delete_prefix("{t}")) == (4, 8)
        for token, prefix, is_whole in (
            (admin, "", True),
            (some, "", False),
            (some, "a", False),
            (some, "a:", True),
            (some, "a:4", True),
        ):
            url = f"kv://{token}@{site.address}/?certs={certs / 'client'}&timeout={WAIT_S}"
            options = ["-", "--format", "jsonl", "--url", url, "--prefix", prefix]
            run = CliRunner().invoke
            saved = await asyncio.to_thread(run, dump, options, standalone_mode=False)
            assert saved.exception is None
            assert saved.return_value == (ExitStatus.OK if is_whole else ExitStatus.USAGE)
            assert ("may not read all keys" in saved.stderr) == (not is_whole)
            assert '"a:4' in saved.stdout


@pytest.mark.long
async def test_clients_take_the_new_token_of_a_file_that_was_replaced(certs, tmp_path, monkeypatch):
    file = tmp_path / "token"
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with running_cluster(tmp_path, "", security=secure) as cluster:
        (site,) = cluster.sites
        guard = site.node.security.guard
        async with administration(site, certs) as record:

            async def make(name):
                text = await make_token(record, name, read=[b"a:"], write=[b"a:"])
                await until(lambda: isinstance(guard.admit(text, "", "test"), Access), name)
                return text

            async def revoke(name, text):
                await record.change(lambda known: (revoke_token(known, name), None), WAIT_MS)
                await until(lambda: isinstance(guard.admit(text, "", "test"), Refusal), name)

            first = await make("first")
            file.write_text(first)
            monkeypatch.setenv("KVSTORE_TOKEN", f"@{file}")
            url = f"kv://{site.address}/?certs={certs / 'client'}"
            blocking = kvstore.connect(url, timeout=WAIT_S)
            copy = pickle.loads(pickle.dumps(blocking))
            async with kvstore.connect_async(url, timeout=WAIT_S) as db, db.watch("a:") as changes:
                await db.put("a:1", 1)
                assert await asyncio.to_thread(blocking.get, "a:1") == 1
                assert (await anext(changes)).key == "a:1"
                second = await make("second")
                file.write_text(second + "\n")
                await revoke("first", first)
                await db.put("a:2", 2)
                assert await asyncio.to_thread(blocking.get, "a:2") == 2
                assert await asyncio.to_thread(copy.get, "a:2") == 2
                assert (await anext(changes)).key == "a:2"
                await revoke("second", second)
                with pytest.raises(AuthError):
                    await db.get("a:1")
                with pytest.raises(AuthError):
                    await asyncio.to_thread(blocking.get, "a:1")
                next_change = asyncio.ensure_future(anext(changes))
                await asyncio.wait([next_change], timeout=0.3)  # its new connections are refused
                file.write_text(await make("third"))
                await db.put("a:3", 3)
                assert (await next_change).key == "a:3"
                assert await db.get("a:1") == 1
                assert await asyncio.to_thread(blocking.get, "a:1") == 1
            blocking.close()
            copy.close()


async def test_large_values_with_a_token(certs, tmp_path):
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with running_cluster(tmp_path, "", security=secure) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            token = await make_token(record, "trainer", read=[b"run:"], write=[b"run:"])
        guard = site.node.security.guard
        await until(lambda: not hasattr(guard.admit(token, "", "test"), "detail"), "token known")
        async with client(site, certs, token) as db:
            content = random.Random(1).randbytes(3_000_000)
            await db.put("run:1", content)
            assert await db.get("run:1") == content
            with pytest.raises(AuthError):
                await db.put("other", content)


async def test_only_an_administrator_accepts_a_loss(certs, tmp_path):
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with running_cluster(tmp_path, "", security=secure) as cluster:
        (site,) = cluster.sites
        token = await known_token(cluster, certs, "writer", read=[b""], write=[b""])

        async def survey(credentials):
            transport = StreamTransport(connect_timeout=WAIT_S, credentials=credentials)
            try:
                return await Survivors(site.node.routes(), [], transport, WAIT_S).survey()
            finally:
                await transport.close()

        assert (await survey(ClientCredentials(certs=certs))).rescues == []
        with pytest.raises(AuthError, match="only an administrator"):
            await survey(ClientCredentials(certs=certs / "client", token=token))


@pytest.mark.long
async def test_a_revoked_token_ends_open_connections(certs, tmp_path):
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with running_cluster(tmp_path, "", "", "", security=secure) as cluster:
        first, *_, last = cluster.sites
        async with administration(first, certs) as record:
            token = await make_token(record, "ci", read=[b""], write=[b""])
            guards = [site.node.security.guard for site in cluster.sites]
            admits = lambda guard: isinstance(guard.admit(token, "", "test"), Access)  # noqa: E731
            await until(lambda: all(map(admits, guards)), "known to all nodes")
            async with client(last, certs, token) as db:
                await db.put("k", 1)
                watch = db.watch("")
                await watch.__aenter__()
                await record.change(lambda known: (revoke_token(known, "ci"), None), WAIT_MS)
                while await _still_reads(db):  # noqa: ASYNC110 - the database is asked
                    await asyncio.sleep(0.05)
                watch.close()


async def _still_reads(db):
    try:
        await db.get("k")
    except AuthError:
        return False
    return True


async def test_a_node_must_prove_that_it_is_one(certs, tmp_path):
    create_authority(tmp_path / "other")
    create_node_certificate(tmp_path / "other", tmp_path / "stranger", ["127.0.0.1"])
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with running_cluster(tmp_path, "", security=secure) as cluster:
        (member,) = cluster.sites
        for security in (NodeSecurity(tmp_path / "stranger"), NodeSecurity()):
            stranger = cluster.add()
            stranger.security = security
            joining = asyncio.ensure_future(stranger.join(member))
            done, _ = await asyncio.wait([joining], timeout=2)
            assert not done or joining.exception() is not None
            joining.cancel()
            assert len(member.topology.nodes) == 1


async def test_an_error_says_whether_certificates_are_the_reason(certs, tmp_path):
    create_authority(tmp_path / "other")
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with running_cluster(tmp_path, "", security=secure) as cluster:
        (site,) = cluster.sites
        url = f"kv://{site.address}/?certs={tmp_path / 'other'}"
        async with kvstore.connect_async(url) as db:
            with pytest.raises(Unavailable, match="its certificate is not trusted") as caught:
                await db.get("k", timeout=0.5)
            assert caught.value.of_credentials

        def blocking():
            with kvstore.connect(url) as db:
                db.get("k", timeout=0.5)

        with pytest.raises(Unavailable, match="its certificate is not trusted") as caught:
            await to_virtual_thread(blocking)
        assert caught.value.of_credentials
        for one in (url, f"kv://{site.address}"):  # the second has no certificates at all
            arguments = ["--url", one, "--dir", str(tmp_path)]
            found = await to_virtual_thread(CliRunner().invoke, doctor, arguments)
            assert "docs/operate/security.md has the certificates" in found.stdout


@pytest.mark.parametrize(
    ("name", "host", "why"),
    [
        ("kvstore-node", "10.0.0.2", "does not name 127.0.0.1"),
        ("db2", "127.0.0.1", "has the common name 'db2'"),
    ],
)
@pytest.mark.long
async def test_nodes_report_why_they_refuse_the_certificate_of_another_one(
    certs, tmp_path, name, host, why
):
    create_certificate(certs, tmp_path / "other", "node", name, (host,))
    async with running_cluster(
        tmp_path, "", "", "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        first, second, _ = cluster.sites
        await second.stop()
        second.security = NodeSecurity(tmp_path / "other")
        await second.start()
        problem = f"cannot connect to {second.address}: its certificate {why}"
        await until(lambda: problem in "".join(first.node.security.problems()), "it is reported")
        assert first.node.board.status().refused_certificates == [second.address]
        await second.stop()
        second.security = NodeSecurity(certs / "node")
        await second.start()
        await until(lambda: not first.node.security.problems(), "the problem is solved")


@pytest.mark.long
async def test_a_running_cluster_changes_over_to_tls(certs, tmp_path):
    """Accept both, then require TLS: node by node, while a client writes."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        addresses = ",".join(site.address for site in cluster.sites)
        plain = kvstore.connect_async(f"kv://{addresses}", timeout=WAIT_S)
        await plain.put("k", 0)
        for insecure in (True, False):
            for site in cluster.sites:
                await site.stop()
                site.security = NodeSecurity(certs / "node", insecure=insecure)
                await site.start()
                await asyncio.gather(*(each.node.wait_ready() for each in cluster.sites))
                if insecure:
                    await plain.incr("k")
            if insecure:
                async with administration(cluster.sites[0], certs) as record:
                    token = await make_token(record, "app", read=[b""], write=[b""])
        with pytest.raises((AuthError, Unavailable)):
            await plain.put("k", 0, timeout=2)
        await plain.close()
        guards = [site.node.security.guard for site in cluster.sites]
        known = lambda: not any(hasattr(g.admit(token, "", "t"), "detail") for g in guards)  # noqa: E731
        await until(known, "the token is known")
        url = f"kv://{token}@{addresses}/?certs={certs / 'client'}"
        async with kvstore.connect_async(url, timeout=WAIT_S) as db:
            assert await db.get("k") == 3


async def test_an_administrator_without_a_token_is_told_how_to_make_one(
    certs, tmp_path, monkeypatch
):
    monkeypatch.setenv("KVSTORE_CERTS", str(certs))
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with (
        running_cluster(tmp_path, "", security=secure) as cluster,
        listening(cluster.sites[0].node) as port,
    ):
        (answer,) = await ask_http([f"127.0.0.1:{port}"], "/v1/cluster/node", 5)
    assert "kvstore tokens create admin --admin" in answer.error


def test_a_token_is_not_sent_without_tls():
    with pytest.raises(kvstore.BadRequest, match="without TLS") as caught:
        kvstore.connect("kv://abc.secret@db.example.com")
    assert "secret" not in str(caught.value)


def test_a_context_needs_its_files(tmp_path):
    with pytest.raises(kvstore.BadRequest, match=r"ca\.crt: a client needs this file"):
        client_context(tmp_path)
    assert isinstance(client_context(None), ssl.SSLContext)


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="there is no chromium on PATH")
async def test_the_dashboard_asks_for_a_token_and_shows_only_its_keys(certs, tmp_path):
    from playwright.async_api import async_playwright

    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with running_cluster(tmp_path, "", security=secure) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            admin = await make_token(record, "admin", admin=True)
            some = await make_token(record, "some", read=[b"a:"])
        guard = site.node.security.guard
        await until(lambda: not hasattr(guard.admit(some, "", "test"), "detail"), "tokens known")
        async with client(site, certs, admin) as db:
            await db.put_many({"a:1": 1, "b:1": "secret"})
        async with listening(site.node) as port, async_playwright() as playwright:
            browser = await playwright.chromium.launch(
                executable_path=CHROMIUM, args=FLAGS, timeout=120_000
            )
            page = await browser.new_page(ignore_https_errors=True)
            page.set_default_timeout(60_000)
            await page.goto(f"https://127.0.0.1:{port}/")
            for token in ("wrong", some):
                await page.get_by_label("This cluster requires authentication").fill(token)
                await page.get_by_role("button", name="Sign in").click()
                if token == "wrong":
                    await page.locator("#sign-in-error:not(:empty)").wait_for()
            await page.get_by_role("button", name="Search").click()
            await page.locator("#keys button").first.wait_for()
            assert await page.locator("#keys button").all_inner_texts() == ["a:1"]
            assert some not in page.url
            await browser.close()


async def empty_page(_):
    return web.Response(content_type="text/html")


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="there is no chromium on PATH")
async def test_a_page_of_another_site_watches_with_a_token(certs, tmp_path):
    """The program of docs/use/http.md, which also goes on where it was after its node was away."""
    from playwright.async_api import async_playwright

    section = HTTP_PAGE.read_text().partition("## Web pages")[2]
    (program,) = re.findall(r"^```js\n(.*?)^```$", section, re.M | re.S)
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with AsyncExitStack() as held:
        cluster = await held.enter_async_context(running_cluster(tmp_path, "", security=secure))
        (site,) = cluster.sites
        token = await known_token(cluster, certs, "page", read=[b"city:"], write=[b"city:"])
        db = await held.enter_async_context(client(site, certs, token))
        server = await held.enter_async_context(RawTestServer(empty_page))
        origin = str(server.make_url("")).rstrip("/")
        playwright = await held.enter_async_context(async_playwright())
        browser = await playwright.chromium.launch(
            executable_path=CHROMIUM, args=FLAGS, timeout=120_000
        )
        held.push_async_callback(browser.close)
        page = await browser.new_page(ignore_https_errors=True)
        heard = []
        page.on("console", lambda message: heard.append(message.text))
        await page.goto(origin)
        settings = HttpSettings(cors_origins=frozenset({origin}))
        runner = await start_http(App(site.node, Metrics(), settings), "127.0.0.1", 0)
        port = runner.port
        program = program.replace("db1:8401", f"127.0.0.1:{port}").replace("TOKEN", token)
        await page.add_script_tag(content=program)
        await until(lambda: site.node.watching.count, "the page watches")
        await db.put("city:1", {"name": "Köln"})
        await until(lambda: 'put city:1 {"name":"Köln"}' in heard, "the page hears of it")
        await runner.cleanup()
        await db.put("city:2", [])
        runner = await start_http(App(site.node, Metrics(), settings), "127.0.0.1", port)
        held.push_async_callback(runner.cleanup)
        await until(lambda: "put city:2 []" in heard, "the page hears of what it missed")
        assert sum(line.startswith("put") for line in heard) == 2


def admits(site, token):
    return isinstance(site.node.security.guard.admit(token, "", "test"), Access)


async def known_token(cluster, certs, name, **scopes):
    """Make a token, and wait until all nodes know it."""
    async with administration(cluster.sites[0], certs) as record:
        token = await make_token(record, name, **scopes)
    await until(lambda: all(admits(site, token) for site in cluster.sites), "the token is known")
    return token


@pytest.mark.long
async def test_a_node_that_starts_alone_knows_the_tokens(certs, tmp_path):
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with running_cluster(tmp_path, "", "", "", security=secure) as cluster:
        token = await known_token(cluster, certs, "app", read=[b""], write=[b""])
        for site in cluster.sites:
            await site.stop()
        alone = cluster.sites[1]
        alone.security = secure()
        await alone.start()
        async with client(alone, certs, token) as db:
            with pytest.raises(Unavailable):
                await db.get("k", timeout=1)
        async with client(alone, certs, f"{token}x") as db:
            with pytest.raises(AuthError):
                await db.get("k", timeout=1)


async def test_a_node_without_a_list_of_tokens_asks_callers_to_try_again(certs, tmp_path):
    async with running_cluster(tmp_path) as cluster:
        site, missing = cluster.add(), cluster.add()
        site.security = NodeSecurity(certs / "node")
        await site.open((site.address, missing.address))
        async with client(site, certs, "any.token") as db:
            with pytest.raises(Unavailable, match="does not know the access tokens yet"):
                await db.get("k", timeout=0.5)
        async with listening(site.startup) as port, aiohttp.ClientSession() as session:
            url, context = f"https://127.0.0.1:{port}/v1/kv/k", client_context(certs / "client")
            headers = {"Authorization": "Bearer any.token"}
            async with session.get(url, headers=headers, ssl=context) as answer:
                assert (answer.status, answer.headers["Retry-After"]) == (503, "1")


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # of asyncio's TLS
async def test_restarts_under_load_never_refuse_a_valid_token(certs, tmp_path):
    secure = lambda: NodeSecurity(certs / "node")  # noqa: E731
    async with running_cluster(tmp_path, "", "", "", security=secure) as cluster:
        token = await known_token(cluster, certs, "app", read=[b""], write=[b""])
        addresses = ",".join(site.address for site in cluster.sites)
        url = f"kv://{token}@{addresses}/?certs={certs / 'client'}"
        async with kvstore.connect_async(url, timeout=WAIT_S) as db, db.watch("k") as watch:
            is_over = False

            async def work():
                while not is_over:
                    async with kvstore.connect_async(url, timeout=WAIT_S) as newcomer:
                        await newcomer.incr("k")
                    await db.incr("k")
                    async with recipes.lock(db, "held", ttl=60):
                        assert await db.get("k") >= 2

            working = asyncio.ensure_future(work())
            for site in cluster.sites:
                await site.stop()
                site.security = secure()
                await site.start()
                await asyncio.gather(*(each.node.wait_ready() for each in cluster.sites))
            is_over = True
            await working
            number = await db.incr("k")
            async with asyncio.timeout(WAIT_S):
                while (event := await watch.poll(WAIT_S)) is None or event.value != number:
                    pass
