"""A full node refuses requests without decoding them, with the answers that they would get."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.operations import Atomic, Code, Delete, Failed, Found, Get, Incr, Put
from kvstore.node.ports.load_shedding import LoadShedder, head_of
from kvstore.node.ports.quota import Quota
from kvstore.node.routing.admission import Admission
from kvstore.wire.frames import LENGTH_BYTES, encode_frame
from kvstore.wire.protocol import Request, Response, RouteQuery
from tests.support.node_harness import RAW, running
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

OPERATIONS = st.sampled_from(
    [Put(b"k", RAW), Delete(b"k"), Incr(b"n", -1), Get(b"k"), Atomic([Put(b"a", RAW)])]
)
NUMBERS = st.integers(0, 2**62)


@given(NUMBERS, st.integers(1, 600_000), st.lists(OPERATIONS, max_size=20), st.booleans())
def test_head_of_reads_the_first_fields_of_a_request(
    number: int, timeout_ms: int, operations: list[Put], system: bool
) -> None:
    seen = [bytes(20)] * len(operations)
    request = Request(
        number, number, number, True, timeout_ms, 1, list(operations), seen, [], system
    )
    head = head_of(encode_frame(request)[LENGTH_BYTES:])
    assert head is not None
    assert (head.id, head.timeout_ms, head.system) == (number, timeout_ms, system)
    assert len(head.ops) == len(operations)


DEEP = b"\x99\x46\1\1\1\xc2\1\0" + b"\x91" * 1_000_000 + b"\xc0\xc0"
"""A request with operations that no decoder follows."""


@pytest.mark.parametrize(
    "body", [b"", b"\x94", b"\x94\x46", encode_frame(RouteQuery(1))[4:], DEEP], ids=len
)
def test_a_frame_that_is_no_request_is_not_refused_early(body: bytes) -> None:
    assert head_of(body) is None


@given(st.lists(st.tuples(NUMBERS, st.integers(0, 40), st.sampled_from("ab")), max_size=5))
def test_a_cheap_refusal_equals_the_encoded_response(asked: list[tuple[int, int, str]]) -> None:
    reasons = {name: Failed(Code.OVERLOADED, name, 50) for name in "ab"}
    turning_away = LoadShedder(Admission(lambda: 0), Quota(), lambda _: None, now_ms=lambda: 0)
    for number, count, reason in asked:
        expected = Response(number, [reasons[reason]] * count, {})
        assert turning_away.answer(number, count, reasons[reason]) == encode_frame(expected)


async def test_a_full_node_refuses_requests_without_decoding_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running() as harness, harness.client() as wire:
        await wire.ask([Put(b"k", RAW)])
        node = harness.node
        node.admission.begin(1, 0)
        node.admission.limit = 1
        decoded: list[int] = []
        monkeypatch.setattr(
            "kvstore.node.ports.dispatcher.Dispatcher.dispatch", lambda *_: decoded.append(1)
        )
        requests = [
            Request(n, 0xC, n, False, 2_000, 0, [Put(b"k", RAW)] * (n + 1), []) for n in range(3)
        ]
        await wire.send(*requests)
        for request in requests:
            response = await wire.receive()
            assert isinstance(response, Response)
            assert response.id == request.id
            assert [type(result) for result in response.results] == [Failed] * len(request.ops)
        assert not decoded
        assert harness.refused == {"overloaded": 3}
        node.admission.end(1, 0, 1, served=True)
        await wire.send(requests[0])
        await until(lambda: bool(decoded), "there is room again")


async def test_a_full_node_serves_the_gets_that_need_no_router() -> None:
    async with running() as harness, harness.client() as wire:
        await wire.ask([Put(b"k", RAW)])
        harness.node.admission.begin(1, 0)
        harness.node.admission.limit = 1
        assert [*map(type, await wire.ask([Get(b"k")]))] == [Found]
        assert [*map(type, await wire.ask([Get(b"k", turn_ms=10)]))] == [Failed]
        assert harness.refused == {"overloaded": 1}


async def test_a_full_node_closes_a_connection_with_an_invalid_frame() -> None:
    async with running() as harness, harness.client() as wire:
        harness.node.admission.begin(1, 0)
        harness.node.admission.limit = 1
        bad = msgspec.msgpack.encode([70, "no number"])
        await wire.send_bytes(len(bad).to_bytes(LENGTH_BYTES, "big") + bad)
        assert (await wire.refusal()).reason == "frame"
