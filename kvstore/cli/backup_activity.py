"""Asks a store whether its continuous backup still runs, which the backup's folder cannot show.

An idle store adds no points, but each round is reported to the nodes (`node.backup_times`). They
are asked over the client's port, which is the only one that a restore needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from kvstore.client import ClientCore
from kvstore.client.lowlevel import AsyncDriver, Send, StreamTransport
from kvstore.errors import Unavailable
from kvstore.node.views.status_records import BackupPoint
from kvstore.wire.protocol import Report, ReportQuery

if TYPE_CHECKING:
    from kvstore.client.lowlevel import Target


class _Figures(msgspec.Struct):
    backup_point: BackupPoint | None = None


class _NodeReport(msgspec.Struct):
    """The part of a node's report that is needed here. Nodes of all releases send it."""

    figures: _Figures


async def ask_last_round(target: Target) -> BackupPoint | None:
    """Return the newest round, or stop, that a node has recorded; None if no node has any.

    Raises:
        Unavailable: no node answers.
    """
    core = ClientCore(target.seeds)
    transport = StreamTransport(
        connect_timeout=target.connect_timeout, credentials=target.credentials
    )
    driver = AsyncDriver(core, transport, target.timeout)
    try:
        await driver.run(core.ready(core.now() + target.timeout))
        sends = [
            Send(address, ReportQuery(number))
            for number, address in enumerate(core.table.addresses, 1)
        ]
        replies = await transport.exchange(sends, core.now() + target.timeout)
    finally:
        await driver.close()
    documents = [reply.document for reply in replies if isinstance(reply, Report)]
    if not documents:
        raise Unavailable("no node answers")
    reports = (msgspec.json.decode(document, type=_NodeReport) for document in documents)
    rounds = [report.figures.backup_point for report in reports if report.figures.backup_point]
    return max(rounds, key=lambda one: one.taken_ms, default=None)
