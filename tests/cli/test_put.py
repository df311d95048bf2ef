"""`kvstore put` on a key that has a value: the warning of a new type, and `--ttl keep`."""

import time
from datetime import UTC, datetime

import pytest

import kvstore
from kvstore.cluster.large_values import PART_BYTES
from kvstore.cluster.records import HEAD_BYTES_MAX
from tests.support.cluster_harness import running_cluster
from tests.support.cluster_processes import command_here
from tests.support.virtual_time import to_virtual_thread


@pytest.fixture
def db(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    with kvstore.open(":memory:", timeout=60) as store:
        monkeypatch.setattr(kvstore.Client, "__exit__", lambda *_: None)
        monkeypatch.setattr("kvstore.cli.data.connect", lambda *_: store)
        yield store
        store.close()


def put(*words, stdin=b""):
    done = command_here("put", "--timeout", "600", *words, stdin=stdin)
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_a_dict_that_is_piped_back_gets_a_warning(db):
    db.put("k", {"name": "Bob"}, ttl=600)
    warning = put("k", stdin=b'{"name": "Robert"}')
    assert "'k' held a dict, and now holds bytes. Add --json" in warning
    assert db.get("k") == b'{"name": "Robert"}'


def test_each_type_is_named(db):
    samples = {
        "a dict": [{}, dict.fromkeys("abcdefghijklmnop")],
        "a list": [[], [1] * 70_000],
        "bytes": [b"", bytes(300), bytes(PART_BYTES + 1)],
        "a number": [0, -1, 200, -(2**40), 0.5],
        "a boolean": [True, False],
        "null": [None],
        "a timestamp or another extension type": [datetime(2020, 1, 1, tzinfo=UTC)],
    }
    for name, values in samples.items():
        for value in values:
            db.put("k", value)
            assert f"held {name}, and now holds text." in put("k", "false")
    assert "held text, and now holds bytes." in put("k", stdin=b"false")


def test_the_same_type_a_stated_type_and_a_new_key_get_no_warning(db):
    db.put("key", 1)
    assert put("k", "a" * 2 * HEAD_BYTES_MAX) == ""  # only a longer key exists
    assert put("k", "b") == ""
    assert put("k", "1", "--json") == ""
    assert put("k", "1", "--text") == ""
    assert put("k", "1", "--content-type", "text/plain", "--ttl", "60") == ""
    assert put("k", stdin=b"2") == ""


def test_a_put_that_fails_gets_no_warning(db):
    version = db.put("k", 1)
    db.put("k", 2)
    done = command_here("put", "k", "text", "--if-version", version)
    assert done.returncode == 5
    assert "now holds" not in done.stderr


def test_ttl_keep_keeps_the_expiry_of_small_and_large_values(db, tmp_path):
    db.put("k", {"a": 1}, ttl=600)
    expiry = db.get_entry("k").expires_at
    put("k", '{"a": 2}', "--json", "--ttl", "keep")
    assert db.get_entry("k").expires_at == expiry
    (tmp_path / "large").write_bytes(bytes(PART_BYTES + 1))
    assert "held a dict, and now holds bytes" in put("k", f"@{tmp_path}/large", "--ttl", "keep")
    assert db.get_entry("k").expires_at == expiry
    put("new", "1", "--ttl", "keep")
    assert db.get_entry("new").expires_at is None


@pytest.mark.long
@pytest.mark.virtual_time
async def test_a_put_waits_little_longer_in_an_outage(tmp_path):
    async with running_cluster(tmp_path, "") as cluster:
        (site,) = cluster.sites
        await site.stop()
        words = ("put", "k", "1", "--timeout", "1", "--url", f"kv://{site.address}")
        begun = time.monotonic()
        done = await to_virtual_thread(command_here, *words)
        assert done.returncode == 3
        assert time.monotonic() - begun < 1.2
