"""Delays the fsyncs on n3's machine: those of the write-ahead log, and all that Python makes.

The processes inherit the patch, because they are forks. `strace` would also reach RocksDB's own
threads, but under this load it slows all system calls so much that n3 counts as dead.
"""

import multiprocessing
import os
import time

from kvstore.storage.rocksdb import RocksEngine
from tests.stalls.network import Machine

POLL_S = 0.05

sync_s = multiprocessing.RawValue("d", 0.0)
"""The delay, shared by all processes. A change also applies to the fsyncs that are waiting."""

has_delayed = multiprocessing.RawValue("b", False)


def install(patch):
    patch.setattr(os, "fsync", _delayed(os.fsync))
    patch.setattr(RocksEngine, "_sync", _delayed(RocksEngine._sync))


def _delayed(sync):
    def delayed_sync(*arguments):
        begun = time.monotonic()
        while os.getgid() == Machine.N3.group and time.monotonic() - begun < sync_s.value:
            has_delayed.value = True
            time.sleep(POLL_S)
        sync(*arguments)

    return delayed_sync
