"""A model gateway stops both of its ports at the same time."""

import queue
import re
import socket
from urllib.parse import urlsplit

import pytest

from tests.support.model_services import services
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long


def test_an_open_grpc_call_does_not_postpone_the_grace_period_of_http(url, tmp_path):
    import grpc

    def is_http_closed():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", urlsplit(gateway.url).port)) != 0

    with services(url, tmp_path) as running:
        gateway = running.gateway("--grpc-port", "0", "--grace", "1h")
        address = re.search('"grpc": "([^"]*)"', gateway.log.read_text())[1]
        with grpc.insecure_channel(address) as channel:
            grpc.channel_ready_future(channel).result()
            chat = channel.stream_unary("/ringkv.models.v1.Models/Chat")
            messages = queue.Queue()
            call = chat.future(iter(messages.get, None))
            assert chat.future(iter([b""])).exception()  # so the first call has arrived too
            gateway.process.terminate()
            try:
                wait_for(is_http_closed, "the HTTP port is closed")
                assert not call.done()
            finally:
                messages.put(None)
        assert gateway.process.wait() == 0
