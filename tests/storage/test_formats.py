"""Stores of all releases open completely: `stores/` has a small directory of each format."""

import json
import tarfile
from pathlib import Path

import pytest

import kvstore
from kvstore.backup.redis_keys import Layout, layout_of
from kvstore.cluster.large_values import PART_BYTES
from kvstore.cluster.replication.transaction_records import DECISIONS, INTENTS
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import ABOVE_ALL, PREFIX_BYTES
from kvstore.storage.opening import read_store
from tests.support.waiting import wait_for

STORES = Path(__file__).parent / "stores"
LARGE = bytes(range(256)) * 4_200
SMALL = {
    **{f"city:{number}": {"number": number} for number in range(1, 20)},
    "hits": 42,
    "page": b"<p>",
    "text": "x" * 5_000,
    b"\x00\xff": b"bytes",
}


def listed(db: kvstore.Client) -> list[bytes]:
    """Return the keys in the index of expiry times."""
    node = db._driver.transport._node
    rows = node.engine.scan(Table.EXPIRY, b"", ABOVE_ALL, limit=100)
    return [row[PREFIX_BYTES + 1 :] for row, expiry in rows if expiry]


@pytest.mark.parametrize("name", [*(f"format-{n}" for n in range(2, 6)), "primary-zone"])
def test_a_store_of_each_format_opens_whole(tmp_path: Path, name: str) -> None:
    with tarfile.open(STORES / f"{name}.tar.xz") as archive:
        archive.extractall(tmp_path)
    directory = tmp_path / name
    with read_store(directory):
        pass
    for _ in range(2):  # the second time it has this release's format
        with kvstore.open(directory, timeout=60) as db:
            wait_for(lambda: listed(db) == [b"text"], "one key is left to expire")
            found = dict(db.scan())
            large = found.pop("large", None)
            assert found == SMALL
            if name != "format-2":
                assert large == kvstore.LargeValue(len(LARGE), "")
                assert db.get("large") == LARGE
            page, text = db.get_entry("page"), db.get_entry("text")
            assert page is not None
            assert page.content_type == "text/html"
            assert text is not None
            assert text.expires_at is not None
            db.put("new", LARGE)
            assert db.delete("new")
    assert json.loads((directory / "IDENTITY").read_text())["format"] == 6
    assert len(LARGE) > PART_BYTES


def test_a_store_of_format_6_finishes_its_transaction(tmp_path):
    """Its node stopped after the decision, when one of the two writes was still in an intent."""
    with tarfile.open(STORES / "format-6.tar.xz") as archive:
        archive.extractall(tmp_path)
    directory = tmp_path / "format-6"
    with read_store(directory) as engine:
        hidden = engine.scan(Table.CONTENT, b"", ABOVE_ALL, limit=100)
    assert [key[PREFIX_BYTES:-4] for key, _ in hidden] == [DECISIONS, INTENTS]
    with kvstore.open(directory, timeout=60) as db:
        assert dict(db.scan()) == {"account:ada": 90, "account:bob": 110}
    assert json.loads((directory / "IDENTITY").read_text())["format"] == 6


def test_the_choices_of_an_operator_stay(tmp_path):
    """0.13 made this store with `rebalance --copies 1`, and a gateway with `--spread 1`."""
    with tarfile.open(STORES / "choices.tar.xz") as archive:
        archive.extractall(tmp_path)
    with kvstore.open(tmp_path / "choices", timeout=60) as db:
        keys = {key.encode() for key, _ in db.scan("{redis:")}
        assert db._driver.transport._node.membership.copies.known() == 1
    layouts = Layout(0, spread=False), Layout(1, spread=True)
    assert keys == {key for layout in layouts for key in layout.records}
    assert {*map(layout_of, keys)} == {*layouts}
