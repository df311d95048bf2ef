"""`kvstore put` on a key that has a value: its type and content type, and `--ttl keep`."""

import io
import time
from datetime import UTC, datetime

import pytest

import kvstore
from kvstore.cli.progress import TransferBar
from kvstore.cluster.large_values import PART_BYTES
from kvstore.cluster.records import HEAD_BYTES_MAX
from kvstore.storage.engine import Table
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


def refusal(*words, stdin=b""):
    done = command_here("put", "--timeout", "600", *words, stdin=stdin)
    assert done.returncode == 2, done.stderr
    return done.stderr


def test_a_dict_that_is_piped_back_needs_json(db):
    db.put("k", {"name": "Bob"}, ttl=600)
    said = refusal("k", stdin=b'{"name": "Robert"}')
    assert "'k' holds a dict, and this would store bytes; nothing was written" in said
    assert "To keep the type, add --json" in said
    assert db.get("k") == {"name": "Bob"}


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
            assert f"holds {name}, and this would store text" in refusal("k", "false")


def test_the_same_type_a_stated_type_and_a_new_key_are_stored(db):
    db.put("key", 1)
    put("k", "a" * 2 * HEAD_BYTES_MAX)  # only a longer key exists
    for words, value in [
        (["b"], "b"),
        (["1", "--json"], 1),
        (["1", "--text"], "1"),
        (["1", "--content-type", ""], b"1"),
    ]:
        assert put("k", *words) == ""
        assert db.get("k") == value


def test_text_that_is_piped_back_needs_text(db):
    db.put("k", "Zoë\n")
    printed = command_here("get", "k", text=False).stdout
    assert "To keep the type, add --text" in refusal("k", stdin=printed)
    put("k", "--text", stdin=printed.replace(b"Z", b"Chl"))
    assert db.get("k") == "Chloë\n"
    assert "not UTF-8" in refusal("k", "--text", stdin=b"\xff")


def test_bytes_keep_their_content_type(db, tmp_path):
    (tmp_path / "large").write_bytes(bytes(PART_BYTES + 1))
    db.put("k", b"<p>Bob</p>", content_type="text/html", ttl=600)
    assert "add --content-type text/html" in refusal("k", "<p>Rob</p>")
    for words in ([], [f"@{tmp_path}/large"], ["-"], ['{"$bytes": ""}', "--json"]):
        put("k", *words, stdin=b"<p>Rob</p>")
        assert db.get_entry("k").content_type == "text/html"
    put("k", "--content-type", "", stdin=b"x")
    assert db.get_entry("k").content_type == ""


@pytest.mark.parametrize(("value", "content_type"), [({"a": 1}, ""), (b"<p>", "text/html")])
def test_a_type_that_changes_while_a_pipe_is_read_is_kept(db, monkeypatch, value, content_type):
    class SlowPipe(io.BytesIO):
        def readinto(self, buffer):
            db.put("k", value, content_type=content_type)
            return super().readinto(buffer)

    pipe = io.BufferedReader(SlowPipe(b"new"))
    monkeypatch.setattr("kvstore.cli.data.read_value", lambda *_, **__: pipe)
    assert "changed while" in refusal("k", "-")
    assert db.get("k") == value


def test_a_type_that_changes_during_an_upload_is_kept(db, monkeypatch, tmp_path):
    (tmp_path / "large").write_bytes(bytes(PART_BYTES + 1))
    monkeypatch.setattr(TransferBar, "advance", lambda *_: db.put("k", {"a": 1}))
    assert "changed while" in refusal("k", f"@{tmp_path}/large")
    assert db.get("k") == {"a": 1}


def test_a_failed_condition_is_a_conflict_whatever_the_type(db):
    version = db.put("k", 1)
    newer = db.put("k", 2)
    assert command_here("put", "k", "text", "--if-version", version).returncode == 5
    assert command_here("put", "k", "text", "--if-absent").returncode == 5
    assert "holds a number" in refusal("k", "text", "--if-version", newer)


def test_ttl_keep_keeps_the_expiry_of_small_and_large_values(db, tmp_path):
    db.put("k", {"a": 1}, ttl=600)
    expiry = db.get_entry("k").expires_at
    put("k", '{"a": 2}', "--json", "--ttl", "keep")
    assert db.get_entry("k").expires_at == expiry
    (tmp_path / "large").write_bytes(bytes(PART_BYTES + 1))
    assert "holds a dict" in refusal("k", f"@{tmp_path}/large", "--ttl", "keep")
    put("k", f"@{tmp_path}/large", "--ttl", "keep", "--content-type", "")
    assert db.get_entry("k").expires_at == expiry
    put("new", "1", "--ttl", "keep")
    assert db.get_entry("new").expires_at is None


@pytest.mark.long
@pytest.mark.virtual_time
async def test_a_put_waits_only_one_timeout_in_an_outage(tmp_path):
    async with running_cluster(tmp_path, "") as cluster:
        (site,) = cluster.sites
        await site.stop()
        words = ("put", "k", "1", "--timeout", "1", "--url", f"kv://{site.address}")
        begun = time.monotonic()
        done = await to_virtual_thread(command_here, *words)
        assert done.returncode == 3
        assert time.monotonic() - begun < 1.2


@pytest.mark.long
@pytest.mark.virtual_time
async def test_a_damaged_value_can_be_replaced(tmp_path):
    async with running_cluster(tmp_path, "") as cluster:
        (site,) = cluster.sites
        url = f"kv://{site.address}"
        async with kvstore.connect_async(url, timeout=60) as store:
            await store.put("k", 1)
            engine = site.node.engine
            rows = dict(engine.scan(Table.RECORDS, b"", b"\xff" * 4, limit=100))
            (key,) = (key for key in rows if key.endswith(b"k"))
            batch = engine.batch()
            batch.put(Table.RECORDS, key, rows[key][:-1] + b"\x02")
            engine.write(batch)
            done = await to_virtual_thread(command_here, "put", "k", "text", "--url", url)
            assert done.returncode == 0, done.stderr
            assert await store.get("k") == "text"
