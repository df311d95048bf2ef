"""Writes the content of large values to the disk before the core sees it.

A part of a large value arrives from a client as a `Put`, and from another node as an `Accept` or as
one of the messages for a replica that is behind. Its content first goes into a file
(`storage.content_files`), and the core gets the operation or message once the file is durable. So
no log entry is ever without its content, and the core knows nothing of files.

The core stores a difference only with its last page (R11). The files of earlier pages are kept
until then, or until the core gives the difference up.

All parts that arrive while others are written form the next round, and share its syncs.

A message overtakes nothing in its own slot: later messages of the same peer about this slot wait
for it, because a gap would have to be repaired (R11). All others pass.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from kvstore.cluster.large_values import PARTS
from kvstore.cluster.records import RECORD_HEAD_BYTES
from kvstore.cluster.replication.messages import Accept, Chunk, Install, Malformed, Pulled
from kvstore.log import get_logger
from kvstore.node.tasks import background
from kvstore.storage.engine import EngineError, EngineSyncError

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.cluster.ballot import NodeId
    from kvstore.cluster.replication.messages import Change, SlotMessage
    from kvstore.node.tasks import Offload
    from kvstore.storage.engine import Files
    from kvstore.storage.tick_store import TickStore

    Receive = Callable[[NodeId, list[SlotMessage]], None]

log = get_logger(__name__)

FILE_BYTES_MIN: Final = 262_144
"""Smaller parts go into the log: a file and its sync cost more than writing them twice."""


class IncomingParts(NamedTuple):
    """The content of parts on its way to the disk."""

    contents: dict[bytes, bytes]
    """By the key of the part."""
    then: Callable[[bool], None]
    """Called with whether the content is on the disk. The rows are written within this call."""
    copy_in: int | None
    """Its slot, if it came from a peer. Clients ask that peer, and this node only if that fails."""


class IncomingContent:
    """The content that a node is writing, and the messages that wait for it.

    Args:
        store: Refers to the files.
        files: Writes them. None if the node does not wait for its disk: then nothing gets a file,
            because writing twice costs less than a sync.
        offload: Runs what would block the event loop.
        receive: Passes messages of a peer to the core.
        has_gathered: Says whether a key of a slot is in a difference that is not stored yet.
    """

    def __init__(
        self,
        store: TickStore,
        files: Files | None,
        offload: Offload,
        receive: Receive,
        has_gathered: Callable[[int, bytes], bool],
    ) -> None:
        self._store = store
        self._files = files
        self._offload = offload
        self._receive = receive
        self._has_gathered = has_gathered
        self._offered: dict[bytes, int | None] = {}
        """Key of a part whose file the store may still use -> `IncomingParts.copy_in`."""
        self._arrived: list[IncomingParts] = []
        self._task: asyncio.Task[None] | None = None
        self.held: dict[tuple[NodeId, int], list[SlotMessage]] = {}
        """Peer and slot -> the messages that wait for the content of an earlier one. While there
        are any, all messages have to pass `receive`."""

    def write_first(self, key: bytes, content: bytes, then: Callable[[bool], None]) -> bool:
        """Write the content of a part, then call ``then``; False if it needs no file."""
        if self._files is None or len(content) < FILE_BYTES_MIN:
            return False
        self._begin(IncomingParts({key: content}, then, copy_in=None))
        return True

    def receive(self, sender: NodeId, messages: list[SlotMessage]) -> None:
        """Pass messages to the core, those with content of large values once that is durable."""
        passing: list[SlotMessage] = []
        for message in messages:
            slot = getattr(message, "slot", None)
            if slot is not None and (sender, slot) in self.held:
                self.held[sender, slot].append(message)
            elif slot is not None and self._hold(sender, message, slot):
                self.held[sender, slot] = []
            else:
                passing.append(message)
        if passing:
            self._receive(sender, passing)

    def end_offers(self) -> None:
        """Take back the files that the core has not used, unless a difference still needs them."""
        for key, slot in list(self._offered.items()):
            if slot is None or not self._has_gathered(slot, key):
                del self._offered[key]
                self._store.end_offer(key)

    async def close(self) -> None:
        """Wait for the disk."""
        if self._task is not None:
            await asyncio.wait((self._task,))

    def _begin(self, arrival: IncomingParts) -> None:
        self._arrived.append(arrival)
        if self._task is None:
            self._task = background(self._write(), "content of large values", is_vital=True)

    def _hold(self, sender: NodeId, message: SlotMessage, slot: int) -> bool:
        """Write the content of the parts in a message first; return False if there is none."""
        if type(message) is Accept and len(message.changes) > 1:
            return False  # a client stores each part alone; these are the keys of an import
        # Not copied: a frame may have several parts, and copying all of them takes too long.
        contents = {
            key: cast("bytes", memoryview(record)[RECORD_HEAD_BYTES:])
            for key, record in _changes(message)
            if record is not None
            and len(record) >= RECORD_HEAD_BYTES + FILE_BYTES_MIN
            and key.startswith(PARTS)
        }
        if self._files is None or not contents:
            return False
        then = partial(self._release, sender, message, slot)
        self._begin(IncomingParts(contents, then, copy_in=slot))
        return True

    def _release(self, sender: NodeId, message: SlotMessage, slot: int, is_durable: bool) -> None:
        held = self.held.pop((sender, slot))
        try:
            if is_durable:
                self._receive(sender, [message])
            if held:  # if the content is missing, the core notices the gap
                self.receive(sender, held)
        except Malformed as error:
            log.error("malformed messages", peer=sender, error=str(error))

    async def _write(self) -> None:
        assert self._files is not None
        while self._arrived:
            arrived, self._arrived = self._arrived, []
            try:
                contents = [one for arrival in arrived for one in arrival.contents.values()]
                slots = [arrival.copy_in for arrival in arrived for _ in arrival.contents]
                copies = {at for at, slot in enumerate(slots) if slot is not None}
                numbers = iter(await self._offload(self._files.write, contents, copies))
            except EngineSyncError:
                raise  # the disk is lost, and this ends the node (R12)
            except EngineError as error:
                log.warning("no room for the content of large values", error=str(error))
                for arrival in arrived:
                    arrival.then(False)
                continue
            for arrival in arrived:
                for key, content in arrival.contents.items():
                    self._store.offer_file(key, next(numbers), content)
                    self._offered[key] = arrival.copy_in
                arrival.then(True)
                self.end_offers()
                await asyncio.sleep(0)  # one large write in each event loop iteration
        self._task = None


def _changes(message: SlotMessage) -> list[Change]:
    if isinstance(message, Accept | Chunk):
        return message.changes
    return message.content.changes if isinstance(message, Install | Pulled) else []
