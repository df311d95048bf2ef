"""What clients ask besides requests: routes, reports, snapshots, paused reads and watches."""

from collections.abc import Awaitable, Callable

import msgspec

from kvstore.common.log import get_logger
from kvstore.node.compactions import Compactions
from kvstore.node.paused_reads import PausedReads
from kvstore.node.ports.connection import Connection
from kvstore.node.ports.sampler import Sampler
from kvstore.node.snapshots import Snapshots
from kvstore.node.tasks import background
from kvstore.node.watch_relay import WatchRelay
from kvstore.node.watching import Watching
from kvstore.security.access import visible
from kvstore.security.audit import AuditLog
from kvstore.wire.protocol import (
    CompactionQuery,
    PausedRead,
    Report,
    ReportQuery,
    RouteQuery,
    Routes,
    SnapshotQuery,
    Watch,
)

log = get_logger(__name__)


class Queries:
    """Passes each query to the part that answers it.

    Args:
        routes: Builds the routing table for a client (`Node.routes`).
        report: Builds this node's report as JSON, with the traffic history since a Unix time.
    """

    def __init__(
        self,
        *,
        routes: Callable[[int, int, int], Routes],
        report: Callable[[int], Awaitable[bytes]],
        sampler: Sampler,
        snapshots: Snapshots,
        paused_reads: PausedReads,
        compactions: Compactions,
        watching: Watching,
        relay: WatchRelay,
        audit: AuditLog,
    ) -> None:
        self._routes = routes
        self._report = report
        self._sampler = sampler
        self._snapshots = snapshots
        self._paused_reads = paused_reads
        self._compactions = compactions
        self._watching = watching
        self._relay = relay
        self._audit = audit

    def answer(
        self,
        connection: Connection,
        query: RouteQuery | ReportQuery | SnapshotQuery | PausedRead | CompactionQuery,
    ) -> None:
        """Answer a query, at once or in a background task."""
        if isinstance(query, ReportQuery) and query.sample:
            background(self._send_sample(connection, query), "sample")
        elif isinstance(query, ReportQuery):
            background(self._send_report(connection, query), "report")
        elif isinstance(query, SnapshotQuery):
            background(self._answer_backup(connection, query), "backup")
        elif isinstance(query, PausedRead):
            self._paused_reads.start(connection, query)
        elif isinstance(query, CompactionQuery):
            self._answer_compaction(connection, query)
        else:
            routes = self._routes(query.id, query.source, query.since)
            readable = None if routes.since else connection.access.read
            connection.send(msgspec.structs.replace(routes, readable=readable))

    def _answer_compaction(self, connection: Connection, query: CompactionQuery) -> None:
        if query.start:
            self._audit.write("compact", by=connection.access.name or connection.remote)
            self._compactions.start()
        connection.send(Report(query.id, msgspec.json.encode(self._compactions.status())))

    async def _send_report(self, connection: Connection, query: ReportQuery) -> None:
        try:
            report = await self._report(query.since_s)
        except Exception as error:  # a failed dashboard report must not stop the node
            log.warning("no report for a dashboard", error=str(error) or type(error).__name__)
            return
        connection.send(Report(query.id, report))

    async def _send_sample(self, connection: Connection, query: ReportQuery) -> None:
        connection.send(Report(query.id, msgspec.msgpack.encode(await self._sampler.take())))

    async def _answer_backup(self, connection: Connection, query: SnapshotQuery) -> None:
        connection.send(await self._snapshots.answer(query))

    def watch(self, connection: Connection, watch: Watch) -> None:
        """Start a watch, and relay it if the client asks for that."""
        if not visible(connection.access, watch.prefix):  # also for slots that are relayed
            self._audit.refused_keys(connection.access)
            name = connection.access.name
            connection.refuse("forbidden", f"{name!r} has no read access to keys under this prefix")
            return
        own = self._relay.subscribe(connection, watch) if watch.relay else watch
        if own is not None:
            self._watching.subscribe(connection, own, connection.access)

    def leave(self, connection: Connection) -> None:
        """End the watches of a closed connection."""
        self._watching.leave(connection)
        self._relay.leave(connection)
