"""Tokens limit their callers and stay out of errors, and gateways do not open a cluster."""

import asyncio
import traceback

import pytest

import kvstore
from kvstore.cli.gateway_access import require_tokens
from kvstore.client.address import parse_url
from kvstore.client.credentials import ClientCredentials
from kvstore.errors import AuthError, SetupError
from kvstore.security.access import Access
from kvstore.security.certificates import create_node_certificate
from kvstore.security.guard import Refusal
from kvstore.security.identity import ADMIN_NAME, NODE_NAME
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tls import Credentials
from tests.support.certificates import administration, handshake, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.cluster_processes import command_here
from tests.support.waiting import WAIT_S, until

SECRET = "s3cr-t_" * 6 + "x"
TOKEN = f"0123456789ab.{SECRET}"


@pytest.mark.virtual_time
async def test_a_token_beside_the_administrators_key_has_only_its_own_rights(certs, tmp_path):
    async with running_cluster(tmp_path, "", security=lambda: NodeSecurity(certs / "node")) as one:
        (site,) = one.sites
        async with administration(site, certs) as record:
            token = await make_token(record, "shop", read=[b"shop:"])
        guard = site.security.guard
        await until(lambda: isinstance(guard.admit(token, "", "test"), Access), "it is known")
        url = f"kv://{token}@{site.address}/?certs={certs}"
        async with kvstore.connect_async(url, timeout=WAIT_S) as db:
            assert await db.get("shop:cart") is None
            with pytest.raises(AuthError):
                await db.get("salary")
        for certificate in (ADMIN_NAME, NODE_NAME):
            assert guard.admit(token, certificate, "test").name == "shop"
            assert isinstance(guard.admit(TOKEN, certificate, "test"), Refusal)


def test_a_client_with_a_token_shows_no_certificate(certs, tmp_path):
    create_node_certificate(certs, tmp_path, ["localhost"])

    def shows_certificate(credentials):
        _, server = handshake(credentials.context, Credentials(tmp_path).server)
        return bool(server.getpeercert())

    administrator = ClientCredentials(certs=certs)
    assert shows_certificate(administrator)
    assert not shows_certificate(ClientCredentials(TOKEN, certs))
    assert not shows_certificate(ClientCredentials(certs=certs, token_file=tmp_path / "empty"))
    assert not shows_certificate(administrator.for_caller(""))


@pytest.mark.parametrize("command", ["redis", "models gateway"])
def test_certificates_alone_do_not_open_a_gateway_to_other_machines(command, certs):
    host = "127.1"  # it does not count as loopback, but no other machine could reach it
    words = [*command.split(), "--host", host, "--port", "0", "--certs", str(certs / "node")]
    done = command_here(*words, url=f"kv://{TOKEN}@127.0.0.1:1")
    assert done.returncode == 2
    assert "does not require tokens" in done.stderr


@pytest.mark.virtual_time
async def test_a_gateway_waits_for_a_node_and_asks_it_whether_it_requires_tokens(certs, tmp_path):
    async with running_cluster(tmp_path, "", security=lambda: NodeSecurity(certs / "node")) as one:
        (site,) = one.sites
        target = parse_url(f"kv://{site.address}/?certs={certs}")
        await require_tokens(target, "0.0.0.0")
        await site.stop()
        waiting = asyncio.create_task(require_tokens(target, "0.0.0.0"))
        assert not (await asyncio.wait([waiting], timeout=3))[0]
        site.security = NodeSecurity(certs / "node", insecure=True)
        await site.start()
        with pytest.raises(SetupError, match="does not require tokens"):
            await waiting


@pytest.mark.parametrize(
    "url",
    [
        f"kvs://{TOKEN}@127.0.0.1:1",
        f"kv:/{SECRET}@127.0.0.1:1",
        f"{SECRET}@127.0.0.1:1",
        f"kv:///{SECRET}@127.0.0.1:1",
        f"kv://{SECRET}@127.0.0.1:1/path",
        f"kv://{TOKEN}:127.0.0.1:1",
        f"kv://{TOKEN}:1",
        f"kv://127.0.0.1:1/?token={TOKEN}",
        f"kv://%40{TOKEN}@127.0.0.1:1",
    ],
    ids=lambda url: url.replace(SECRET, "SECRET"),
)
def test_the_error_of_a_mistyped_url_has_no_token(url):
    with pytest.raises(kvstore.BadRequest) as caught:
        parse_url(url)
    assert SECRET not in "".join(traceback.format_exception(caught.value)) + repr(caught.value)


@pytest.mark.parametrize(
    "words",
    ["{}", "get a {}", "get a --timeout {}", "backup {}", "restore {}", "up --dir {}", "load {}"],
)
def test_the_error_of_a_command_has_no_token(words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    done = command_here(*words.format(f"kv:/{TOKEN}@127.0.0.1:1").split(), url="kv://127.0.0.1:1")
    assert done.returncode == 2
    assert SECRET not in done.stdout + done.stderr
    assert list(tmp_path.iterdir()) == []
