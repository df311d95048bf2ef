"""Decides whether the newest point of a continuous backup stands for a later time.

The folder cannot show that, because an idle store adds no points. But each round is reported to the
nodes (`node.backup_times`), and covers the time until the next one is due. The nodes are asked over
the client's port, which is the only one that a restore needs.

Records have no time of writing. So for a time that no round covers, the only thing that can be
known is whether the store differs from the point now.
"""

import asyncio
import time
from collections.abc import Iterable, Iterator
from datetime import datetime
from itertools import zip_longest
from typing import Final, NamedTuple

import msgspec

from kvstore.backup.continuous.schedule import GAP_S
from kvstore.backup.formats.deltas import Point, time_text
from kvstore.backup.formats.encoding import Row
from kvstore.backup.formats.metadata import Backup
from kvstore.backup.history import History
from kvstore.backup.reader import Reader
from kvstore.backup.surplus import scan_heads
from kvstore.cli.backups.output import warn
from kvstore.client import Client, ClientCore
from kvstore.client.lowlevel import (
    AsyncDriver,
    Send,
    StreamTransport,
    Target,
    cluster_time,
    run_flow,
)
from kvstore.cluster.records import expires_at_ms, record_version
from kvstore.errors import SetupError, Unavailable
from kvstore.node.status.status_records import BackupPoint
from kvstore.wire.protocol import Report, ReportQuery

LATE_ROUND_WAIT_S: Final = 5.0
"""How long to wait for an overdue round. A round is reported only when it is complete."""

POLL_S: Final = 0.25


class _Figures(msgspec.Struct):
    backup_point: BackupPoint | None = None
    backup_rounds: dict[str, BackupPoint] = {}


class _NodeReport(msgspec.Struct):
    """The part of a node's report that is needed here."""

    figures: _Figures


class _LastRound(NamedTuple):
    """The last round of a folder's backup, or else the last round or stop of any backup."""

    recorded: BackupPoint
    is_of_folder: bool


def check_later_time(
    at: datetime, history: History, merged: Backup, client: Client, store: Target
) -> None:
    """Check a time after the newest point, whose content is ``merged``. Warn if in doubt.

    Raises:
        SetupError: no round covers the time, and the store differs from the point.
    """
    last = history.points[-1]
    unsure = f"cannot tell whether the backup was still running at {time_text(at)}"
    try:
        is_covered = asyncio.run(_is_covered(at, last, history.chain_to(last)[0].point.id, store))
    except Unavailable as error:
        warn(f"{unsure}: {error}")
        return
    if is_covered:
        return
    stopped = f"the backup was not saving points at {time_text(at)}"
    if is_covered is None:
        warn(f"{unsure}: the nodes have no record of this folder. Check the time of the point")
    elif _store_equals(client, Reader(history.folder, merged)):
        warn(f"{stopped}, but the store still equals {last}")
    else:
        raise SetupError(
            f"{stopped}. Its last is {last}, and the store has changed since. To restore that "
            f"point, use --at {last.number}"
        )


async def _is_covered(at: datetime, last: Point, base: str, store: Target) -> bool | None:
    """Return whether a round of the folder's backup covers a time; None if that is unknown."""
    deadline = time.monotonic() + LATE_ROUND_WAIT_S
    first = found = await _ask_nodes(store, base)
    while first and found:
        recorded = found.recorded
        is_running = recorded.age_ms < recorded.every_ms or (
            recorded.every_ms and recorded.taken_ms > first.recorded.taken_ms
        )
        # The backup may have ended between saving a point and reporting it.
        until_ms = max(recorded.taken_ms, last.taken_ms) + recorded.every_ms
        if is_running or 1_000 * at.timestamp() <= until_ms:
            return True if found.is_of_folder else None
        if recorded.age_ms > recorded.every_ms + 1_000 * GAP_S or time.monotonic() >= deadline:
            return False
        await asyncio.sleep(POLL_S)
        found = await _ask_nodes(store, base)
    return None


def _store_equals(client: Client, point: Reader) -> bool:
    """Return whether the store has the keys and versions of a point, apart from expired keys."""
    now_ms = run_flow(client, cluster_time)

    def versions(pages: Iterable[Iterable[Row]]) -> Iterator[tuple[bytes, bytes]]:
        for page in pages:
            for key, record in page:
                if not 0 < expires_at_ms(record) <= now_ms:
                    yield key, record_version(record)

    for slot in range(point.backup.slot_count):
        pages = scan_heads(client, slot, b"")
        stored = versions(zip(page.keys, page.records, strict=True) for page in pages)
        saved = versions(map(point.read, point.pieces(slot)))
        if any(one != other for one, other in zip_longest(stored, saved)):
            return False
    return True


async def _ask_nodes(target: Target, base: str) -> _LastRound | None:
    """Return what the nodes know about the backup with this base; None if they know no backup.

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
    figures = [msgspec.json.decode(document, type=_NodeReport).figures for document in documents]
    of_folder = [one.backup_rounds[base] for one in figures if base in one.backup_rounds]
    rounds = of_folder or [one.backup_point for one in figures if one.backup_point]
    if not rounds:
        return None
    # A node that has missed a stop has the same round with a longer interval.
    newest = max(rounds, key=lambda one: (one.taken_ms, -one.every_ms))
    return _LastRound(newest, is_of_folder=bool(of_folder))
