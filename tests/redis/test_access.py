"""Access tokens of the cluster as passwords."""

import asyncio
import shutil
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from redis import exceptions
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, ResponseError

from kvstore.client.address import parse_url
from kvstore.redis.execution import turns
from kvstore.redis.server import RedisServer
from kvstore.security.certificates import create_service_certificate
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tls import Credentials
from kvstore.security.tokens import revoke_token
from tests.support.certificates import administration, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.redis_harness import running_gateways
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def secure_gateway(certs, tmp_path, own="client", **tokens):
    """Run a gateway of a secure cluster; yields a function that makes a client for a token's name.

    The gateway itself has the token named "gateway", and the certificates in the folder `own`.
    It yields the record of tokens, too. With `spread`, a client uses a second gateway, which
    spreads database 0.
    """
    async with (
        running_cluster(tmp_path, "", security=lambda: NodeSecurity(certs / "node")) as cluster,
        administration(cluster.sites[0], certs) as record,
        AsyncExitStack() as stack,
    ):
        (site,) = cluster.sites
        made = {name: await make_token(record, name, **scopes) for name, scopes in tokens.items()}
        guard = site.node.security.guard
        for token in made.values():
            await until(lambda t=token: not hasattr(guard.admit(t, "", "test"), "detail"), "known")
        url = f"kv://{made.get('gateway', '')}@{site.address}/?certs={certs / own}"
        ports = {}
        for spread in False, True:
            server = RedisServer(parse_url(url, timeout=60), frozenset({0} if spread else ()))
            stack.push_async_callback(server.close)
            ports[spread] = await server.start("127.0.0.1", 0)

        def client(name="", *, spread=False, **options):
            port = ports[spread]
            password = made.get(name, name) or None
            db = Redis(
                host="127.0.0.1", port=port, password=password, protocol=2, retry=ONCE, **options
            )
            stack.push_async_callback(db.aclose)
            return db

        yield client, record


ONCE = Retry(NoBackoff(), 0)
EVERYTHING = {"read": [b""], "write": [b""]}
FIRST = {"read": [b"{redis:0}"], "write": [b"{redis:0}"]}


async def test_a_token_is_the_password(certs, tmp_path):
    async with secure_gateway(certs, tmp_path, app=FIRST) as (client, _):
        db = client("app")
        assert await db.set("a", 1)
        assert await db.get("a") == b"1"
        with pytest.raises(ResponseError, match="may not"):
            await client("app", db=1).set("a", 1)
        with pytest.raises(AuthenticationError):
            await client("wrong").get("a")


async def test_tokens_for_less_than_a_database_change_their_keys(certs, tmp_path):
    keys = [b"{redis:0}kpart:", b"{redis:0}apart:"]
    tokens = {"writer": {"write": FIRST["write"]}, "part": {"read": keys, "write": keys}}
    async with secure_gateway(certs, tmp_path, app=FIRST, **tokens) as (client, _):
        for name in tokens:
            assert await client(name).set(f"{name}:a", 1)
            assert await client(name).incr(f"{name}:a") == 2
            assert await client("app").get(f"{name}:a") == b"2"
        with pytest.raises(ResponseError, match="may not"):
            await client("part").set("writer:a", 3)


async def test_a_token_that_may_not_end_a_turn_obeys_a_demand(certs, tmp_path, monkeypatch):
    part = {"read": FIRST["read"], "write": [b"{redis:0}kpart:", b"{redis:0}apart:"]}
    async with secure_gateway(certs, tmp_path, app=FIRST, part=part) as (client, _):
        assert await client("app").set("demand", 1)
        monkeypatch.setattr(turns, "DEMAND", b"kdemand")  # the record of that key
        db = client("part")
        assert await db.set("part:a", 1)
        assert await db.incr("part:a") == 2
        assert not await db.set("part:a", 3, nx=True)
        with pytest.raises(ResponseError, match="may not"):
            await db.set("other:a", 1)


@pytest.mark.long
async def test_a_token_that_may_only_read_gets_many_keys_beside_a_busy_one(certs, tmp_path):
    reader = {"read": FIRST["read"]}
    names = [f"key:{number}" for number in range(900)]
    async with secure_gateway(certs, tmp_path, app=FIRST, reader=reader) as (client, _):
        writer = client("app")
        await writer.incr("key:7")
        reading = asyncio.create_task(client("reader").exists(*names))
        while not reading.done():
            await writer.incr("key:7")
        assert await reading == 1


@pytest.mark.parametrize("own", ["client", "."])  # the second one has an administrator's
async def test_the_credentials_of_the_gateway_let_nobody_in(certs, tmp_path, own):
    async with secure_gateway(certs, tmp_path, own, gateway=EVERYTHING, app=FIRST) as (client, _):
        stranger = client()
        for command in ("GET a", "SET a 1", "PING", "CLIENT LIST", "PUBSUB CHANNELS", "INFO"):
            with pytest.raises(AuthenticationError):
                await stranger.execute_command(*command.split())
        with pytest.raises(AuthenticationError):
            await stranger.eval("return 1", 0)
        with pytest.raises(AuthenticationError):
            await client("wrong").get("a")
        with pytest.raises(ResponseError, match="may not"):
            await client("app", db=1).get("a")


async def test_a_password_names_no_file(certs, tmp_path):
    async with secure_gateway(certs, tmp_path, app=FIRST) as (client, _):
        db, file = client("app"), tmp_path / "app.token"
        file.write_text(db.connection_pool.connection_kwargs["password"])
        for command in (["AUTH"], ["HELLO", 2, "AUTH", "default"]):
            with pytest.raises(AuthenticationError, match="not valid"):
                await db.execute_command(*command, f"@{file}")


async def test_a_revoked_token_ends_its_connections(certs, tmp_path):
    async with secure_gateway(certs, tmp_path, app=FIRST, other=FIRST) as (client, record):
        db, other = client("app"), client("other")
        waiting = asyncio.create_task(db.blpop(["jobs"], timeout=0))
        await db.ping()
        await record.change(lambda known: (revoke_token(known, "app"), None), 5_000)
        with pytest.raises(exceptions.ConnectionError):
            await waiting
        with pytest.raises(AuthenticationError):
            await db.eval("return 1", 0)
        assert await other.rpush("jobs", "x") == 1


async def test_a_token_for_metrics_runs_no_scripts(certs, tmp_path):
    async with secure_gateway(certs, tmp_path, metrics={"metrics": True}, app=FIRST) as (client, _):
        for db in (client("metrics"), client("app", db=1)):
            with pytest.raises(ResponseError, match="may not read"):
                await db.eval("return 1", 0)
        assert await client("app").eval("return 1", 0) == 1


@pytest.mark.long
async def test_clients_with_different_tokens_hear_each_other(certs, tmp_path):
    async with secure_gateway(certs, tmp_path, a=FIRST, b=EVERYTHING) as (client, _):
        here, there = client("a"), client("b")
        waiting = asyncio.create_task(here.blpop(["jobs"], timeout=60))
        async with here.pubsub() as hearing:
            await hearing.subscribe("news")
            assert (await hearing.get_message(timeout=60))["type"] == "subscribe"
            await there.publish("news", "x")
            assert (await hearing.get_message(timeout=60))["data"] == b"x"
        await there.rpush("jobs", "x")
        assert await waiting == (b"jobs", b"x")


@pytest.mark.long
async def test_a_subscriber_hears_the_databases_that_its_token_may_read(certs, tmp_path):
    async with (
        secure_gateway(certs, tmp_path, a=FIRST, b=EVERYTHING) as (client, _),
        client("a", db=5).pubsub() as limited,
        client("b").pubsub() as unlimited,
    ):
        await limited.subscribe("news")
        await unlimited.subscribe("news", "private")
        for hearing in limited, unlimited, unlimited:
            assert (await hearing.get_message(timeout=60))["type"] == "subscribe"
        assert await client("b", db=1).publish("news", "secret") == 1
        assert (await unlimited.get_message(timeout=60))["data"] == b"secret"
        assert await client("b").publish("news", "public") == 2
        assert (await limited.get_message(timeout=60))["data"] == b"public"
        assert await limited.get_message(timeout=1) is None
        assert await client("a").pubsub_channels() == [b"news"]
        assert await client("b").pubsub_numsub("news") == [(b"news", 2)]


async def test_a_token_that_would_hear_nothing_cannot_subscribe(certs, tmp_path):
    async with secure_gateway(certs, tmp_path, part={"read": [b"{redis:0}kpart:"]}) as (client, _):
        with pytest.raises(ResponseError, match="messages of any database"):
            await client("part").execute_command("SUBSCRIBE", "news")


@pytest.mark.parametrize("is_limited_first", [False, True])
@pytest.mark.parametrize(
    ("spread", "rights"),
    [
        (False, FIRST),
        (True, {"read": [b"{redis:0:"], "write": [b"{redis:0:"]}),
        (True, {"write": [b""]}),
    ],
)
async def test_a_limited_token_shares_no_database_with_the_other_layout(
    certs, tmp_path, spread, rights, is_limited_first
):
    async with secure_gateway(certs, tmp_path, one=rights, both=EVERYTHING) as (client, _):
        limited, unlimited = client("one", spread=spread), client("both", spread=not spread)
        first, second = (limited, unlimited) if is_limited_first else (unlimited, limited)
        await first.publish("news", "x")  # uses the database, and leaves it empty
        with pytest.raises(ResponseError, match="--spread"):
            await second.set("a", 2)


@pytest.mark.long
async def test_a_subscriber_does_not_hear_a_database_that_it_may_only_write(certs, tmp_path):
    rights = {"read": FIRST["read"], "write": [b""]}
    async with (
        secure_gateway(certs, tmp_path, app=rights) as (client, _),
        client("app").pubsub() as hearing,
    ):
        await hearing.subscribe("news")
        await hearing.get_message(timeout=60)
        assert await client("app", db=1).publish("news", "secret") == 0
        assert await client("app").publish("news", "public") == 1
        assert (await hearing.get_message(timeout=60))["data"] == b"public"


async def test_a_reset_forgets_who_the_client_is(certs, tmp_path):
    async with secure_gateway(certs, tmp_path, app=FIRST) as (client, _):
        connection = client("app").connection_pool.make_connection()
        for command, answer in (("GET a", None), ("RESET", b"RESET")):
            await connection.send_command(*command.split())
            assert await connection.read_response() == answer
        await connection.send_command("GET", "a")
        with pytest.raises(AuthenticationError):
            await connection.read_response()
        await connection.disconnect()


async def test_tls_with_a_certificate_that_is_renewed(certs, tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.redis.server.REFRESH_S", 0.01)
    served = tmp_path / "certs"
    shutil.copytree(certs / "node", served)
    async with running_gateways(tmp_path / "data") as gateways:
        server = RedisServer(parse_url(f"kv://{gateways.cluster.sites[0].address}", timeout=60))
        port = await server.start("127.0.0.1", 0, Credentials(served))

        async def serial():
            options = {"ssl": True, "ssl_ca_certs": certs / "ca.crt"}
            async with Redis(host="127.0.0.1", port=port, **options) as db:
                assert await db.set("a", b"x" * 500_000)
                assert await db.get("a") == b"x" * 500_000
                channel = db.connection_pool._available_connections[0]._writer
                return channel.get_extra_info("peercert")["serialNumber"]

        first = await serial()
        with pytest.raises(exceptions.ConnectionError, match="certificate"):
            await Redis(host="127.0.0.1", port=port, ssl=True, retry=ONCE).ping()
        with pytest.raises(exceptions.ConnectionError):
            await Redis(host="127.0.0.1", port=port, retry=ONCE).ping()
        create_service_certificate(certs, served, ["127.0.0.1"])
        while await serial() == first:
            pass
        await server.close()


async def test_a_cluster_without_tokens_takes_no_password(tmp_path):
    async with running_gateways(tmp_path) as gateways:
        db = await gateways.client(await gateways.open(), password="some", protocol=2, retry=ONCE)
        with pytest.raises(AuthenticationError):
            await db.get("a")
