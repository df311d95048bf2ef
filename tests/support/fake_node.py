"""A node in a dictionary, without replication, for tests of the ports.

It carries out every operation (`dict_store`). So a port that is tested with it gets the answers of
a real cluster. Set `fail` to inject faults.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import cache
from random import Random

import msgspec

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.operations import (
    Code,
    Failed,
    Get,
    Operation,
    Result,
)
from kvstore.cluster.replication.changes import WatchState
from kvstore.cluster.topology.changes import TopologyChange, apply_change
from kvstore.cluster.topology.codec import found_topology
from kvstore.cluster.topology.document import Node as Member
from kvstore.cluster.topology.document import Topology
from kvstore.common.traffic import Traffic
from kvstore.errors import OutcomeUnknown, Unavailable
from kvstore.node.clock import SystemClock
from kvstore.node.dialling import Dialler
from kvstore.node.ports.sampler import Sampler
from kvstore.node.status.held_slots import HeldSlots, slot_bits
from kvstore.node.status.history import History
from kvstore.node.status.node_report import make_report
from kvstore.node.status.placement_records import (
    ConfigStatus,
    LossStatus,
    MovesStatus,
    MoveStatus,
    Newcomer,
    PlannedChange,
    PlanStatus,
    QuorumsStatus,
    ShareStatus,
    TopologyNode,
    TopologyStatus,
)
from kvstore.node.status.status_records import MemberStatus, NodeStatus, SlotStatus
from kvstore.node.watching import Listener, Watching
from kvstore.security.access import EVERYTHING, Access, Gate
from kvstore.security.node_security import NodeSecurity
from kvstore.wire.protocol import Request, Response, RouteNode, Routes, SlotTold, Watch, Watched
from tests.support.dict_store import DictStore

BALLOT = Ballot(1, 7)


class FakeWatching(Watching):
    """Accepts watches of every slot, and never has an event."""

    def subscribe(self, listener: Listener, watch: Watch) -> None:
        listener.send(Watched([SlotTold(slot, WatchState.STARTED, 7, 0) for slot in watch.slots]))


@cache
def _first_topology():
    node = Member(BALLOT.node, "n1", "127.0.0.1:7401", "127.0.0.1:8401", "a")
    return found_topology("c1", "test", [node], slot_count=64)


class FakeOperator:
    """The topology of a cluster of one; no other node learns of its changes."""

    def __init__(self, fail: Callable[[Operation], Result | None]) -> None:
        self.fail = fail
        self.document = _first_topology()

    def topology(self) -> TopologyStatus:
        now = self.document
        nodes = [
            TopologyNode(
                *(n.id, n.name, n.address, n.http_address, n.zone, n.weight, n.state, n.joined)
            )
            for n in now.nodes
        ]
        return TopologyStatus(
            *(now.cluster_name, now.cluster_id, now.epoch, now.slot_count, now.replicas),
            *(now.paused, now.copy_bytes_per_s, now.away_after_s, ["n1"], nodes),
        )

    async def moves(self) -> MovesStatus:
        move = MoveStatus(5, "copying", ["n1"], ["n2"], ["n1", "n2"], True, 10, 1)
        return MovesStatus("n1", 1, False, 1_000, 1, 1, 100, 10, 0, [move])

    def quorums(self) -> QuorumsStatus:
        configs = [ConfigStatus([[BALLOT.node]], [], 65, True)]
        return QuorumsStatus(
            "n1", self.document.epoch, 65, 65, configs, 0, [], [LossStatus("node", ["n1"], 65)]
        )

    async def change(self, change: TopologyChange, timeout_ms: int) -> TopologyStatus:
        failed = self.fail(Get(b"topology"))
        if isinstance(failed, Failed):
            if failed.code is Code.UNKNOWN:
                raise OutcomeUnknown(failed.detail, "")
            raise Unavailable(failed.detail)
        self.document = apply_change(self.document, change)
        return self.topology()

    async def plan(self, change: PlannedChange) -> PlanStatus:
        if not isinstance(change, Newcomer):
            apply_change(self.document, change)
        share = ShareStatus("n1", 64, 64, 64, 64, 0, 0)
        return PlanStatus("because", 0, 0, 0, 0.0, [share])


class FakeNode(DictStore):
    """One node that has all slots."""

    def __init__(self, slot_count: int = 64, now_ms: Callable[[], int] = lambda: 1_000) -> None:
        super().__init__(slot_count, BALLOT, now_ms)
        self.security = NodeSecurity()
        self.requests: list[Request] = []
        self.fail: Callable[[Operation], Result | None] = lambda op: None
        self.ready = True
        self.room_bytes: int | None = None
        self.watching: Watching = FakeWatching(None, slot_count, now_ms, lambda: None)
        self.traffic = Traffic()
        self.sampler = Sampler(Random(0))
        self.operator_ = FakeOperator(lambda op: self.fail(op))

    @property
    def id(self) -> int:
        return BALLOT.node

    @property
    def name(self) -> str:
        return "n1"

    dialler = Dialler()
    clock = SystemClock()
    history = History(clock, lambda: 0, dict, list)

    @property
    def topology(self) -> Topology:
        return msgspec.structs.replace(self.operator_.document, slot_count=self.slot_count)

    async def submit(
        self, request: Request, access: Access = EVERYTHING, lower_answer_limit: int = 0
    ) -> Response:
        await asyncio.sleep(0)
        gate = Gate(access, request)
        request = gate.admitted
        self.requests.append(request)
        results: list[Result] = []
        for index, op in enumerate(request.ops):
            offset = request.offsets[index] if request.offsets else index
            results.append(self.once(op, (request.client, request.number + offset)))
        return gate.answer(Response(request.id, results, {}))

    def submit_together(self, request: Request, access: Access = EVERYTHING) -> Awaitable[Response]:
        return self.submit(request, access)

    def possible_tables(self, key: bytes) -> list[bytes]:
        return []

    def overload(self, request: Request) -> Failed | None:
        return None

    @property
    def board(self) -> FakeNode:
        return self

    @property
    def operator(self) -> FakeOperator:
        return self.operator_

    def routes(self, id: int = 0, source: int = 0, since: int = 0) -> Routes:  # noqa: A002
        node = RouteNode(self.id, self.name, "127.0.0.1:7401", "127.0.0.1:8401", "a", "alive")
        nothing = bytes(20 * self.slot_count)
        primaries = bytes(2 * self.slot_count)
        return Routes(
            *(id, "c1", "test", 3, self.slot_count, [node], primaries, nothing),
            room_bytes=self.room_bytes,
            readable=(b"",),
        )

    def members(self) -> list[MemberStatus]:
        count = self.slot_count
        alive = ("127.0.0.1:7401", "127.0.0.1:8401", "a", "alive", 0, count, count)
        return [MemberStatus(self.id, self.name, *alive)]

    def leader_of(self, slot: int) -> int:
        return self.id

    def slot_status(self, slot: int) -> SlotStatus:
        return SlotStatus(slot, ["n1"], [], "n1", "primary", "1.7", self.sequence, self.sequence)

    def not_ready_reason(self) -> str:
        return "" if self.ready else "slot 5 has no primary"

    async def report(self, since_s):
        return await make_report(self, self.operator, self.history, since_s)

    def slots(self) -> HeldSlots:
        return HeldSlots(slot_bits(range(self.slot_count)))

    def down(self) -> dict[str, str]:
        return {}

    def unlinked(self) -> list[str]:
        return []

    def status(self) -> NodeStatus:
        reason = self.not_ready_reason()
        slots = self.slot_count
        return NodeStatus(
            id=self.id,
            name=self.name,
            version="0.1.0",
            ready=self.ready,
            not_ready_reason=reason,
            uptime_ms=5_000,
            keys_estimate=len(self.records),
            disk_bytes=4_096,
            memory_bytes=1_048_576,
            slots_led=slots,
            slots_held=slots,
            requests_in_flight=0,
            reads_total=3,
            writes_total=self.sequence,
            syncs_total=2,
            sync_ms_mean=1.5,
            sync_ms_recent=1.5,
            problems=[],
        )

    def once(self, op: Operation, id_: tuple[int, int]) -> Result:
        return self.fail(op) or super().once(op, id_)


class SlowNode(FakeNode):
    """Answers when the test allows it."""

    def __init__(self) -> None:
        super().__init__()
        self.go_on = asyncio.Event()
        self.has_request = False
        self.cancelled = False

    async def submit(
        self, request: Request, access: Access = EVERYTHING, lower_answer_limit: int = 0
    ) -> Response:
        self.has_request = not self.go_on.is_set()
        try:
            await self.go_on.wait()
        except asyncio.CancelledError:
            self.cancelled = True
            raise
        return await super().submit(request, access)
