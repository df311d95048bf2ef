"""Refuses the writes that would bypass the indexes of a table (`docs/internals/tables.md`).

Each write through a table is a batch that checks the table's definition or one of its marks. Any
other write to the table's keys is refused if the definition exists. This prevents mistakes, not
attacks.

A node keeps the names of the tables on its disk, so that all other writes pass at the cost of one
lookup. The names are only hints: before it refuses a write, the node reads the definition. If that
is gone, the node forgets the name. So nobody has to be told that a table has ended.

A node learns a name from `build` (`Get.guards_table`), from a write through the table, or from a
peer. It passes a new definition's name on at once, and sends all names first on each new
connection. So a peer has the name before any later promise, confirmation or acknowledgement from
this node. A peer that serves its slots without this node is told by the client of `build`.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from itertools import batched, islice
from typing import Final, Protocol

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.operations import (
    ABSENT,
    Absent,
    Atomic,
    Check,
    Code,
    Delete,
    Failed,
    Found,
    Get,
    Guarded,
    Incr,
    Operation,
    Put,
    Result,
    Scan,
    Touch,
)
from kvstore.cluster.records import VERSION_OF_NONE, decode_record, is_manifest
from kvstore.common.table_keys import (
    DEFINITION,
    DEFINITION_OR_MARK,
    ENTRIES,
    IN_TABLE,
    entry_prefixes,
    own_prefixes,
    possible_owners,
)
from kvstore.node.dependencies import Dependencies
from kvstore.node.routing.pending_request import Ticket
from kvstore.node.tasks import Tasks
from kvstore.storage import keyspace
from kvstore.storage.engine import Table
from kvstore.wire.node_protocol import TableNames
from kvstore.wire.protocol import Request, Response

READ_TIMEOUT_MS: Final = 1_000
NAMES_AT_ONCE: Final = 500
"""Limit on the names in one read or one message."""

POLL_S: Final = 0.002
_ROWS_MAX: Final = 1 << 30


class Continuation(Protocol):
    """Takes back the operations that the guard has held."""

    def release(self, ticket: Ticket, result: Result | None, *, is_cleared: bool = False) -> None:
        """Answer an operation, or route it if there is no result (`Router.release`)."""


class NameLinks(Protocol):
    """The links to the other nodes."""

    def names(self) -> Collection[NodeId]:
        """Return the ids of all peers."""

    def send_names(self, node: NodeId, names: TableNames) -> None:
        """Send names of tables to a peer, if it takes them."""

    def takes_names(self, node: NodeId) -> bool:
        """Whether the link to a peer is up, and its release guards tables."""


class TableGuard:
    """Holds the operations that need a table's definition, reads it, and decides about them.

    Args:
        deps: What all components of the node share.
        submit: Carries out a request (`Node.submit`).
        tasks: Runs the reads.
        router: Gets the held operations back.
        links: The links to the other nodes.
        reachable: The nodes that are alive and linked. The replication core updates this set.
    """

    def __init__(
        self,
        deps: Dependencies,
        submit: Callable[[Request], Awaitable[Response]],
        tasks: Tasks,
        router: Continuation,
        links: NameLinks,
        reachable: Collection[NodeId],
    ) -> None:
        self._deps = deps
        self._submit = submit
        self._tasks = tasks
        self._router = router
        self._links = links
        self._reachable = reachable
        self._names: dict[bytes, bytes] = {}
        """The known names, each with the version of its definition when it was sent to peers."""
        self._heads: Counter[bytes] = Counter()
        """What the keys of these tables begin with, up to the first colon."""
        self._unconfirmed: dict[bytes, set[NodeId]] = {}
        """For each name that was sent: the peers that have not confirmed it."""
        self._held: dict[bytes, list[Ticket]] = {}
        """The names whose definitions are to be read next, with the operations that wait."""
        self._learned_meanwhile: set[bytes] = set()
        """The names that are newer than the running read, which must not remove them."""
        self._is_reading = False
        begin = keyspace.TABLE_NAME
        rows = deps.engine.scan(Table.META, begin, keyspace.prefix_end(begin), limit=_ROWS_MAX)
        for row, _ in rows:
            self._add(row.removeprefix(begin))

    def holds(self, ticket: Ticket, op: Operation) -> bool:
        """Return whether the guard takes an operation, which it later gives back to the router."""
        if type(op) is Atomic:
            name = self._bypassed_by(op)
        elif type(op) is Get:
            is_asking = op.guards_table and len(ticket[0].results) == 1
            name = op.key.removesuffix(DEFINITION) if is_asking else None
            if name is not None:  # at once, because this node may be cut off from the definition
                self._learned_meanwhile.add(name)
                self._learn(name)
        elif self._heads and not isinstance(op, Scan | Atomic | Get):
            name = self._owner(op) if op.key.partition(b":")[0] in self._heads else None
        else:
            return False
        if name is not None:
            self._read_soon(name).append(ticket)
        return name is not None

    def possible_tables(self, key: bytes) -> list[bytes]:
        """Return the known names of tables that own a key, unless their definitions are gone."""
        return [name for name in possible_owners(key) if name in self._names]

    def _bypassed_by(self, batch: Atomic) -> bytes | None:
        """Return the name of a table whose keys a batch writes without checking its definition."""
        existing: list[bytes] = []
        absent: list[bytes] = []
        for write in (*batch.writes, *batch.validated_checks):
            if type(write) is Incr or write.expect is None or DEFINITION not in write.key:  # type: ignore[union-attr]
                continue
            if found := DEFINITION_OR_MARK.fullmatch(write.key):
                (absent if write.expect == ABSENT else existing).append(found[1])  # type: ignore[union-attr]
        if not (self._heads or existing):
            return None
        written = [write for write in batch.writes if type(write) is not Check]
        for name in existing:
            own = own_prefixes(name)
            others = [write for write in written if not write.key.startswith(own)]
            if len(others) < len(written) and name not in self._names:
                self._read_soon(name)
            written = others
        for write in written:
            is_near = write.key.partition(b":")[0] in self._heads
            if is_near and (owner := self._owner(write, absent)) is not None:
                return owner
        return None

    def _owner(
        self, write: Put | Delete | Incr | Touch | Check, absent: Sequence[bytes] = ()
    ) -> bytes | None:
        """Return the known table that a write bypasses, apart from those that must be `absent`."""
        if type(write) is Put and write.expect == VERSION_OF_NONE:  # it asks for an outcome (R5)
            return None
        for name in possible_owners(write.key):
            ends_table = type(write) is Delete and write.key == name + DEFINITION
            if name in self._names and name not in absent and not ends_table:
                return name
        return None

    # -- reading definitions -----------------------------------------------------------------

    def _read_soon(self, name: bytes) -> list[Ticket]:
        """Schedule a read of a definition, and return the list of the operations that wait."""
        if not self._is_reading:
            self._is_reading = True
            self._tasks.start(self._read(), "table guard")
        return self._held.setdefault(name, [])

    async def _read(self) -> None:
        try:
            while self._held:
                held = {name: self._held.pop(name) for name in [*islice(self._held, NAMES_AT_ONCE)]}
                self._learned_meanwhile.clear()
                request = Request(
                    id=0,
                    client=0,
                    number=0,
                    retry=False,
                    timeout_ms=READ_TIMEOUT_MS,
                    hops=0,
                    ops=[Get(name + DEFINITION) for name in held],
                    seen=[],
                )
                results = (await self._submit(request)).results
                for (name, tickets), result in zip(held.items(), results, strict=True):
                    self._conclude(name, result, tickets)
        finally:
            self._is_reading = False

    def _conclude(self, name: bytes, result: Result, tickets: list[Ticket]) -> None:
        """Update the names by the `result` of reading a definition, and release its operations."""
        indexes = None
        if isinstance(result, Found) and not is_manifest(result.record):
            record = decode_record(result.record)
            indexes = entry_prefixes(name + DEFINITION, record.value)
            if indexes is not None:
                self._spread(name, record.version)
        if indexes is None and isinstance(result, Found | Absent):
            self._forget(name)
        for ticket in tickets:
            pending, at = ticket
            if pending.results[at] is not None:  # it has timed out
                continue
            op = pending.request.ops[at]
            if indexes is None:
                is_final = isinstance(op, Get) or isinstance(result, Failed)
                self._router.release(ticket, result if is_final else None)
            elif isinstance(op, Get):
                assert isinstance(result, Found)
                self._tasks.start(self._answer_once_known(name, ticket, result), "table guard")
            elif type(op) is Delete and _is_dropped(name, op.key, indexes):
                self._router.release(ticket, None, is_cleared=True)
            else:
                self._router.release(ticket, _refusal(name, op))

    async def _answer_once_known(self, name: bytes, ticket: Ticket, found: Found) -> None:
        """Answer the read of a `build` when each peer has confirmed the name, or is away."""
        pending, at = ticket
        self._send_unconfirmed(name)  # again, because a confirmation can get lost
        while pending.results[at] is None and any(  # noqa: ASYNC110 - a peer can go away in many ways
            node in self._reachable and self._links.takes_names(node)
            for node in self._unconfirmed.get(name, ())
        ):
            await asyncio.sleep(POLL_S)
        self._router.release(
            ticket, found if self._unconfirmed.get(name) else Guarded(found.record)
        )

    # -- the names ---------------------------------------------------------------------------

    def on_connection(self, node: NodeId) -> None:
        """Send all names to a peer."""
        for names in batched(self._names, NAMES_AT_ONCE, strict=False):
            self._links.send_names(node, TableNames(names))

    def on_names(self, node: NodeId, message: TableNames) -> None:
        """Learn and confirm a peer's names, or note its confirmation."""
        if message.confirms:
            for name in self._unconfirmed.keys() & message.names:
                self._unconfirmed[name].discard(node)
            return
        for name in message.names:
            self._learned_meanwhile.add(name)
            if message.version:
                self._spread(name, message.version)
            elif self._learn(name):  # the table may have ended, unknown to that peer
                self._read_soon(name)
        self._links.send_names(node, TableNames(message.names, confirms=True))

    def _spread(self, name: bytes, version: bytes) -> None:
        """Learn a name. Send it for each new definition: a peer may have seen the table end."""
        self._learn(name)
        if self._names[name] < version:
            self._names[name] = version
            self._unconfirmed[name] = set(self._links.names())
            self._send_unconfirmed(name)

    def _send_unconfirmed(self, name: bytes) -> None:
        for node in self._unconfirmed.get(name, ()):
            self._links.send_names(node, TableNames((name,), self._names[name]))

    def _learn(self, name: bytes) -> bool:
        """Add a name, and return whether it is new."""
        is_new = name not in self._names
        if is_new:
            self._add(name)
            self._store(name, b"")
        return is_new

    def _add(self, name: bytes) -> None:
        self._names[name] = ABSENT
        self._heads.update(_heads_of(name))

    def _forget(self, name: bytes) -> None:
        if name in self._names and name not in self._learned_meanwhile:
            del self._names[name]
            self._unconfirmed.pop(name, None)
            self._heads -= Counter(_heads_of(name))
            self._store(name, None)

    def _store(self, name: bytes, row: bytes | None) -> None:
        batch = self._deps.engine.batch()
        batch.change(Table.META, [(keyspace.TABLE_NAME + name, row)])
        self._deps.commit.write(batch, lambda: None)


def _heads_of(name: bytes) -> set[bytes]:
    return {prefix.partition(b":")[0] for prefix in own_prefixes(name)}


def _is_dropped(name: bytes, key: bytes, indexes: tuple[bytes, ...]) -> bool:
    """Return whether a key is an entry of an index that the definition does not list."""
    return key.startswith(name + ENTRIES) and not key.startswith(indexes)


def _refusal(name: bytes, op: Operation) -> Failed:
    writes = op.writes if isinstance(op, Atomic) else [op]
    keys = (write.key for write in writes if not isinstance(write, Check | Scan))
    key = next(key for key in keys if name in possible_owners(key))
    table = name.decode(errors="replace")
    advice = (
        "`put`, `put_many` or `delete`, or the command `kvstore put KEY --json` or"
        " `kvstore delete KEY`"
        if key.startswith(name + b":")
        else "`build`, `repair` or `drop`"
    )
    detail = (
        f"{key[:80].decode(errors='replace')!r} belongs to the table {table!r}, whose indexes this"
        f" write would bypass; nothing was written. Use the table's {advice}. To end the table and"
        f" make its records plain keys, delete the prefix {table + '.'!r}"
    )
    return Failed(Code.BAD_REQUEST, detail, reason=IN_TABLE + table)
