"""Rows of operators' commands."""

import json
import logging
import time
from contextlib import suppress
from functools import partial

import kvstore
from kvstore.backup.folders.s3 import Bucket
from tests.stalls.cells import IDLE_S, Row, seconds_since_fault
from tests.stalls.network import Machine
from tests.stalls.site import BULK, GROWING, SAMPLE, SOURCE_URL, backups, bucket, sample_data
from tests.support.s3_server import BUCKET
from tests.support.waiting import wait_for

HEAD_START_S = 0.3
"""A busy cell starts its command this long before the fault."""


def wait_for_start(cell):
    """Wait so that the fault hits the command if the cell is busy, and precedes it otherwise."""
    # Idle cells start one after another, to spread the load.
    start_s = IDLE_S + ROWS.index(cell.row) if cell.is_idle else -HEAD_START_S
    while (left_s := start_s - seconds_since_fault()) > 0:
        cell.progress()
        time.sleep(min(left_s, 0.5))


def bytes_in(folder):
    total = 0
    for file in folder.rglob("*"):
        with suppress(FileNotFoundError):  # it was renamed
            total += file.stat().st_size
    return total


def run_once(cell, words):
    """Run a command. What it writes into the cell's folder is progress."""
    wait_for_start(cell)
    cell.run_command(words, partial(bytes_in, cell.path))


def run_import(cell, words):
    """Run a command that writes keys under the cell's name. Each new key is progress."""

    def count_keys():
        logging.disable()  # only the command may say why it waits
        with suppress(kvstore.KVError), kvstore.connect(cell.url, timeout=2) as db:
            return db.count(cell.name)
        return 0

    wait_for_start(cell)
    cell.run_command(words, count_keys)


def backup(cell):
    run_once(cell, f"backup {cell.path} --url {cell.url}")


def backup_to_bucket(cell):
    listed = Bucket(BUCKET, "")

    def count_objects():
        return listed.call("list_objects_v2", Prefix=cell.name)["KeyCount"]

    wait_for_start(cell)
    cell.run_command(f"backup s3://{BUCKET}/{cell.name} --url {cell.url}", count_objects)


def backup_to_cluster(cell):
    run_import(cell, f"backup {cell.url}/{cell.name} --url {SOURCE_URL}")


def write_key(cell, db):
    db.put(cell.name, time.monotonic())


def continuous_backup(cell):
    """Each new file in the backup's folder is progress, once the first point is complete."""
    cell.start_service(f"backup {cell.path} --every 2s --url {cell.url}")
    known = set()
    while True:
        time.sleep(0.5)
        files = set(cell.path.rglob("*"))
        if files - known and "can be restored" in cell.log.read_text():
            known = files
            cell.progress()


def restore(cell):
    run_import(cell, f"restore {cell.site.folder}/backup --into {cell.name}: --url {cell.url}")


def restore_from_bucket(cell):
    run_import(cell, f"restore s3://{BUCKET}/backup --into {cell.name}: --url {cell.url}")


def restore_from_cluster(cell):
    target = cell.site.start_local_node(cell.name, cell.port)
    run_once(cell, f"restore {cell.url}/backup --url {target}")


def load(cell):
    file = cell.path.with_suffix(".jsonl")
    entries = [{"key": f"{cell.name}:{number}", "value": "x" * 1_000} for number in range(1_200)]
    file.write_text("".join(json.dumps(entry) + "\n" for entry in entries))
    run_import(cell, f"load {file} --url {cell.url}")


def dump(cell):
    cell.path.mkdir()
    run_once(cell, f"dump {cell.path}/keys.msgpack --prefix data: --url {cell.url}")


def compact(cell):
    run_once(cell, f"compact --url {cell.url}")


def join_and_leave(cell):
    wait_for_start(cell)
    cell.site.start_node(GROWING, "n4", Machine.HEALTHY, f"--join {GROWING.addresses[0]}")
    wait_for(lambda: len(cell.site.routing_table(GROWING).addresses) == 4, "n4 is a member")
    cell.progress()
    cell.run_command(f"rebalance --wait --url {cell.url}")
    cell.run_command(f"leave n4 --force --url {cell.url}")


# Some commands need each node, and most end at their first timeout, with an error.
_writer = partial(Row, cluster=BULK, may_wait=True)
_reader = partial(Row, cluster=SAMPLE, needs=(sample_data,), may_wait=True)

ROWS = [
    _reader("backup", backup),
    _reader("backup to a bucket", backup_to_bucket, needs=(sample_data, bucket)),
    _reader("backup --every", continuous_backup, write_key, can_be_idle=False),
    _writer("backup to kv://", backup_to_cluster, needs=(sample_data,)),
    _writer("restore", restore, needs=(sample_data, backups)),
    _writer("restore from a bucket", restore_from_bucket, needs=(sample_data, bucket)),
    _writer("restore from kv://", restore_from_cluster, needs=(sample_data, backups)),
    _writer("load", load),
    _reader("dump", dump),
    _writer("compact", compact),
    Row("join, leave", join_and_leave, cluster=GROWING, can_be_idle=False, may_wait=True),
]
