"""A node's ports leave descriptors for its store, and answer the liveness probe when full."""

import asyncio
import errno
import socket
from contextlib import AsyncExitStack

import pytest
import yaml

from kvstore.common import listening
from kvstore.common.listening import Listener
from kvstore.common.traffic import Metrics
from kvstore.http import App, HttpSettings, connection, start_http
from kvstore.security.certificates import create_authority, create_node_certificate
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tls import client_context
from kvstore.server.process import STORE_FILES_MAX, connection_limit_for, handshake_limit_for
from tests.support.cluster_harness import running_cluster
from tests.support.http_harness import RawConnection
from tests.support.paths import ROOT
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

HOST = "127.0.0.1"


@pytest.fixture
async def site(tmp_path):
    create_authority(tmp_path)
    certs = tmp_path / "certs"
    create_node_certificate(tmp_path, certs, [HOST])
    async with running_cluster(tmp_path, "", security=lambda: NodeSecurity(certs)) as cluster:
        yield cluster.sites[0]


@pytest.fixture
async def stack():
    async with AsyncExitStack() as stack:
        yield stack


async def http_port(stack, site, **settings):
    runner = await start_http(App(site.node, Metrics(), HttpSettings(**settings)), HOST, 0)
    stack.push_async_callback(runner.cleanup)
    return runner


async def connect(stack, port, tls):
    reader, writer = await asyncio.open_connection(HOST, port, ssl=tls)
    stack.callback(writer.transport.abort)
    return RawConnection(reader, writer)


@pytest.mark.parametrize("files", [1_024, 2_048, 4_096, 16_384, 65_536])
def test_connections_and_handshakes_leave_the_store_its_files(files):
    connections = connection_limit_for(files)
    of_ports = connections * 9 // 8 + min(connections, 4_096) + 2 * handshake_limit_for(files)
    assert of_ports + STORE_FILES_MAX <= files


async def test_clients_beyond_the_handshake_limit_wait_in_the_backlog(site, stack):
    runner = await http_port(stack, site, handshakes_max=2)
    for _ in range(5):
        stack.enter_context(socket.create_connection((HOST, runner.port)))
    await until(lambda: runner._listener._pending, "some are accepted")
    assert len(runner._listener._pending) == 2


@pytest.mark.parametrize("is_http", [True, False])
async def test_refused_tls_clients_that_stay_hold_no_descriptors(
    site, stack, tmp_path, monkeypatch, is_http
):
    monkeypatch.setattr(connection, "REFUSED_CONNECTIONS_MAX", 0)
    runner = await http_port(stack, site, connections_max=0)
    site.startup.port.connections_max = 0
    began = asyncio.get_running_loop().time()
    sock = stack.enter_context(
        socket.create_connection((HOST, runner.port if is_http else site.port))
    )
    tls = client_context(tmp_path)
    stack.enter_context(await asyncio.to_thread(tls.wrap_socket, sock, server_hostname=HOST))
    metrics = runner._app.metrics
    port = site.startup.port
    await until(lambda: metrics.refusals or port.connections or port._refusals, "it is refused")
    await until(lambda: not (runner._connections or port.connections), "it is closed")
    assert asyncio.get_running_loop().time() - began < 10


async def test_a_failing_accept_is_logged_once_and_tried_again(monkeypatch):
    warnings = []
    failures = 3

    class Exhausted(socket.socket):
        def accept(self):
            nonlocal failures
            failures -= 1
            if failures >= 0:
                raise OSError(errno.EMFILE, "Too many open files")
            return super().accept()

    monkeypatch.setattr(listening._log, "warning", lambda _, **facts: warnings.append(facts))
    sock = Exhausted()
    sock.setblocking(False)
    sock.bind((HOST, 0))
    listener = Listener([sock], asyncio.Protocol, None)
    listener.serve()
    with socket.create_connection(sock.getsockname()):
        await until(lambda: failures < 0, "the connection is accepted")
    await listener.close()
    (facts,) = warnings
    assert "many open files" in facts["reason"]


@pytest.mark.parametrize("probe", ["startupProbe", "livenessProbe"])
async def test_the_probes_of_kubernetes_pass_while_the_http_port_is_full(
    site, stack, tmp_path, probe
):
    *_, pods = yaml.safe_load_all((ROOT / "deploy/kubernetes/ringkv.yaml").read_text())
    (container,) = pods["spec"]["template"]["spec"]["containers"]
    asked = container[probe]["httpGet"]
    runner = await http_port(stack, site, connections_max=0)
    port = {"http": runner.port, "clients": site.port}[asked["port"]]
    kubelet = await connect(stack, port, client_context(tmp_path))
    await kubelet.send(f"GET {asked['path']} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    answer = await kubelet.answer()
    assert (answer.status, answer.json) == (200, {"status": "live"})
