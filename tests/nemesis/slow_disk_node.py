"""Start a node or a Redis gateway with a disk that can be slowed down, and maybe a planted bug.

Usage: ``python -P slow_disk_node.py DELAYS PLANT python -m kvstore ARGUMENTS``.

DELAYS is a file that `Delays.save` can change while the process runs. PLANT is a name in `PLANTS`,
or a dash. This file also runs with the last release, so it imports no other test module.
"""

import mmap
import struct
import sys
import time
from pathlib import Path
from typing import NamedTuple

from kvstore.cli.main import main as kvstore_command
from kvstore.client import core, retry_policy
from kvstore.cluster.operations import Failed
from kvstore.node.routing import router
from kvstore.redis.storage.store import Store
from kvstore.storage import disk_waits
from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine

LAYOUT = struct.Struct("dd")


class Delays(NamedTuple):
    """The time that each read of a record takes, and each fsync of the write-ahead log."""

    read_s: float = 0.0
    sync_s: float = 0.0

    def save(self, file):
        file.touch()
        with file.open("r+b") as stream:
            stream.write(LAYOUT.pack(*self))


def slow_down_disk(file):
    with file.open("rb") as stream:
        shared = mmap.mmap(stream.fileno(), LAYOUT.size, access=mmap.ACCESS_READ)
    blocks = 0

    def slow_read(read):
        def delayed(engine, table, keys):
            nonlocal blocks
            if table is Table.RECORDS and (read_s := Delays(*LAYOUT.unpack(shared)).read_s):
                blocks += 1
                time.sleep(read_s * (len(keys) if isinstance(keys, list) else 1))
            return read(engine, table, keys)

        return delayed

    def slow_sync(*arguments, sync=RocksEngine._sync):
        time.sleep(Delays(*LAYOUT.unpack(shared)).sync_s)
        sync(*arguments)

    disk_waits.blocks_read = lambda: blocks
    RocksEngine.get = slow_read(RocksEngine.get)
    RocksEngine.get_many = slow_read(RocksEngine.get_many)
    RocksEngine._sync = slow_sync


def snapshot_in_slices():
    """The node commits writes between the gets, and calls each complete answer a snapshot."""
    from kvstore.node.ports.responder import Responder  # the last release lacks it

    def answer_as_snapshots(responder, done, answer=Responder.answer):
        for pending in done:
            if Failed not in map(type, pending.results):
                pending.snapshot_count = len(pending.results)
        answer(responder, done)

    router.snapshot_read_of = lambda *_: None
    Responder.answer = answer_as_snapshots


def snapshot_from_two_answers():
    """The client repeats only the gets that timed out, and takes both answers for one moment."""

    async def read_snapshot(store, keys, read=Store.read_snapshot):
        records, _ = await read(store, keys)
        return records, len(keys)

    router.snapshot_read_of = lambda *_: None
    Store.read_snapshot = read_snapshot


PLANTS = {plant.__name__: plant for plant in (snapshot_in_slices, snapshot_from_two_answers)}


def main():
    delays, plant, *command = sys.argv[1:]
    slow_down_disk(Path(delays))
    core.ATTEMPT_S = retry_policy.ATTEMPT_S = 0.5  # so that a slow fsync outlasts an attempt
    if plant != "-":
        PLANTS[plant]()
    sys.argv = command[command.index("kvstore") :]
    kvstore_command()


if __name__ == "__main__":
    main()
