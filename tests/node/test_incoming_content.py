"""The files of parts that have arrived stay for as long as the core may use them."""

import asyncio
import os

import pytest

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.large_values import PARTS
from kvstore.cluster.records import encode_record
from kvstore.cluster.replication.messages import Chunk
from kvstore.node.incoming_content import FILE_BYTES_MIN, IncomingContent
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.tick_store import TickStore

pytestmark = pytest.mark.virtual_time

PART = PARTS + b"1f.a0-7.00000000"
RECORD = encode_record(bytes(20), os.urandom(FILE_BYTES_MIN))


@pytest.mark.parametrize("is_stored", [True, False])
async def test_a_gathered_part_keeps_its_file_until_the_difference_ends(is_stored):
    engine = MemoryEngine()
    store = TickStore(engine)
    gathered = {(7, PART)}
    content = IncomingContent(
        store,
        engine.files,
        asyncio.to_thread,
        lambda *_: None,
        lambda *place: place in gathered,
        lambda _: False,
    )
    content.receive(2, [Chunk(7, Ballot(1, 2), None, 1, b"", [(PART, RECORD)], more=True)])
    await content.close()
    content.end_offers()
    assert store.pop_unused_files() == []
    assert store.offered_bytes >= FILE_BYTES_MIN

    if is_stored:
        store.write(store.prefix(7, 0) + PART, RECORD)
    gathered.clear()
    content.end_offers()
    assert len(store.pop_unused_files()) == (0 if is_stored else 1)
    assert store.offered_bytes == 0


async def test_a_page_that_is_only_measured_gets_no_file():
    """The files of such pages once filled the disk to the last byte, and the node ended."""
    engine = MemoryEngine()
    received = []
    content = IncomingContent(
        TickStore(engine),
        engine.files,
        asyncio.to_thread,
        lambda _, messages: received.extend(messages),
        has_gathered=lambda *_: False,
        lacks_room=lambda slot: slot == 7,
    )
    page = Chunk(7, Ballot(1, 2), None, 1, b"", [(PART, RECORD)], more=True)
    content.receive(2, [page])
    assert received == [page], "it waits for no file"
    assert not content.held
