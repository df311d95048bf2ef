"""Takes backups during a run, in a process of its own, and checks that no transaction is split."""

import asyncio
from collections import defaultdict
from contextlib import closing

from kvstore.backup.copying import back_up
from kvstore.backup.folders.local import LocalFolder
from kvstore.backup.opened import open_backup
from kvstore.backup.retention import prune
from kvstore.client.address import parse_url
from kvstore.errors import Unavailable
from tests.nemesis import tellers, wide_transactions
from tests.nemesis.ledger import chunk_of
from tests.nemesis.phantoms import read_state
from tests.simulation.workloads import phantoms

PAUSE_S = 3.0


def run_backups(url, directory, opened, stop, total, errors):
    """Take backups from when the banks have `opened` until `stop`, and at least one.

    The first fault is put into the queue ``errors``.
    """
    opened.wait()
    with closing(LocalFolder(directory)) as folder, folder.locked():
        while not (stop.is_set() and total.value):
            try:
                backup = asyncio.run(back_up(parse_url(url), folder, lambda *_: None))
            except Unavailable:
                backup = None
            if backup is not None and not backup.is_partial:
                if faults := faults_of(directory):
                    errors.put(f"backup {backup.name}: {faults[0]}")
                    return  # without pruning, so that it can be examined
                total.value += 1
                prune(folder, keep=1)
            stop.wait(PAUSE_S)


def faults_of(directory):
    """Return what is wrong with the newest complete backup."""
    with open_backup(str(directory), timeout=60) as saved:
        faults = tellers.faults_of(saved.get_many(tellers.KEYS))
        faults += phantoms.faults_of(read_state(saved))
        by_chunk = defaultdict(dict)
        for key, value in saved.scan(wide_transactions.PREFIX):
            by_chunk[chunk_of(key)][key] = value
    for chunk, found in by_chunk.items():
        faults += wide_transactions.faults_of(wide_transactions.keys_of(chunk), found)
    return faults
