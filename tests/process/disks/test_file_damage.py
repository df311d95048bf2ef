"""Each kind of file, damaged in each way, gives the newest values or an error.

The table follows Ganesan et al., "Redundancy Does Not Imply Fault Tolerance" (FAST 2017).
"""

import json
import re
import shlex
import shutil
from contextlib import suppress

import pytest

import kvstore
from kvstore.storage.synced_mark import synced_sizes
from tests.support.cluster_processes import can_stop, command_here, kill, running_cluster
from tests.support.disks import copy_open_store
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

FILES = {
    "manifest": ("db/MANIFEST-*", b""),
    "current": ("db/CURRENT", b""),
    "log": ("db/*.log", b""),
    "records": ("db/*.sst", b"namedefault"),
    "key-logs": ("db/*.sst", b"namelog"),
    "slots": ("db/*.sst", b"namemeta"),
    "blob": ("db/*.blob", b""),
    "content": ("db/content/*", b""),
    "options": ("db/OPTIONS-*", b""),
    "config": ("db/rocksdict-config.json", b""),
    "store-id": ("db/IDENTITY", b""),
    "synced": ("db/SYNCED", b""),
    "identity": ("IDENTITY", b""),
}
"""A pattern for each kind of file, and the name that a table file has in its properties."""

DAMAGE = ("end cut", "half cut", "end zeroed", "zeroed", "deleted", "older")
SLOTS = 16


def values(edition):
    large = bytes([edition]) * (2**20 + 9_000)  # one part in a content file, one in a blob file
    return {f"key:{n}": edition for n in range(100)} | {"large": large}


NEWEST = values(3)


def write(db, edition, directory):
    """Write all keys, and wait until the store in this directory has recorded its sync."""
    small = values(edition)
    db.put("large", small.pop("large"))
    db.put_many(small)
    log = max(directory.glob("db/*.log"))
    size = log.stat().st_size
    wait_for(lambda: synced_sizes(log.parent).get(log.name, 0) >= size, "the sync is recorded")


def newest_file(directory, kind):
    pattern, text = FILES[kind]
    files = [file for file in directory.glob(pattern) if text in file.read_bytes()]
    return max(files, key=lambda file: (file.stat().st_mtime_ns, file))


def damage(directory, kind, how, older=None):
    file = newest_file(directory, kind)
    data = file.read_bytes()
    match how:
        case "end cut":
            file.write_bytes(data[:-100])
        case "half cut":
            file.write_bytes(data[: len(data) // 2])
        case "end zeroed":
            file.write_bytes(data[:-512].ljust(len(data), b"\0"))
        case "zeroed":
            file.write_bytes(bytes(len(data)))
        case "deleted":
            file.unlink()
        case "older":
            shutil.copyfile(newest_file(older, kind), file)


def wrong_keys(db):
    wrong = []
    for keys in (["large"], [key for key in NEWEST if key != "large"]):
        with suppress(kvstore.CorruptValue, kvstore.PartialFailure):
            found = db.get_many(keys)
            wrong += [key for key in keys if found.get(key) != NEWEST[key]]
    return wrong


@pytest.fixture(scope="module")
def embedded(tmp_path_factory):
    """A folder with one store in three states: "older", "killed" and "closed"."""
    home = tmp_path_factory.mktemp("embedded")
    store = home / "closed"
    with kvstore.open(store, timeout=WAIT_S) as db:
        write(db, 1, store)
    with kvstore.open(store, timeout=WAIT_S) as db:
        for edition, state in ((2, "older"), (3, "killed")):
            write(db, edition, store)
            copy_open_store(store, home / state)
    return home


@pytest.mark.parametrize("kind", FILES)
@pytest.mark.parametrize("state", ["closed", "killed"])
def test_an_embedded_store(embedded, tmp_path, state, kind):
    for how in DAMAGE:
        path = shutil.copytree(embedded / state, tmp_path / how)
        damage(path, kind, how, embedded / "older")
        with suppress(kvstore.SetupError), kvstore.open(path, timeout=WAIT_S) as db:
            assert wrong_keys(db) == [], how
        shutil.rmtree(path)


def follow_advice(path):
    """Run the command in the error of a refused store; return the keys and values that it saves."""
    with pytest.raises(kvstore.SetupError) as refusal:
        kvstore.open(path)
    assert not re.search(r"\b(remove|delete)\b", str(refusal.value), re.IGNORECASE)
    _, name, *options = shlex.split(re.search("`kvstore (dump .*?)`", str(refusal.value))[1])
    saved = path.with_name(name)
    done = command_here("dump", str(saved), *options)
    assert saved.exists(), done.stderr
    return {row["key"]: row.get("value") for row in map(json.loads, saved.read_text().splitlines())}


@pytest.mark.parametrize(
    ("state", "kind", "how", "edition"),
    [
        ("closed", "manifest", "end cut", 3),
        ("closed", "manifest", "zeroed", 3),
        ("killed", "manifest", "half cut", 3),
        ("killed", "manifest", "deleted", 3),
        ("killed", "current", "deleted", 3),
        ("closed", "current", "zeroed", 3),
        ("closed", "identity", "deleted", 3),
        ("closed", "identity", "half cut", 3),
        ("closed", "slots", "zeroed", 3),
        ("killed", "log", "deleted", 1),
    ],
)
def test_the_advised_command_saves_the_keys(embedded, tmp_path, state, kind, how, edition):
    path = shutil.copytree(embedded / state, tmp_path / "my data")
    damage(path, kind, how)
    saved = follow_advice(path)
    assert "large" in saved or how != "end cut", "the old MANIFEST still lists the blob file"
    assert saved | {"large": None} == values(edition) | {"large": None}


def test_a_dump_without_even_lost_refuses_a_store_that_lacks_a_log(embedded, tmp_path):
    path = shutil.copytree(embedded / "killed", tmp_path / "data")
    damage(path, "log", "deleted")
    done = command_here("dump", str(tmp_path / "saved.jsonl"), "--data-dir", str(path))
    assert done.returncode
    assert "synced writes are lost" in done.stderr


def in_ci(state, kind):
    is_usual = (state, kind) in (("closed", "manifest"), ("killed", "log"))
    return pytest.param(state, kind, marks=() if is_usual else pytest.mark.longest)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("state", "kind"), [in_ci(state, kind) for state in ("closed", "killed") for kind in FILES]
)
def test_one_node_of_three(tmp_path, state, kind):
    live, saved, older = tmp_path / "live", tmp_path / "saved", tmp_path / "older"
    with running_cluster(live, extra=["--slot-count", str(SLOTS)]) as cluster:
        bad, *others = cluster.nodes
        others[0].stop()  # so that each quorum includes the node that will be damaged
        with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
            write(db, 1, bad.directory)
            bad.stop()
            cluster.start_node(bad)
            write(db, 2, bad.directory)
            copy_open_store(bad.directory, older)
            write(db, 3, bad.directory)
        cluster.start_node(others[0])
        wait_for(lambda: can_stop(cluster, bad.name), "the third copies are up to date")
        bad.stop() if state == "closed" else kill(bad)
        for node in others:
            kill(node)
        shutil.copytree(live, saved)

        def reset(node):
            shutil.rmtree(node.directory)
            shutil.copytree(saved / node.name, node.directory)

        def has_ended_or_leads():
            return bad.process.poll() is not None or (
                (bad.fetch("/v1/cluster/node") or {}).get("slots_led", 0) >= SLOTS // 4
            )

        for how in DAMAGE:
            reset(bad)
            damage(bad.directory, kind, how, older)
            for node in others:
                if node.process.poll() is not None:
                    reset(node)
                    cluster.start_node(node)
            cluster.start_node(bad)
            wait_for(has_ended_or_leads, "the damaged node ends, or leads its slots again")
            with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
                assert db.get_many(list(NEWEST)) == NEWEST, how
            if bad.process.poll() is None:  # the others would remember this start
                for node in cluster.nodes:
                    kill(node)
