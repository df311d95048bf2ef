"""Replacing the topology document, with a slot that gives scripted answers."""

from random import Random

import pytest

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.operations import Code, Conflict, Done, Failed, Result, Stale
from kvstore.cluster.records import pack_version
from kvstore.cluster.topology.document import Node, Topology
from kvstore.errors import OutcomeUnknown, Unavailable
from kvstore.node.membership.topology_record import TopologyRecord
from kvstore.wire.protocol import Request, Response

pytestmark = pytest.mark.virtual_time

READ, NEWER = pack_version(Ballot(1, 1), 2), pack_version(Ballot(2, 2), 11)


class FakeClock:
    """A clock that advances by a millisecond with each reading."""

    ms = 0

    def now_ms(self) -> int:
        self.ms += 1
        return self.ms

    def cpu_ms(self) -> int:
        return 0

    def unix_ms(self) -> int:
        return self.ms


class Slot:
    """Gives scripted answers to the first attempts, and repeats the last one."""

    def __init__(self, *answers: Result) -> None:
        self._answers = list(answers)
        self.requests: list[Request] = []

    async def submit(self, request: Request) -> Response:
        self.requests.append(request)
        answer = self._answers[min(len(self.requests), len(self._answers)) - 1]
        return Response(request.id, [answer], {})


async def replace(slot: Slot) -> bool:
    node = Node(1, "n1", "n1:7401", "n1:8401", "", 1.0)
    topology = Topology("c", "test", 1, 8, 3, (node,))
    record = TopologyRecord(slot.submit, FakeClock(), Random(1))
    return await record.replace(topology, READ, 1_000)


async def test_a_document_older_than_the_key_log_can_be_replaced() -> None:
    slot = Slot(Stale(NEWER), Done(NEWER))
    assert await replace(slot)
    first, second = slot.requests
    assert (first.seen, second.seen) == ([READ], [NEWER])
    assert second.number != first.number
    assert not second.retry
    assert second.ops == first.ops


@pytest.mark.parametrize("refusal", [Code.OVERLOADED, Code.UNAVAILABLE])
async def test_an_attempt_after_a_refusal_is_a_first_attempt(refusal) -> None:
    """R5: a retry that is older than the key log would get only "outcome unknown"."""
    slot = Slot(Failed(refusal, "not now"), Stale(NEWER), Done(NEWER))
    assert await replace(slot)
    assert not any(request.retry for request in slot.requests)


async def test_every_attempt_after_an_unknown_outcome_is_a_retry() -> None:
    slot = Slot(Failed(Code.UNKNOWN, "no answer"), Failed(Code.OVERLOADED, "not now"))
    with pytest.raises(OutcomeUnknown):
        await replace(slot)
    first, *later = slot.requests
    assert len(later) > 1
    assert {(request.number, request.retry) for request in later} == {(first.number, True)}


async def test_a_document_that_another_has_replaced_is_left_alone() -> None:
    assert not await replace(Slot(Stale(NEWER), Conflict(NEWER)))


async def test_replacing_the_document_fails_if_every_attempt_is_stale() -> None:
    with pytest.raises(Unavailable):
        await replace(Slot(Stale(NEWER)))
