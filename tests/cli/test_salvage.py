"""Reading the disks of stopped nodes: the newest copy of each slot, without changing a disk."""

import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from kvstore.cli.files import salvage
from kvstore.cli.files.dump import dump
from kvstore.cluster.ballot import Ballot
from kvstore.cluster.records import encode_record, pack_version
from kvstore.cluster.replication.slot import Slot, encode_row
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.replication.steps import CoordinationId
from kvstore.cluster.replication.transaction_records import (
    DECISIONS,
    INTENTS,
    Decision,
    Intent,
    encode_decision,
    encode_intent,
)
from kvstore.cluster.topology.codec import encode_topology, found_topology
from kvstore.cluster.topology.document import Node
from kvstore.errors import BadRequest, SetupError
from kvstore.storage import keyspace
from kvstore.storage.datadir import DataDir
from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine
from kvstore.values.codec import pack_value
from tests.support.disks import flip_in_tables

SLOT_COUNT = 4
MEMBERS = (1, 2, 3)
BALLOT = Ballot(3, 1)
NEWER = Ballot(4, 2)
CACHE_BYTES = 8 << 20


class Copy(NamedTuple):
    """One disk's copy of a slot."""

    content: Mapping[str, object]
    sequence: int = 9
    ballot: Ballot = BALLOT
    damaged: bool = False
    holds_state: bool = True
    hidden: Mapping[bytes, bytes] = {}
    """Intents and decisions. With any of these, the store is marked (R31)."""


def make_disk(path: Path, member: int, slots: Mapping[int, Copy], *, cluster: str = "c") -> str:
    """Make the data directory of a stopped node."""
    nodes = [Node(n, f"n{n}", f"n{n}:7401", f"n{n}:8401") for n in MEMBERS]
    topology = found_topology(cluster, "test", nodes, slot_count=SLOT_COUNT, replicas=3)
    with DataDir.open(path) as directory:
        with closing(RocksEngine(directory.database_path, cache_bytes=CACHE_BYTES)) as engine:
            keyspace.claim_store(engine, member, fresh=True)
            batch = engine.batch()
            batch.put(Table.META, keyspace.TOPOLOGY, encode_topology(topology))
            for number, copy in slots.items():
                slot = Slot(number, keyspace.record_prefix(number, 1))
                slot.generation, slot.damaged = 1, copy.damaged
                slot.promised = slot.established = copy.ballot
                slot.holds_state = copy.holds_state
                slot.config = SlotConfig((MEMBERS,))
                batch.put(Table.META, keyspace.meta_slot_key(number), encode_row(slot.row()))
                batch.put(Table.LOG, keyspace.log_key(slot.prefix, copy.sequence), b"")
                for key, value in copy.content.items():
                    batch.put(Table.RECORDS, slot.prefix + key.encode(), record(value))
                for name, hidden in copy.hidden.items():
                    batch.put(Table.CONTENT, slot.prefix + name, hidden)
                    keyspace.mark_transactions(batch)
            engine.write(batch)
        directory.mark_formatted()
    return str(path)


def record(value: object, content_type: str = "", expires_at_ms: int = 0) -> bytes:
    if isinstance(value, bytes):
        return value
    return encode_record(pack_version(BALLOT, 1), pack_value(value), content_type, expires_at_ms)


class Saved(NamedTuple):
    """The result of a dump."""

    values: dict[str, object]
    stderr: str
    status: int


def save(*disks: str, options: tuple[str, ...] = ()) -> Saved:
    arguments = ["-", *options]
    for disk in disks:
        arguments += ["--data-dir", disk]
    result = CliRunner().invoke(dump, arguments, standalone_mode=False)
    if result.exception is not None:
        raise result.exception
    rows = [json.loads(line) for line in result.stdout.splitlines()]
    return Saved({row["key"]: row["value"] for row in rows}, result.stderr, result.return_value)


def everywhere(**content: object) -> dict[int, Copy]:
    return {number: Copy(content if number == 0 else {}) for number in range(SLOT_COUNT)}


def traces(path: str | Path) -> dict[str, tuple[int, bytes]]:
    """Return the content and times of all files, to see whether a directory was changed."""
    return {
        str(each): (each.stat().st_mtime_ns, each.read_bytes() if each.is_file() else b"")
        for each in [Path(path), *Path(path).rglob("*")]
    }


def test_each_slot_is_read_from_its_newest_copy(tmp_path: Path) -> None:
    one = {
        0: Copy({"a": "new"}, sequence=9),
        1: Copy({"b": "old"}, sequence=9),
        2: Copy({"c": "whole"}, sequence=1),
        3: Copy({"d": "left behind"}, sequence=99, holds_state=False),
    }
    other = {
        0: Copy({"a": "old", "deleted": 1}, sequence=8),
        1: Copy({"b": "new"}, sequence=2, ballot=NEWER),
        2: Copy({"c": "rotten"}, sequence=5, damaged=True),
        3: Copy({"d": 4}, sequence=1),
    }
    disks = [make_disk(tmp_path / "n1", 1, one), make_disk(tmp_path / "n2", 2, other)]
    before = [traces(disk) for disk in disks]
    for order in (disks, disks[::-1]):
        saved = save(*order)
        assert saved.values == {"a": "new", "b": "new", "c": "whole", "d": 4}
        assert saved.status == 2
        assert saved.stderr.startswith("kvstore: 2 slots may lack the last"), "those with one copy"
    assert [traces(disk) for disk in disks] == before, "nothing was changed"


def test_a_dump_keeps_expiry_and_content_type_whatever_its_own_clock_says(tmp_path: Path) -> None:
    now_ms = int(time.time() * 1_000)
    disk = make_disk(
        tmp_path / "n1",
        1,
        everywhere(
            page=record("x", "text/html"),
            short=record("lives", "", now_ms + 3_600_000),
            gone=record("lived", "", now_ms - 1),
        ),
    )
    result = CliRunner().invoke(dump, ["-", "--data-dir", disk], standalone_mode=False)
    gone, page, short = (json.loads(line) for line in result.stdout.splitlines())
    assert page == {"key": "page", "value": "x", "content_type": "text/html"}
    assert short["expires_at"].endswith("Z")
    assert gone["expires_at"] < short["expires_at"], "`load` decides whether it has expired"


def test_missing_slots_and_missing_writes_are_reported(tmp_path: Path) -> None:
    one, two, three = (
        make_disk(tmp_path / f"n{n}", n, everywhere(a=1) if n < 3 else {0: Copy({"a": 1})})
        for n in MEMBERS
    )
    assert save(one, two) == ({"a": 1}, "", 0)
    alone = save(one)
    assert (alone.values, alone.status) == ({"a": 1}, 2)
    assert f"{SLOT_COUNT} slots may lack the last acknowledged writes" in alone.stderr
    part = save(three)
    assert (part.values, part.status) == ({"a": 1}, 2)
    assert f"3 of {SLOT_COUNT} slots are on none of these disks" in part.stderr
    assert "(slots 1, 2, 3)" in part.stderr


def test_a_failed_disk_is_read_only_with_even_lost(tmp_path: Path) -> None:
    lost = make_disk(tmp_path / "n1", 1, everywhere(a="newest") | {0: Copy({"a": "newest"}, 10)})
    sound = make_disk(tmp_path / "n2", 2, everywhere(a="older"))
    (tmp_path / "n1" / "LOST").write_text("fsync failed")
    with pytest.raises(SetupError, match=r"n1 failed.*fsync failed.*--even-lost"):
        save(lost, sound)
    saved = save(lost, sound, options=("--even-lost",))
    assert saved.values == {"a": "newest"}
    assert f"{SLOT_COUNT} slots may lack" in saved.stderr, "it proves nothing"


def killed_after(database: Path, rows: list[tuple[bytes, bytes]]) -> None:
    """Write each row as a batch into the log, and kill the writer before it makes a table file."""
    writer = f"""
import os, signal
from pathlib import Path
from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import RocksEngine
engine = RocksEngine(Path({str(database)!r}), cache_bytes={CACHE_BYTES})
for key, value in {rows!r}:
    batch = engine.batch()
    batch.put(Table.RECORDS, key, value)
    engine.write(batch)
engine.sync()
os.kill(os.getpid(), signal.SIGKILL)
"""
    ended = subprocess.run([sys.executable, "-c", writer], check=False)
    assert ended.returncode == -signal.SIGKILL


@pytest.mark.long
def test_a_damaged_store_is_read_as_far_as_it_can_be(tmp_path: Path) -> None:
    disk = make_disk(tmp_path / "n1", 1, everywhere(a=1))
    prefix = keyspace.record_prefix(0, 1)
    sizes = {"b": 50, "c": 40_000, "d": 50}  # the last one is in another block
    rows = [(prefix + key.encode(), record(key * size)) for key, size in sizes.items()]
    killed_after(tmp_path / "n1/db", rows)
    log = max((tmp_path / "n1/db").glob("*.log"))
    content = bytearray(log.read_bytes())
    content[content.index(b"b" * 50)] ^= 1
    log.write_bytes(content)
    with pytest.raises(SetupError, match=rf"cannot read the store in {disk}.*--even-lost"):
        save(disk)
    saved = save(disk, options=("--even-lost",))
    assert saved.values == {"a": 1, "d": "d" * 50}


def test_a_disk_is_read_without_its_key_logs(tmp_path: Path) -> None:
    """The key logs only show which copy is the newest."""
    disk = make_disk(tmp_path / "n1", 1, everywhere(a=1))
    tables = {file: bytearray(file.read_bytes()) for file in (tmp_path / "n1/db").glob("*.sst")}
    ((table, content),) = ((f, c) for f, c in tables.items() if b"namelog" in c)
    content[5] ^= 1
    table.write_bytes(content)
    with pytest.raises(SetupError, match=rf"cannot read the store in {disk}.*--even-lost"):
        save(disk)
    assert save(disk, options=("--even-lost",)).values == {"a": 1}


def test_after_damage_a_slot_is_read_from_the_next_copy(tmp_path: Path) -> None:
    content = {f"k{n:05}": "x" * 1_000 for n in range(100)}
    disks = [make_disk(tmp_path / f"n{n}", n, everywhere(**content)) for n in (1, 2)]
    for path in (tmp_path / "n1/db", tmp_path / "n2/db"):
        RocksEngine(path, cache_bytes=CACHE_BYTES).close()  # moves the log into a table file
    table = max((tmp_path / "n1/db").glob("*.sst"), key=lambda file: file.stat().st_size)
    rotten = bytearray(table.read_bytes())
    rotten[len(rotten) // 2] ^= 1
    table.write_bytes(rotten)
    saved = save(*disks)
    assert saved.values == content
    assert f"slot 0 on {disks[0]} cannot be read after the key 'k000" in saved.stderr
    assert f"continuing with {disks[1]}" in saved.stderr
    alone = save(disks[0])
    assert alone.status == 2
    assert 0 < len(alone.values) < 100
    assert "left out:" in alone.stderr


@pytest.mark.long
def test_the_keys_behind_a_bad_block_are_saved(tmp_path: Path) -> None:
    content = {f"k{n:02}": Random(n).randbytes(2_500).hex() for n in range(30)}
    disks = [make_disk(tmp_path / f"n{n}", n, everywhere(**content)) for n in (1, 2)]
    for disk, key in zip(disks, ("k10", "k20"), strict=True):
        RocksEngine(Path(disk, "db"), cache_bytes=CACHE_BYTES).close()
        flip_in_tables(Path(disk, "db"), content[key].encode())
    alone = save(disks[0])
    assert content.keys() - alone.values.keys() == {"k10", "k11"}
    assert "cannot be read after the key 'k09' and before the key 'k12'" in alone.stderr
    assert alone.status == 2
    assert save(*disks).values == content


def test_an_incomplete_copy_is_reported_with_any_prefix(tmp_path: Path) -> None:
    marked = {keyspace.INCOMPLETE_KEY.decode(): bytes(30), "user:1": 1}
    disk = make_disk(tmp_path / "n1", 1, everywhere() | {0: Copy(marked, damaged=True)})
    saved = save(disk, options=("--prefix", "user:"))
    assert (saved.values, saved.status) == ({"user:1": 1}, 2)
    assert f"slot 0 on {disk} lacks records" in saved.stderr


def test_large_slots_are_read_page_by_page_within_the_prefix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(salvage, "SCAN_PAGE_BYTES_MAX", 1_000)
    content = {f"{kind}:{n}": "x" * 100 for n in range(30) for kind in ("a", "b", "c")}
    disk = make_disk(tmp_path / "n1", 1, everywhere(**content))
    assert save(disk).values == content
    some = save(disk, options=("--prefix", "b:")).values
    assert some == {key: value for key, value in content.items() if key.startswith("b:")}


def test_disks_that_cannot_be_used_are_refused(tmp_path: Path) -> None:
    disk = make_disk(tmp_path / "n1", 1, everywhere(a=1))
    stranger = make_disk(tmp_path / "n2", 2, everywhere(a=1), cluster="another")
    with pytest.raises(SetupError, match=r"n1 and .*n2 belong to different clusters"):
        save(disk, stranger)
    with DataDir.open(tmp_path / "n1"), pytest.raises(SetupError, match="already open in this"):
        save(disk)
    with pytest.raises(SetupError, match="has no store to read"):
        save(str(tmp_path / "none"))
    assert not (tmp_path / "none").exists()
    with pytest.raises(BadRequest, match="--data-dir"):  # instead of dumping a cluster
        save(options=("--even-lost",))
    shutil.rmtree(tmp_path / "n2/db")
    with pytest.raises(SetupError, match="has no store to read"):
        save(stranger, options=("--even-lost",))


def test_a_node_does_not_start_while_its_disk_is_read(tmp_path: Path) -> None:
    disk = make_disk(tmp_path / "n1", 1, everywhere(a=1))
    with salvage.StoppedNodes([disk, disk], even_lost=False) as nodes:
        with pytest.raises(SetupError, match="is in use by another process"):
            DataDir.open(tmp_path / "n1")
        assert nodes.scan_page(limit=9, cursor=None, partial=True).keys == ["a"]
    DataDir.open(tmp_path / "n1").close()


COORDINATION = CoordinationId(0, BALLOT, 1)
INTENT_VERSION = pack_version(BALLOT, 9)
IN_PART = "only a part of a transaction across slots"


def intent(changes, coordination=COORDINATION):
    rows = [(key.encode(), None if new is None else record(new)) for key, new in changes.items()]
    value = encode_intent(INTENT_VERSION, Intent(coordination, [], rows))
    return {INTENTS + coordination.number.to_bytes(4, "big"): value}


def decision(*participants, version=INTENT_VERSION):
    decided = Decision(COORDINATION, [(slot, version) for slot in participants])
    return {DECISIONS + bytes(4): encode_decision(pack_version(BALLOT, 9), decided)}


def transfer(**of_participant):
    """Return the slots after the decision: ada has paid 10, and bob's part is still an intent."""
    participant = Copy({"bob": 50}, hidden=intent({"bob": 60}))._replace(**of_participant)
    return everywhere() | {0: Copy({"ada": 40}, hidden=decision(1)), 1: participant}


def make_disks(tmp_path, *of_each):
    return [make_disk(tmp_path / f"n{n}", n, slots) for n, slots in enumerate(of_each, 1)]


def test_a_committed_intent_is_applied_in_every_page(tmp_path):
    expired = record("new", "", int(time.time() * 1_000) - 1)
    stored = {"k:b": "old", "k:d": "deleted", "k:e": "kept", "k:f": "expires", "l": "kept"}
    changes = {"z": "last", "k:f": expired, "k:d": None, "k:c": "added", "k:b": "new", "a": "first"}
    slots = transfer(content=stored, hidden=intent(changes))
    disks = make_disks(tmp_path, slots, slots)
    before = [traces(disk) for disk in disks]
    within = {"k:b": "new", "k:c": "added", "k:e": "kept", "k:f": "new"}
    assert save(*disks) == ({"ada": 40, "a": "first", **within, "l": "kept", "z": "last"}, "", 0)
    assert save(*disks, options=("--prefix", "k:")) == (within, "", 0)
    with salvage.StoppedNodes(disks, even_lost=False) as nodes:
        keys, cursor = [], "1:"
        while cursor.startswith("1:"):
            page = nodes.scan_page(limit=1, cursor=cursor, partial=True)
            keys, cursor = keys + page.keys, page.cursor
    assert keys == ["a", *within, "l", "z"]
    assert [traces(disk) for disk in disks] == before, "nothing was changed"


def test_an_intent_that_no_decision_names_is_ignored(tmp_path):
    undecided = intent({"cy": 0}, CoordinationId(0, BALLOT, 2))
    slots = {
        0: Copy({}, hidden=decision(1, 2, version=pack_version(BALLOT, 5))),
        1: Copy({"bob": 70}, hidden=intent({"bob": 60})),  # a late `Lock` has stored it again
        2: Copy({"cy": 50}, hidden=undecided),
        3: Copy({}),
    }
    assert save(*make_disks(tmp_path, slots, slots)) == ({"bob": 70, "cy": 50}, "", 0)


def test_a_copy_that_lacks_the_intent_is_reported_or_outranked(tmp_path):
    behind, current = make_disks(tmp_path, transfer(sequence=8, hidden={}), transfer())
    assert save(behind, current) == ({"ada": 40, "bob": 60}, "", 0)
    alone = save(behind)
    assert (alone.values, alone.status) == ({"ada": 40, "bob": 50}, 2)
    assert f"{IN_PART}, because 4 of 4 slots" in alone.stderr


@pytest.mark.parametrize("is_other_equal", [True, False])
def test_an_unreadable_intent_is_taken_only_from_an_equal_copy(tmp_path, is_other_equal):
    rotten = {key: value[:-1] + b"?" for key, value in intent({"bob": 60}).items()}
    other = transfer(sequence=9 if is_other_equal else 8)
    saved = save(*make_disks(tmp_path, transfer(hidden=rotten), other))
    if is_other_equal:
        assert saved == ({"ada": 40, "bob": 60}, "", 0)
    else:
        assert saved.status == 2
        assert "the unfinished transactions of slot 1 on" in saved.stderr
        assert f"{IN_PART}, because 1 of 4 slots" in saved.stderr
        assert "(slots 1)" in saved.stderr


@pytest.mark.long
def test_a_slot_that_is_continued_from_an_older_copy_is_reported(tmp_path):
    content = {f"k{n:02}": Random(n).randbytes(2_500).hex() for n in range(10)}
    disks = make_disks(tmp_path, transfer(content=content), transfer(content=content, sequence=8))
    RocksEngine(Path(disks[0], "db"), cache_bytes=CACHE_BYTES).close()
    flip_in_tables(Path(disks[0], "db"), content["k05"].encode())
    saved = save(*disks)
    assert (saved.values, saved.status) == ({"ada": 40, "bob": 60, **content}, 2)
    assert f"{IN_PART}, because 1 of 4 slots" in saved.stderr
