"""Reads parts of large values from other replicas if their node is slow.

The replies that have arrived show a speed that the client's own link can reach. A reply is *late*
once that speed would have delivered all outstanding parts `LATE_FACTOR` times. So if the client's
own link is the slow one, replies are rarely late, and little is sent twice.

For the next `AVOID_S`, the parts of a late node are requested from other nodes, and no further
reply counts as late. The nodes that were on time are asked first, because the rest may be slower
still. A part that no other node delivers is read from the late one.
"""

from collections.abc import Sequence
from contextlib import closing
from math import inf
from typing import Final

from msgspec.structs import replace

from kvstore.client.core import ClientCore, Outcome
from kvstore.client.exchange import LATE, Exchange, Flow, Reply, Send
from kvstore.client.large_values.uploads import STEP_TIMEOUT_S_MIN
from kvstore.cluster.large_values import PART_BYTES
from kvstore.cluster.operations import Found, Get, Operation
from kvstore.cluster.placement.slots import slot_of
from kvstore.wire.protocol import Request, Response

LATE_FACTOR: Final = 3
LATE_S_MIN: Final = 1.0
"""No reply is late before this time, which a healthy node may need for a cold disk."""

AVOID_S: Final = 30.0

OTHER_NODES_MAX: Final = 24
"""Limit on the nodes that are asked for a part. Clients do not know which nodes have replicas."""


class _Downloads:
    """What all downloads of one client share. A race between threads only blurs an estimate."""

    def __init__(self) -> None:
        self.steps: set[_Step] = set()
        self.received_bytes = 0
        self.slow_nodes: set[str] = set()
        self.fast_nodes: set[str] = set()
        self.slow_until = -inf


class _Step:
    """One exchange of requests for parts, which learns from its replies when the rest is late."""

    def __init__(self, core: ClientCore, downloads: _Downloads, size_bytes: int) -> None:
        self._now = core.now
        self._downloads = downloads
        self._begun = core.now()
        self._received_before = downloads.received_bytes
        self.size_bytes = size_bytes

    def note_reply(self, reply: Reply) -> float:
        """Count the bytes of a reply, and return the seconds until the other replies are late."""
        downloads = self._downloads
        results = reply.results if isinstance(reply, Response) else []
        downloads.received_bytes += sum(len(each.record) for each in results if type(each) is Found)
        received = downloads.received_bytes - self._received_before
        if received < PART_BYTES:  # a slow link may let that much pass in one burst
            return inf
        outstanding = sum(step.size_bytes for step in downloads.steps.copy())
        elapsed_s = self._now() - self._begun
        needed_s = elapsed_s * max(1.0, outstanding / received)
        return max(LATE_S_MIN, LATE_FACTOR * needed_s) - elapsed_s


def read_parts(core: ClientCore, keys: list[bytes], deadline: float) -> Flow[list[Outcome]]:
    """Read parts that any replica may answer for, and return their outcomes in order."""
    downloads = core.process_local(_Downloads)
    found: dict[bytes, Outcome] = {}
    if core.now() >= downloads.slow_until:
        found = yield from _read_until_late(core, downloads, keys, deadline)
        deadline = max(deadline, core.now() + STEP_TIMEOUT_S_MIN)
    if missing := [key for key in keys if key not in found]:
        found |= yield from _read_elsewhere(core, downloads, missing, deadline)
        deadline = max(deadline, core.now() + STEP_TIMEOUT_S_MIN)
    if missing := [key for key in keys if key not in found]:
        found |= zip(missing, (yield from _read(core, missing, deadline)), strict=True)
    return [found[key] for key in keys]


def _read(core: ClientCore, keys: list[bytes], deadline: float) -> Flow[list[Outcome]]:
    ops: list[Operation] = [Get(key, eventual=True) for key in keys]
    slots = [slot_of(key, core.table.slot_count) for key in keys]
    return core.execute(ops, slots, deadline, size_bytes=len(keys) * PART_BYTES)


def _read_until_late(
    core: ClientCore, downloads: _Downloads, keys: list[bytes], deadline: float
) -> Flow[dict[bytes, Outcome]]:
    """Read parts with the usual retries. If a node is late, note it and return what has arrived."""
    found: dict[bytes, Outcome] = {}
    with closing(_read(core, keys, deadline)) as flow:
        try:
            action = next(flow)
            while True:
                if not isinstance(action, Exchange):
                    action = flow.send((yield action))
                    continue
                step = _Step(core, downloads, (len(keys) - len(found)) * PART_BYTES)
                sends = [replace(send, on_reply=step.note_reply) for send in action.sends]
                try:
                    downloads.steps.add(step)
                    replies = yield Exchange(sends, action.deadline)
                finally:
                    downloads.steps.discard(step)
                found |= _found_in(sends, replies)
                pairs = [*zip(sends, replies, strict=True)]
                late = {send.address for send, reply in pairs if reply is LATE}
                if late:
                    downloads.slow_nodes = late
                    downloads.fast_nodes = {
                        send.address for send, reply in pairs if isinstance(reply, Response)
                    }
                    downloads.slow_until = core.now() + AVOID_S
                if core.now() < downloads.slow_until:  # also if another download has noticed it
                    return found
                action = flow.send(replies)
        except StopIteration as stop:
            return dict(zip(keys, stop.value, strict=True))


def _read_elsewhere(
    core: ClientCore, downloads: _Downloads, keys: list[bytes], deadline: float
) -> Flow[dict[bytes, Outcome]]:
    """Ask other nodes in turn for the parts whose primary is slow; return those that they have."""
    table = core.table
    slow_nodes = downloads.slow_nodes
    wanted = [key for key in keys if table.primaries[slot_of(key, table.slot_count)] in slow_nodes]
    others = [
        node for node in table.addresses if node not in slow_nodes and node not in table.avoided
    ]
    core.chance.shuffle(others)
    others.sort(key=lambda node: node not in downloads.fast_nodes)
    found: dict[bytes, Outcome] = {}
    for address in others[:OTHER_NODES_MAX]:
        missing = [key for key in wanted if key not in found]
        if not missing or core.now() >= deadline:
            break
        sends = [core.replica_read(address, missing, len(missing) * PART_BYTES)]
        found |= _found_in(sends, (yield Exchange(sends, deadline)))
    return found


def _found_in(sends: Sequence[Send], replies: Sequence[Reply]) -> dict[bytes, Outcome]:
    return {
        op.key: result
        for send, reply in zip(sends, replies, strict=True)
        if isinstance(send.frame, Request) and isinstance(reply, Response)
        for op, result in zip(send.frame.ops, reply.results, strict=False)
        if type(op) is Get and type(result) is Found
    }
