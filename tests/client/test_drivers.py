"""The blocking client answers the usual get and put without a flow. Both ways must end alike."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client import driver as driver_module
from kvstore.client.exchange import Broken, Exchange, NotSent, Reply, Send, TimedOut
from kvstore.client.sync import Client
from kvstore.cluster.operations import Absent, Code, Conflict, Done, Failed, Found, Put, Stale
from kvstore.cluster.records import encode_record
from kvstore.errors import KVError
from tests.support.client_bench import COMMITTED, NEWER, REFUSED, UNKNOWN, Bench

VALUE = Found(encode_record(NEWER, b"\x2a"))
DAMAGED = Found(VALUE.record[:-1] + b"\x2b")
ANSWERS = (
    *(VALUE, DAMAGED, Absent(), Done(NEWER), Conflict(b""), Stale(COMMITTED), REFUSED, UNKNOWN),
    *(Failed(Code.OVERLOADED, "full", 10), Failed(Code.WRONG_TYPE, "no number"), []),
    *(Broken("reset"), TimedOut("silence"), NotSent("refused")),
    NotSent("no token", permanent=True, of_credentials=True),
)


class ScriptedTransport:
    """Gives prepared replies."""

    def __init__(self, bench: Bench, replies: list[Any]) -> None:
        self._bench = bench
        self._replies = replies

    def exchange(self, sends: list[Send], deadline: float) -> list[Reply]:
        step = Exchange(sends, deadline)
        return [self._bench.reply(send, step, self._replies) for send in sends]


class ShortTransport(ScriptedTransport):
    """Has connections that are free."""

    def ask(self, address: str, request: Any, deadline: float) -> Reply | None:
        return self.exchange([Send(address, request)], deadline)[0]


@given(
    st.sampled_from(["get", "put"]),
    st.lists(st.sampled_from(ANSWERS), max_size=5),
    st.floats(0.01, 20),
    st.sampled_from([{}, {"if_absent": True}, {"ttl": 5}, {"content_type": "text/plain"}]),
)
def test_a_call_without_a_flow_ends_like_one_with(
    method: str, script: list[Any], seconds: float, options: dict[str, Any]
) -> None:
    def story(make: type[ScriptedTransport]) -> tuple[Any, ...]:
        bench, replies = Bench(), [*script, *[VALUE if method == "get" else Done(NEWER)] * 99]
        bench.core.client_id = 7
        db = Client(bench.core, make(bench, replies), timeout=seconds)  # type: ignore[arg-type]

        def sleep(pause: float) -> None:
            bench.time += max(pause, 1e-6)

        with patch.object(driver_module, "time", SimpleNamespace(sleep=sleep)):
            try:
                end = db.get("k") if method == "get" else db.put("k", b"v", **options)
            except KVError as error:
                end = type(error), str(error)
        requests = [
            (send.address, msgspec.structs.replace(send.frame, id=0))  # type: ignore[type-var]
            for send in bench.sent
        ]
        return end, requests, bench.time, len(replies)

    assert story(ShortTransport) == story(ScriptedTransport)


def test_options_reach_the_node_without_a_flow() -> None:
    bench = Bench()
    db = Client(bench.core, ShortTransport(bench, [Done(NEWER)]), timeout=5)  # type: ignore[arg-type]
    assert db.put("k", b"v", ttl=2, if_absent=True, content_type="text/plain") == "1.7.6"
    (request,) = bench.requests()
    (put,) = request.ops
    assert isinstance(put, Put)
    assert (put.content_type, put.ttl_ms, put.expect) == ("text/plain", 2_000, b"")
