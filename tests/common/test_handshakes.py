"""The port for TLS while many clients connect."""

import asyncio
import itertools
import socket
from collections import Counter
from types import SimpleNamespace

import pytest

from kvstore.common import handshakes
from kvstore.common.listening import Listener
from kvstore.security.certificates import create_authority, create_node_certificate
from kvstore.security.tls import Credentials, client_context
from tests.support.task_failures import fail_task
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


@pytest.fixture
def server_context(tmp_path):
    create_authority(tmp_path)
    create_node_certificate(tmp_path, tmp_path / "node", ["127.0.0.1"])
    return Credentials(tmp_path / "node").server


@pytest.mark.parametrize(("cost_s", "at_once"), [(0.04, 1), (0.008, 4)])
async def test_an_iteration_starts_as_many_handshakes_as_fit_its_budget(
    tmp_path, server_context, monkeypatch, cost_s, at_once
):
    clock = itertools.cycle([0, cost_s / 3])  # a handshake has three steps
    monkeypatch.setattr(handshakes, "time", SimpleNamespace(thread_time=lambda: next(clock)))
    monkeypatch.setattr(handshakes, "_SMOOTHING", 1)
    loop = asyncio.get_running_loop()
    iteration, begun = 0, []

    def count():
        nonlocal iteration
        iteration += 1
        loop.call_soon(count)

    def make():
        begun.append(iteration)
        return asyncio.Protocol()

    sock = socket.create_server(("127.0.0.1", 0))
    sock.setblocking(False)
    listener = Listener([sock], make, server_context, allows_plain=False, refusal=b"")
    listener.serve()
    count()
    context = client_context(tmp_path)
    for clients in (1, 8):  # the first is measured
        writers = [(await asyncio.open_connection(*sock.getsockname()))[1] for _ in range(clients)]
        await asyncio.gather(*[w.start_tls(context, server_hostname="127.0.0.1") for w in writers])
        await asyncio.sleep(0.001)
        for writer in writers:
            writer.close()
            await writer.wait_closed()
    await listener.close()
    assert set(Counter(begun[1:]).values()) == {at_once}


async def test_a_client_that_left_while_it_waited_gets_no_handshake(tmp_path, server_context):
    begun = 0

    def make():
        nonlocal begun
        begun += 1
        return asyncio.Protocol()

    sock = socket.create_server(("127.0.0.1", 0))
    sock.setblocking(False)
    for _ in range(20):
        with socket.create_connection(sock.getsockname()) as gone:
            gone.sendall(b"\x16")
    listener = Listener([sock], make, server_context, allows_plain=False, refusal=b"")
    listener.serve()
    _, writer = await asyncio.open_connection(
        *sock.getsockname(), ssl=client_context(tmp_path), server_hostname="127.0.0.1"
    )
    writer.close()
    await listener.close()
    assert begun == 1


async def test_connections_are_accepted_after_the_listener_has_failed(server_context, caplog):
    sock = socket.create_server(("127.0.0.1", 0))
    sock.setblocking(False)
    listener = Listener(
        [sock], asyncio.Protocol, server_context, allows_plain=False, refusal=b"use TLS"
    )
    listener.serve()
    await fail_task("listener")
    await until(lambda: "listener has failed" in caplog.text, "the failure is logged")
    reader, writer = await asyncio.open_connection(*sock.getsockname())
    writer.write(b"plain")
    assert await reader.read() == b"use TLS"
    writer.close()
    await listener.close()
