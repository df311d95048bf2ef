"""Groups of operations that are sent together in one request.

A *run* holds the operations that one request carries to one node. The id of an operation and its
``seen`` position never change between attempts (rule 5 of `protocol.md`). After an answer, the
operations that must be sent again become smaller runs.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvstore.client.reasons import Reason
from kvstore.client.routing import NOBODY
from kvstore.cluster.large_values import PART_BYTES, PARTS
from kvstore.cluster.limits import FRAME_BYTES_MAX, REQUEST_OPERATIONS_MAX
from kvstore.cluster.operations import READS, Atomic, Check, Failed, Get, Operation, Put, Scan

REQUEST_BYTES_SOFT_MAX: Final = FRAME_BYTES_MAX // 2
"""Maximum size of an atomic batch, in bytes. Such a batch cannot be split into requests."""

REQUEST_BYTES_TARGET: Final = FRAME_BYTES_MAX // 16
"""Target size of a request, in bytes; larger batches are split. A node decodes a request in one go,
and other clients wait meanwhile."""

_OPERATION_OVERHEAD_BYTES: Final = 64


@dataclass(slots=True)
class Run:
    """The operations of one request to one node, with their retry state.

    Attributes:
        client: The client's id.
        numbers: A sequence number for each operation. With `client`, it forms the operation's id.
        indices: The index of each operation in the caller's list of outcomes.
        slots: The slot of each operation.
        seen: For each operation, the newest committed log position of its slot that the client knew
            before the first attempt. To detect a duplicate, the primary searches its log for the
            operation's id from this position on. Empty if all operations are reads.
        primary: The address of the slots' primary, according to the routing table.
        retry: Whether to tell the node that these operation ids may have been sent before.
        ambiguous: Whether an earlier attempt has ended with an unknown outcome, as after a timeout.
        attempts: The number of attempts so far.
        unknowns: How many attempts a node answered with "outcome unknown".
        silences: How many attempts were sent, and got no answer.
        due: When to send the next attempt, on the client's clock.
        node_until: When the server-side timeout of the last attempt expires, on the client's clock.
        asked: The address of the node at which the last attempt failed.
        why: The error message of the last failure.
        reason: The reason code that belongs to `why`.
        refusals: The errors in the last reply, by the operation's index in this request.
        on_snapshot: If set, the request asks for a snapshot (rule 39 of `protocol.md`). Called with
            the number of the first results that a node has read at one moment.
    """

    client: int
    # Consecutive, unless the caller supplied the operation id (see `own_numbers`).
    numbers: Sequence[int]
    indices: list[int]
    ops: list[Operation]
    slots: list[int]
    seen: list[bytes]
    primary: str
    retry: bool = False
    ambiguous: bool = False
    attempts: int = 0
    unknowns: int = 0
    silences: int = 0
    due: float = 0.0
    node_until: float = 0.0
    asked: str = NOBODY
    why: str = ""
    reason: Reason = Reason.UNAVAILABLE
    refusals: dict[int, Failed] = field(default_factory=dict)
    on_snapshot: Callable[[int], None] | None = None

    def part(self, start: int, stop: int, refusals: dict[int, Failed]) -> Run:
        """Return a request with only the operations at offsets `start` to `stop` (exclusive).

        The operations keep their ids, and the new request inherits the retry state. `refusals`
        holds the errors that nodes returned for these operations, by index in the new request.
        """
        return Run(
            self.client,
            self.numbers[start:stop],
            self.indices[start:stop],
            self.ops[start:stop],
            self.slots[start:stop],
            self.seen[start:stop],
            self.primary,
            retry=self.retry,
            ambiguous=self.ambiguous,
            attempts=self.attempts,
            unknowns=self.unknowns,
            silences=self.silences,
            node_until=self.node_until,
            asked=self.asked,
            why=self.why,
            reason=self.reason,
            refusals=refusals,
            on_snapshot=self.on_snapshot if start == 0 else None,
        )

    def with_new_ids(self, client: int, numbers: range, positions: dict[int, bytes]) -> Run:
        """Return a request that resends some of this request's operations under new ids.

        Use this only for operations that were certainly not executed. Nodes treat them as new
        operations, not as retries.

        Args:
            client: The client id for the new operation ids.
            numbers: The sequence numbers for the new operation ids.
            positions: The keys select the operations to resend, by index in this request. Each
                value is the latest known committed log position of that operation's slot.
        """
        indices = [self.indices[offset] for offset in positions]
        ops = [self.ops[offset] for offset in positions]
        slots = [self.slots[offset] for offset in positions]
        # The positions become `seen`, from which the primary searches its log for duplicates of the
        # new ids (rule 5 of `protocol.md`).
        fresh = Run(client, numbers, indices, ops, slots, list(positions.values()), self.primary)
        fresh.attempts = self.attempts
        return fresh

    def may_have_written(self, offset: int) -> bool:
        """Whether the operation at `offset` is a write that an earlier attempt may have applied."""
        return self.ambiguous and type(self.ops[offset]) not in READS


def own_numbers(ops: list[Operation], first: int) -> list[int]:
    """Number the operations of a request whose id the caller supplied; return the numbers.

    The numbers become part of the ids by which nodes detect repeated writes. They start at `first`,
    and advance after each write but not after a read. For example, with `first` = 5, the operations
    put, get, put get the numbers 5, 6, 6.

    Never change this scheme. A caller may repeat its request at a node that runs another release.
    If the numbers differed there, the writes would be applied twice.
    """
    numbers = []
    for op in ops:
        numbers.append(first)
        if type(op) not in READS:
            first += 1
    return numbers


def grouped(slots: list[int], primaries: list[str] | None) -> dict[str, list[int]]:
    """Group operation indices by their slot's primary; in one group if `primaries` is None."""
    if primaries is None:
        return {NOBODY: list(range(len(slots)))}
    if len(slots) == 1:
        return {primaries[slots[0]]: [0]}
    groups: defaultdict[str, list[int]] = defaultdict(list)
    for index, slot in enumerate(slots):
        groups[primaries[slot]].append(index)
    return groups


def chunks(group: list[int], ops: list[Operation], size_bytes: int) -> list[list[int]]:
    """Split the operations for one node into chunks that each fit into one request.

    Args:
        group: The operations for the node, as indices into `ops`. Each chunk is such a list too.
        ops: The operations for all nodes.
        size_bytes: The approximate size of the keys and values of all `ops`. It allows a shortcut:
            if even this total fits into one request, the operations need not be measured.
    """
    room = REQUEST_BYTES_TARGET
    overhead = len(group) * _OPERATION_OVERHEAD_BYTES
    if len(group) <= REQUEST_OPERATIONS_MAX and size_bytes + overhead <= room:
        return [group]
    chunks: list[list[int]] = []
    chunk: list[int] = []
    filled = 0
    for index in group:
        size = _OPERATION_OVERHEAD_BYTES + operation_bytes(ops[index])
        if chunk and (filled + size > room or len(chunk) == REQUEST_OPERATIONS_MAX):
            chunks.append(chunk)
            chunk = []
            filled = 0
        chunk.append(index)
        filled += size
    chunks.append(chunk)
    return chunks


def operation_bytes(op: Operation | Check) -> int:
    """Return an operation's size in bytes, for deciding where to split requests.

    This is the size of its keys and values. For a read of one part (chunk) of a large value, it is
    the expected size of the response.
    """
    match op:
        case Get(key=key) if key.startswith(PARTS):
            # Give each part its own request. The node then sends one part while it reads the next,
            # and the client verifies a part while the others arrive.
            return PART_BYTES
        case Scan():
            return len(op.prefix) + len(op.after) + len(op.start) + len(op.stop)
        case Atomic():
            return sum(operation_bytes(write) for write in op.writes)
        case Put():
            return len(op.key) + len(op.value)
        case _:
            return len(op.key)
