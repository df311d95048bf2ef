"""The certificate of a replica or a gateway gives no rights, and does not pass as a node's."""

import asyncio
import shutil
import ssl
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from click.testing import CliRunner

import kvstore
from kvstore.cli.admin import ask_http
from kvstore.cli.certs import certs as certs_command
from kvstore.errors import SetupError, Unavailable
from kvstore.security.certificates import read_certificate
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tls import Credentials, client_context
from tests.support.certificates import handshake
from tests.support.virtual_time import to_virtual_thread
from tests.support.waiting import WAIT_S


def run(*arguments):
    result = CliRunner().invoke(certs_command, [*map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == 0, result.output


@pytest.fixture(params=["new", "renewed"])
def service(request, tmp_path) -> Path:
    """The folder of a service certificate. Its parent is the folder of the CA."""
    run("init", "--certs", tmp_path)
    run("service", "gpu1", "--host", "127.0.0.1", "--host", "localhost", "--certs", tmp_path)
    if request.param == "renewed":
        before = (tmp_path / "gpu1/node.crt").read_bytes()
        for step in ("add-authority", "renew", "drop-old-authority"):
            run(step, "--certs", tmp_path)
        assert (tmp_path / "gpu1/node.crt").read_bytes() != before
    run("node", "n1", "--host", "localhost", "--certs", tmp_path)
    return tmp_path / "gpu1"


@asynccontextmanager
async def listening_with(folder):
    """Listen with a certificate. Yield the address, and the bytes that callers have sent."""
    received = bytearray()

    async def record(reader, writer):
        with suppress(OSError):
            received.extend(await reader.read(65_536))
        writer.transport.abort()

    context = Credentials(folder).http
    async with await asyncio.start_server(record, "127.0.0.1", 0, ssl=context) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", received


def test_it_cannot_be_used_to_call_a_node(service):
    node = NodeSecurity(service.parent / "n1")
    with pytest.raises(ssl.SSLCertVerificationError, match="purpose"):
        handshake(Credentials(service).peer, node.credentials.server)
    name = read_certificate(service / "node.crt").name
    assert "requires authentication" in node.guard.admit("", name, "127.0.0.1").detail


def test_a_node_neither_starts_with_it_nor_reloads_it(service):
    with pytest.raises(SetupError, match="kvstore certs node"):
        NodeSecurity(service)
    node = NodeSecurity(service.parent / "n1").credentials
    shutil.copytree(service, service.parent / "n1", dirs_exist_ok=True)
    assert "kvstore certs node" in node.refresh()
    channel, _ = handshake(client_context(service), node.server)
    assert ("DNS", "kvstore-node") in channel.getpeercert()["subjectAltName"]


def test_it_lacks_the_host_name_by_which_proxies_verify_nodes(service):
    channel, _ = handshake(client_context(service), Credentials(service).http)
    hosts = {host for _, host in channel.getpeercert()["subjectAltName"]}
    assert hosts == {"127.0.0.1", "localhost"}
    with pytest.raises(SetupError, match="only nodes"):
        run("service", "gpu2", "--host", "KVstore-node", "--certs", service.parent)
    assert not (service.parent / "gpu2").exists()


@pytest.mark.virtual_time
@pytest.mark.parametrize("trust", ["certs={}", "tls=true"])
async def test_clients_send_nothing_to_a_server_that_has_it(service, trust, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(service / "ca.crt"))
    refusal = "its certificate is that of a gateway or a model replica"
    async with listening_with(service) as (address, received):
        url = f"kv://secret@{address}/?{trust.format(service)}"

        def blocking():
            with kvstore.connect(url) as db:
                db.put("k", "private", timeout=0.5)

        with pytest.raises(Unavailable, match=refusal):
            await to_virtual_thread(blocking)
        async with kvstore.connect_async(url) as db:
            with pytest.raises(Unavailable, match=refusal):
                await db.put("k", "private", timeout=0.5)
        monkeypatch.setenv("KVSTORE_URL", url)
        (answer,) = await ask_http([address], "/v1/cluster", WAIT_S)
        assert refusal in answer.error
        assert answer.of_credentials
    assert received == b""
