"""Listing one level of keys. Many cases come from bug reports of S3 servers and of Consul."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

import kvstore
from kvstore.client.outcomes import text_keys
from kvstore.cluster.large_values import PART_BYTES
from kvstore.cluster.limits import KEY_BYTES_MAX
from kvstore.cluster.replication import reads
from kvstore.errors import BadRequest
from tests.support.waiting import wait_for


def all_pages(db, prefix, separator, limit):
    pages = [db.scan_level(prefix, separator, limit=limit)]
    while pages[-1].cursor:
        pages.append(db.scan_level(prefix, separator, limit=limit, cursor=pages[-1].cursor))
    return pages


def ignore_separators(patch):
    """Let nodes return all keys of a group, which `Scan.separator` allows."""
    read = reads.read_merged
    patch.setattr(
        reads, "read_merged", lambda groups, op, ctx: read(groups, replace(op, separator=b""), ctx)
    )


def level_of(stored, prefix, separator):
    """Return the sorted keys and groups, computed from all keys."""
    keys, groups = set(), set()
    for key in stored:
        if key.startswith(prefix):
            head, found, _ = key[len(prefix) :].partition(separator)
            (groups if found else keys).add(prefix + head + found)
    return text_keys(sorted(keys)), text_keys(sorted(groups))


@pytest.fixture(scope="module")
def db():
    with kvstore.open(":memory:", slot_count=4, timeout=60) as db:
        yield db


def texts(shortest, longest):
    parts = st.sampled_from([b"a", b":", b";", b"9", b"{t}", b"{", b"\0", b"\xff", "é".encode()])
    return st.lists(parts, min_size=shortest, max_size=longest).map(b"".join)


@settings(max_examples=40, deadline=None)
@given(st.sets(texts(1, 4), max_size=25), texts(0, 1), texts(1, 2), st.integers(1, 4))
@example({b"a", b"a:", b"a::", b"a:b", b"a;", b"a9", b":", b"::a"}, b"", b":", 1)
@example({b"a", b"a:", b"a::", b"a:b", b"a:b:"}, b"a:", b":", 1)
@example({b"a:\xff", b"a:\xff\xff\0", b"a;", b"b", b"b\0"}, b"", b":", 1)
@example({b"a:::b", b"a::", b"a:b::c", b"a:"}, b"a:", b"::", 1)  # the prefix is not searched
@example({b"a\xff", b"a\xffb", b"b", b"\xff", b"\xff\xff"}, b"", b"\xff", 1)
@example({b"a\xff", b"a\xffb", b"b"}, b"a", b"\xff", 1)
@example({b"{t}:a:1", b"{t}:a:2", b"{t}:b", b"{u}:c"}, b"{t}:", b":", 1)
@example({b"{a:1}x", b"{a:2}x", "é:1".encode()}, b"", b":", 2)
@example({"éa".encode(), "éb".encode()}, b"", b"\xc3", 1)
@example({b"a" * (KEY_BYTES_MAX - 1) + b":", b"\xff" * KEY_BYTES_MAX}, b"", b":", 1)
def test_every_key_belongs_to_exactly_one_entry(db, stored, prefix, separator, limit):
    db.delete_prefix("", all=True)
    db.put_many(dict.fromkeys(stored, 1))
    keys, groups = level_of(stored, prefix, separator)
    for nodes_skip in (True, False):
        with pytest.MonkeyPatch.context() as patch:
            if not nodes_skip:
                ignore_separators(patch)
            pages = all_pages(db, prefix, separator, limit)
        assert [key for page in pages for key in page.keys] == keys
        assert [group for page in pages for group in page.groups] == groups
        full, rest = divmod(len(keys) + len(groups), limit)
        sizes = [limit] * full + [rest] * bool(rest) or [0]
        assert [len(page.keys) + len(page.groups) for page in pages] == sizes


def test_both_clients_list_a_level(store):
    store.put_many({"shop": 1, "shop:a": 1, "shop:b:1": 1, "shop:b:2": 1, "x/y": 1})
    assert store.scan_level() == kvstore.LevelPage(["shop", "x/y"], ["shop:"], cursor=None)
    assert store.scan_level("shop:", limit=None) == (["shop:a"], ["shop:b:"], None)
    assert store.scan_level("x", separator="/") == ([], ["x/"], None)


@pytest.fixture
def pages(monkeypatch):
    """The node's answer to each merge."""
    answers = []
    read = reads.read_merged

    def recorded(*arguments):
        page, group = read(*arguments)
        answers.append(page)
        return page, group

    monkeypatch.setattr(reads, "read_merged", recorded)
    return answers


@pytest.mark.parametrize("prefix", ["large:", "{large}:"])
def test_large_groups_cost_one_request_and_one_key_each(db, pages, prefix):
    db.put_many({f"{prefix}{group}:{n}": 1 for group in range(3) for n in range(200)})
    assert len(db.scan_level(prefix).groups) == 3
    assert [len(page.keys) for page in pages] == [3]


def test_a_large_group_costs_one_short_read_of_a_node_that_does_not_skip(db, pages, monkeypatch):
    ignore_separators(monkeypatch)
    db.put_many({f"old:{group}:{n}": 1 for group in range(3) for n in range(200)})
    assert len(db.scan_level("old:", limit=9).groups) == 3
    assert [len(page.keys) for page in pages] == [10, 10, 10, 0]


def test_a_page_ends_after_half_of_its_time(db, pages, monkeypatch):
    ignore_separators(monkeypatch)
    db.put_many({f"slow:{group}:{n}": 1 for group in "abc" for n in range(20)})
    now = db._core.now
    monkeypatch.setattr(db._core, "now", lambda: now() + 200 * len(pages))
    first = db.scan_level("slow:", limit=9, timeout=600)
    assert first.groups == ["slow:a:", "slow:b:"]
    assert db.scan_level("slow:", cursor=first.cursor, timeout=6_000).groups == ["slow:c:"]


def test_expired_deleted_and_internal_keys_make_no_group():
    with kvstore.open(":memory:", timeout=60) as db:
        db.put_many({"deleted:1": 1, "mixed:z": 1})
        db.delete("deleted:1")
        db.put("large:1", bytes(PART_BYTES + 1))
        db.put_many({f"{group}:{n}": 1 for group in ("gone", "mixed") for n in range(50)}, ttl=0.05)
        db.put("last", 1, ttl=0.05)
        wait_for(lambda: db.get("last") is None, "the keys expire")
        assert db.scan_level() == ([], ["large:", "mixed:"], None)


def test_a_cursor_survives_changes_of_its_group(db):
    db.put_many({"c:a:1": 1, "c:b:1": 1})
    first = db.scan_level("c:", limit=1)
    db.batch({"c:a:2": 1}, deletes=["c:a:1"])
    assert db.scan_level("c:", cursor=first.cursor).groups == ["c:b:"]


def test_a_cursor_belongs_to_its_prefix_and_separator(db):
    db.put_many({"d:a": 1, "d:b": 1})
    cursor = db.scan_level("d:", limit=1).cursor
    for call in (
        lambda: db.scan_level("d:", "/", cursor=cursor),
        lambda: db.scan_level("d", cursor=cursor),
        lambda: db.scan_page("d:", ordered=True, cursor=cursor),
        lambda: db.scan_level("d:", cursor=db.scan_page("d:", ordered=True, limit=1).cursor),
    ):
        with pytest.raises(BadRequest, match="the cursor belongs to another"):
            call()


@pytest.mark.parametrize("separator", ["", None, 1, "\ud800"])
def test_an_invalid_separator_is_refused(db, separator):
    with pytest.raises(BadRequest, match="the separator must be"):
        db.scan_level("", separator)
