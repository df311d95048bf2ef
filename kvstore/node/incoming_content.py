"""Writes the content of large values to the disk before the core sees it.

A part of a large value arrives from a client as a `Put`, and from another node as an `Accept` or as
one of the messages for a replica that is behind. Its content first goes into a file
(`storage.content_files`), and the core gets the operation or message once the file is durable. So
no log entry is ever without its content, and the core knows nothing of files.

The core stores a difference (the changes that a lagging replica lacks) only when its last page
arrives (R11). The files of earlier pages are kept until then, or until the core abandons the
difference.

Parts that arrive during a write are written together in the next round, and share its syncs.

Messages stay in order within a slot: while a message waits for its content, later messages from the
same peer for the same slot wait too, because a gap would have to be repaired (R11). All other
messages are passed on at once.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, cast

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.large_values import PARTS
from kvstore.cluster.records import RECORD_HEAD_BYTES
from kvstore.cluster.replication.changes import Change
from kvstore.cluster.replication.messages import (
    Accept,
    Chunk,
    Install,
    Malformed,
    Pulled,
    SlotMessage,
)
from kvstore.common.log import get_logger
from kvstore.node.tasks import Offload, background
from kvstore.storage.engine import EngineError, EngineSyncError, Files
from kvstore.storage.tick_store import TickStore

type Receive = Callable[[NodeId, list[SlotMessage]], None]

log = get_logger(__name__)

FILE_BYTES_MIN: Final = 262_144
"""Minimum size of a part that gets its own file.

Smaller parts go into the log: a file and its sync cost more than writing them twice.
"""


class IncomingParts(NamedTuple):
    """Received parts (chunks) of large values that are waiting to be written to files."""

    contents: dict[bytes, bytes]
    """The content of each part, by the part's key."""
    then: Callable[[bool], None]
    """Callback, told whether the content is durable. The rows are written during the callback."""
    replicated_slot: int | None
    """The slot, if the parts came from a peer; None if they came from a client.

    Clients read such parts from that peer, and from this node only if that fails.
    """


class IncomingContent:
    """Writes received parts (chunks) of large values to files before they are replicated.

    A message that carries such parts reaches the replication core only once the files are durable.
    If the core does not add a part to the database, the part's file is queued for deletion.

    Args:
        store: The node's database, whose rows refer to the files.
        files: Writes the files, and always syncs them. None if the node runs without fsync, and so
            should not pay for these syncs. Parts are then stored in the database, like other
            values.
        offload: Runs a blocking function outside the event loop.
        receive: Passes messages of a peer to the replication core.
        has_gathered: Takes a slot number and a part's key. Returns whether the core is buffering
            that part, to add it to the database later. The part's file is kept in that case.
        lacks_room: Takes a slot number. Returns whether the core only measures the pages of that
            slot's full copy, or waits for disk space. Their files would fill the disk, so none are
            written. A page that the core stores after all goes into the database.
    """

    def __init__(
        self,
        store: TickStore,
        files: Files | None,
        offload: Offload,
        receive: Receive,
        has_gathered: Callable[[int, bytes], bool],
        lacks_room: Callable[[int], bool],
    ) -> None:
        self._store = store
        self._files = files
        self._offload = offload
        self._receive = receive
        self._has_gathered = has_gathered
        self._lacks_room = lacks_room
        self._offered: dict[bytes, int | None] = {}
        """Key of a part whose file the store may still use -> `IncomingParts.replicated_slot`."""
        self._arrived: list[IncomingParts] = []
        self._task: asyncio.Task[None] | None = None
        self.held: dict[tuple[NodeId, int], list[SlotMessage]] = {}
        """(Peer, slot) -> messages queued behind a message whose content is being written.

        While this is not empty, all messages must go through `receive`.
        """

    def write_first(self, key: bytes, content: bytes, then: Callable[[bool], None]) -> bool:
        """Start writing a part (chunk) of a large value, sent by a client, to a file of its own.

        The file must be durable before the put of the part is replicated. When the file write ends,
        ``then`` is called with True if the content is durable, and otherwise with False.

        Returns False, and does nothing, if the part is too small for a file, or if this node does
        not store parts in files.
        """
        if self._files is None or len(content) < FILE_BYTES_MIN:
            return False
        self._queue_write(IncomingParts({key: content}, then, replicated_slot=None))
        return True

    def receive(self, sender: NodeId, messages: list[SlotMessage]) -> None:
        """Pass a peer's messages to the replication core.

        If a message carries parts (chunks) of a large value, it waits until these parts are durable
        on disk. The peer's later messages for the same slot wait behind it.
        """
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
        """Queue for deletion the files of received parts (chunks) that will not be stored.

        Each part is first written to a file, which is offered to the database. This method
        withdraws the offers that are no longer needed. The node calls it on every timer tick.
        """
        for key, slot in list(self._offered.items()):
            # When this node catches up on a slot, a peer may send the changes in several pages. The
            # core buffers them until the last page arrives, so their files are still needed.
            if slot is None or not self._has_gathered(slot, key):
                del self._offered[key]
                self._store.end_offer(key)

    async def close(self) -> None:
        """Wait until the pending file writes have finished."""
        if self._task is not None:
            await asyncio.wait((self._task,))

    def _queue_write(self, arrival: IncomingParts) -> None:
        self._arrived.append(arrival)
        if self._task is None:
            self._task = background(self._write(), "content of large values", is_vital=True)

    def _hold(self, sender: NodeId, message: SlotMessage, slot: int) -> bool:
        """Start writing the parts (chunks) of large values in a peer's message to files.

        Returns True if the message must wait for these writes. Returns False if the message has no
        part that needs a file.
        """
        if type(message) is Accept and len(message.changes) > 1:
            return False  # a client stores each part alone; these are the keys of an import
        if type(message) is Chunk and self._lacks_room(slot):
            return False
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
        self._queue_write(IncomingParts(contents, then, replicated_slot=slot))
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
            arrived = self._arrived
            self._arrived = []
            try:
                contents = [one for arrival in arrived for one in arrival.contents.values()]
                slots = [arrival.replicated_slot for arrival in arrived for _ in arrival.contents]
                copies = {at for at, slot in enumerate(slots) if slot is not None}
                numbers = iter(await self._offload(self._files.write, contents, copies))
            except EngineSyncError:
                raise  # the disk has failed, which stops the node (R12)
            except EngineError as error:
                log.warning("no room for the content of large values", error=str(error))
                for arrival in arrived:
                    arrival.then(False)
                continue
            for arrival in arrived:
                for key, content in arrival.contents.items():
                    self._store.offer_file(key, next(numbers), content)
                    self._offered[key] = arrival.replicated_slot
                arrival.then(True)
                self.end_offers()
                await asyncio.sleep(0)  # one large write in each event loop iteration
        self._task = None


def _changes(message: SlotMessage) -> list[Change]:
    if isinstance(message, Accept | Chunk):
        return message.changes
    return message.content.changes if isinstance(message, Install | Pulled) else []
