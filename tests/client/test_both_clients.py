"""What the blocking and the asyncio client both do, against real sockets."""

import os
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from kvstore import UNCONDITIONAL
from kvstore.client.scanning.cursors import ScanPlace, encode_cursor
from kvstore.client.scanning.walk import WINDOW_BYTES, WINDOW_SLOTS_MIN
from kvstore.client.sync import Client
from kvstore.cluster.operations import Code, Failed, Put, Result
from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import (
    BadRequest,
    ClientClosed,
    CorruptValue,
    DeadlineExceeded,
    OutcomeUnknown,
    PartialFailure,
    Unavailable,
    VersionConflict,
    WrongType,
)
from kvstore.node.routing.pending_request import NO_ROOM
from kvstore.wire.protocol import Refused
from tests.support.fake_cluster import ROUTE_SLOTS, FakeCluster, ReceivedRequest


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    with FakeCluster(3) as fake:
        yield fake


@pytest.fixture
def db(cluster: FakeCluster, connect) -> Iterator[Client]:
    """Connect a client whose timeout is longer than a test may take: no call may rely on it."""
    with connect(cluster.url, timeout=1_000) as client:
        yield client


def test_the_session_of_the_documentation(db: Client) -> None:
    version = db.put("city:2950159", {"name": "Berlin", "population": 3426354}, ttl=None)
    assert db.get("city:2950159") == {"name": "Berlin", "population": 3426354}
    entry = db.get_entry("city:2950159")
    assert entry is not None
    assert (entry.version, entry.expires_at, entry.content_type) == (version, None, "")
    assert db.put("city:2950159", 1, if_version=entry.version) != version
    assert db.put("k", 1, if_absent=True)
    assert db.incr("hits", 1) == 1
    assert db.update("k", lambda old: (old or 0) + 1) == 2
    assert db.delete("k", if_version=UNCONDITIONAL) is True
    assert db.delete("k") is False
    db.put_many({"a": 1, "b": 2})
    assert db.get_many(["a", "b", "c"]) == {"a": 1, "b": 2}
    assert db.delete_many(["a", "c"]) == 1
    db.batch({"{cart:7}total": 9, "{cart:7}n": 2})
    assert db.get("{cart:7}n") == 2
    assert list(db.scan("city:", limit=100)) == [("city:2950159", 1)]
    assert db.get("nothing", 7) == 7
    assert db.get_entry("nothing") is None


def test_the_version_of_an_absent_key_is_not_taken_for_no_condition(db):
    db.put("seat", "ada")
    for write in (
        lambda: db.put("seat", "bob", if_version=None),
        lambda: db.put("seat", bytes(2**20 + 1), if_version=None),
        lambda: db.put("seat", iter([b"bob"]), if_version=None),
        lambda: db.open("seat", "wb", if_version=None),
        lambda: db.touch("seat", 1, if_version=None),
        lambda: db.delete("seat", if_version=None),
    ):
        with pytest.raises(BadRequest, match=r"`if_absent=True`.*kvstore\.UNCONDITIONAL"):
            write()
    for versions in None, {"seat": None}:
        with pytest.raises(BadRequest, match=r"if_absent=\[key\].*kvstore\.UNCONDITIONAL"):
            db.batch({"seat": "bob"}, if_version=versions)
    with pytest.raises(VersionConflict):
        db.batch({"seat": "bob"}, if_version=None, if_absent=["seat"])
    with pytest.raises(VersionConflict):
        db.put("seat", "bob", if_version=None, if_absent=True)
    assert db.get("seat") == "ada"


def test_conditions(db: Client) -> None:
    version = db.put("k", 1)
    with pytest.raises(VersionConflict) as caught:
        db.put("k", 2, if_absent=True)
    assert caught.value.current == version
    other = db.put("k", 2)
    with pytest.raises(VersionConflict) as caught:
        db.delete("k", if_version=version)
    assert caught.value.current == other
    assert db.delete("k", if_version=other)


def test_an_update_that_returns_nothing_loses_nothing(db: Client) -> None:
    db.put("k", [1])
    with pytest.raises(BadRequest, match="let it return the new value"):
        db.update("k", lambda old: old.append(2))
    assert db.get("k") == [1]


def test_an_update_keeps_the_time_to_live_and_the_content_type(db: Client) -> None:
    def about(key: str) -> tuple[Any, ...]:
        entry = db.get_entry(key)
        assert entry is not None
        return entry.value, entry.expires_at, entry.content_type

    expiry = datetime.fromtimestamp(1_700_000_060, UTC)
    db.put("session", {"n": 1}, ttl=60)
    db.update("session", lambda old: {"n": old["n"] + 1})
    assert about("session") == ({"n": 2}, expiry, "")
    db.update("session", lambda old: old, ttl=3_600)
    assert about("session") == ({"n": 2}, datetime.fromtimestamp(1_700_003_600, UTC), "")
    db.update("session", lambda old: old, ttl=None)
    assert about("session") == ({"n": 2}, None, "")
    db.put("page", b"a", ttl=60, content_type="text/css")
    db.update("page", lambda old: old + b"b")
    assert about("page") == (b"ab", expiry, "text/css")
    db.put("page", b"c", ttl="keep")
    assert about("page") == (b"c", expiry, "")
    db.update("new", lambda old: 1, ttl=60)
    assert about("new") == (1, expiry, "")


def test_an_update_whose_outcome_is_unknown_can_be_settled(
    cluster: FakeCluster, db: Client
) -> None:
    """The error names an argument that `update` accepts, and the repeated call adds only once."""
    db.put("balance", 10)
    for verdict, present in (("serve-drop", 11), ("drop", 12)):

        def fault(noted: ReceivedRequest, verdict: str = verdict) -> str | None:
            return verdict if isinstance(noted.request.ops[0], Put) else None

        cluster.rule = fault
        with pytest.raises(OutcomeUnknown, match=r"update of 'balance': .*operation_id=") as caught:
            db.update("balance", lambda old: old + 1, timeout=0.3)
        cluster.rule = None
        for _ in range(2):
            id_ = caught.value.operation_id
            value = db.update("balance", lambda old: old + 1, operation_id=id_)
            assert value == present
            if verdict == "drop":
                break  # the second attempt has an id of its own


def test_raw_bytes_keep_their_content_type_and_expiry(db: Client) -> None:
    db.put("page", b"<html>", content_type="text/html", ttl=60)
    entry = db.get_entry("page")
    assert entry is not None
    assert (entry.value, entry.content_type) == (b"<html>", "text/html")
    assert entry.expires_at == datetime.fromtimestamp(1_700_000_060, UTC)
    assert db.get("page") == b"<html>"
    assert db.touch("page", 60) is True
    assert db.touch("nothing", None) is False
    with pytest.raises(BadRequest, match=r"touch of 'page' needs a time.*touch\(key, None\)"):
        db.touch("page")


def test_incrementing_a_text_is_refused(db: Client) -> None:
    db.put("k", "text")
    with pytest.raises(WrongType, match="'k'"):
        db.incr("k")


def test_the_error_for_a_corrupt_value_names_its_key(cluster: FakeCluster, db: Client) -> None:
    db.put("good", 1)
    db.put("bad", "text")
    record = cluster.records[b"bad"]
    cluster.records[b"bad"] = record[:-1] + bytes((record[-1] ^ 1,))
    with pytest.raises(CorruptValue, match="'bad'"):
        db.get("bad")
    with pytest.raises(PartialFailure) as caught:
        db.get_many(["good", "bad"])
    assert list(caught.value.errors) == ["bad"]


def test_scans_see_every_key_once_over_many_pages(cluster: FakeCluster, db: Client) -> None:
    expected = {f"city:{i}": i for i in range(700)} | {f"{{x}}city:{i}": i for i in range(150)}
    db.put_many(expected)
    cluster.page_keys_max = 40
    found = list(db.scan())
    assert len(found) == len(expected)
    assert dict(found) == expected
    assert dict(db.scan("city:")) == {k: v for k, v in expected.items() if k.startswith("city:")}
    assert len(list(db.scan("city:", limit=33))) == 33
    before = len(cluster.requests)
    tagged = list(db.scan("{x}"))
    assert [key for key, _ in tagged] == sorted(key for key in expected if key.startswith("{x}"))
    assert len(cluster.requests) - before <= 6  # one slot, not all


def test_pages_continue_at_their_cursor_while_keys_come_and_go(db: Client) -> None:
    keys = {f"k{i}" for i in range(200)}
    db.put_many(dict.fromkeys(keys, 1))
    seen: list[Any] = []
    cursor = None
    while True:
        page = db.scan_page("k", limit=30, cursor=cursor, values=False)
        assert page.entries == []
        assert len(page.keys) <= 30
        seen += page.keys
        cursor = page.cursor
        if cursor is None:
            break
        db.delete(seen[-1])
    assert sorted(seen) == sorted(keys)
    for wrong in ("!", "ä", "A", 5):
        with pytest.raises(BadRequest, match="cursor"):
            db.scan_page("k", cursor=wrong)  # type: ignore[arg-type]
    other = db.scan_page("k", limit=30).cursor
    with pytest.raises(BadRequest, match="belongs to another prefix"):  # it would skip keys
        db.scan_page("", cursor=other)
    with pytest.raises(BadRequest, match="of another cluster"):
        db.scan_page("k", cursor=encode_cursor(ScanPlace(ROUTE_SLOTS, b""), b"k"))
    with pytest.raises(BadRequest, match="limit"):
        db.scan("k", limit=0)


@pytest.mark.long
def test_a_scan_returns_the_keys_before_an_unreadable_slot(
    cluster: FakeCluster, db: Client
) -> None:
    db.put_many({f"k{i}": i for i in range(700)})

    def refuse(noted: ReceivedRequest) -> list[Result] | None:
        is_down = any(getattr(op, "slot", 0) == 1_000 for op in noted.request.ops)
        return [Failed(Code.UNAVAILABLE, "no quorum")] * len(noted.request.ops) if is_down else None

    cluster.rule = refuse
    found: list[Any] = []

    def walk() -> None:
        for key, _ in db.scan("k", timeout=0.5):
            found.append(key)

    with pytest.raises(Unavailable, match="no quorum"):
        walk()
    slots = {key: slot_of(key.encode()) for key in (f"k{i}" for i in range(700))}
    assert all(slots[key] < 1_000 for key in found)
    assert {key for key, slot in slots.items() if slot < 1_000 - WINDOW_SLOTS_MIN} <= set(found)


def test_keys_that_are_no_text_come_back_as_bytes(db: Client) -> None:
    db.put(b"\xffk", 1)
    assert dict(db.scan(b"\xff")) == {b"\xffk": 1}
    assert db.get_many([b"\xffk"]) == {b"\xffk": 1}


def test_a_batch_costs_one_request_a_node(cluster: FakeCluster, db: Client) -> None:
    db.get("warm up")
    before = len(cluster.requests)
    db.put_many({f"k{i}": i for i in range(1_000)})
    assert [noted.node for noted in cluster.requests[before:]].count(0) == 1
    assert len(cluster.requests) - before == 3
    assert cluster.connections == 3
    assert cluster.route_queries == 1


def test_a_request_whose_answer_is_lost_is_done_once(cluster: FakeCluster, db: Client) -> None:
    for fault in ("drop", "serve-drop"):
        cluster.requests.clear()
        before = db.get("n", 0)
        cluster.requests.clear()
        cluster.faults.append(lambda _, fault=fault: fault)  # type: ignore[misc]
        assert db.incr("n") == before + 1
        first, second = (noted.request for noted in cluster.requests)
        assert (first.retry, second.retry) == (False, True)
        assert (second.client, second.number) == (first.client, first.number)
        assert (second.seen, second.ops) == (first.seen, first.ops)
        assert cluster.requests[0].node != cluster.requests[1].node


def test_a_silent_node_is_left_and_then_avoided(cluster: FakeCluster, db: Client) -> None:
    db.put("k", 0)
    frozen = slot_of(b"k") % 3

    def freeze(noted: ReceivedRequest) -> str | None:
        return "silent" if noted.node == frozen else None

    cluster.rule = freeze
    assert db.incr("k") == 1
    cluster.requests.clear()
    assert db.incr("k") == 2
    assert frozen not in [noted.node for noted in cluster.requests]


def test_a_killed_node_costs_no_error(cluster: FakeCluster, db: Client) -> None:
    db.put_many({f"k{i}": 0 for i in range(30)})
    cluster.stop(1)
    db.put_many({f"k{i}": 1 for i in range(30)})
    assert set(db.get_many([f"k{i}" for i in range(30)]).values()) == {1}


def test_when_every_answer_is_lost_the_outcome_is_unknown(cluster: FakeCluster, db: Client) -> None:
    db.get("k")
    cluster.rule = lambda _: "drop"
    with pytest.raises(OutcomeUnknown) as caught:
        db.incr("k", timeout=0.3)
    cluster.rule = None
    assert db.incr("k", operation_id=caught.value.operation_id) == 1
    assert db.incr("k", operation_id=caught.value.operation_id) == 1
    assert db.get("k") == 1


def test_the_errors_of_put_many_are_enough_to_store_every_value(
    cluster: FakeCluster, db: Client
) -> None:
    values = {"{c}a": 1, "{c}b": 2, "{d}alone": 3}
    db.get("warm up")
    cluster.rule = lambda _: "drop"
    with pytest.raises(PartialFailure) as caught:
        db.put_many(values, timeout=0.3)
    cluster.rule = None
    lost = cluster.requests[1:]
    assert set(caught.value.errors) == set(values)
    for key, error in caught.value.errors.items():
        assert isinstance(error, OutcomeUnknown)
        db.put(key, values[str(key)], operation_id=error.operation_id)
    assert db.get_many(values) == values
    db.put_many(dict.fromkeys(values, "newer"))
    for late in lost:
        cluster.answer(late.node, late.request)
    assert set(db.get_many(values).values()) == {"newer"}


def test_deadlines_end_calls(cluster: FakeCluster, db: Client) -> None:
    db.get("k")
    cluster.rule = lambda _: "silent"
    with pytest.raises(DeadlineExceeded):
        db.get("k", timeout=0.2)
    with pytest.raises(OutcomeUnknown):
        db.put("k", 1, timeout=0.2)
    with pytest.raises(PartialFailure):
        db.put_many({"a": 1, "b": 2}, timeout=0.2)
    for timeout in (0, -1, float("inf"), 10**400, "5"):
        with pytest.raises(BadRequest, match="timeout"):
            db.get("k", timeout=timeout)  # type: ignore[arg-type]


def test_put_many_reports_the_failed_keys_and_stores_the_others(
    cluster: FakeCluster, db: Client
) -> None:
    keys = [f"k{i}" for i in range(30)]
    db.get("warm up")
    # The long `retry_after_ms` prevents retries.
    # A retry in flight at the deadline would have an unknown outcome.
    refused = Failed(Code.UNAVAILABLE, "no quorum", retry_after_ms=60_000)

    def refuse_one_node(noted: ReceivedRequest) -> list[Any] | None:
        named = any(slot_of(getattr(op, "key", b"")) % 3 == 0 for op in noted.request.ops)
        return [refused] * len(noted.request.ops) if named else None

    cluster.rule = refuse_one_node
    with pytest.raises(PartialFailure) as caught:
        db.put_many(dict.fromkeys(keys, 1), timeout=1)
    failed = {key for key in keys if slot_of(key.encode()) % 3 == 0}
    assert set(caught.value.errors) == failed
    assert all(type(error) is Unavailable for error in caught.value.errors.values())
    cluster.rule = None
    assert set(db.get_many(keys)) == set(keys) - failed


def test_an_outage_is_never_an_absent_key(connect) -> None:
    with FakeCluster(1) as fake:
        url = fake.url
    with (
        connect(url, timeout=0.3) as db,
        pytest.raises(Unavailable, match="refused"),
    ):
        db.get("k")


def test_a_server_of_another_version_fails_the_call_at_once(cluster: FakeCluster, connect) -> None:
    cluster.refuse = Refused("version", "this node speaks version 2")
    with connect(cluster.url, timeout=1_000) as db, pytest.raises(Unavailable, match="version 2"):
        db.get("k")


def test_use_after_close(cluster: FakeCluster, connect) -> None:
    db = connect(cluster.url)
    db.put("k", 1)
    scan = db.scan("k")
    db.close()
    db.close()
    for call in (lambda: db.get("k"), lambda: db.put_many({}), lambda: next(scan)):
        with pytest.raises(ClientClosed):
            call()


@pytest.mark.long
def test_large_values_go_both_ways(cluster: FakeCluster, db: Client) -> None:
    values = {f"big-{i}": os.urandom(900_000) for i in range(24)}
    db.put_many(values, timeout=20)
    for some in (list(values)[:8], list(values)[8:16], list(values)[16:]):
        assert db.get_many(some, timeout=20) == {key: values[key] for key in some}


def test_a_page_of_large_values_ends_early(db: Client) -> None:
    """A full page of large values would exceed the timeout of a call, and the memory."""
    values = {f"big-{i}": bytes(200_000) for i in range(60)}
    db.put_many(values, timeout=20)
    page = db.scan_page(limit=1_000)
    assert page.cursor is not None
    assert sum(len(entry.value) for entry in page.entries) < 2 * WINDOW_BYTES
    assert dict(db.scan()) == values


def test_an_answer_in_many_parts_is_no_overload(cluster: FakeCluster, db: Client) -> None:
    values = {f"k{i}": i for i in range(1_000)}
    db.put_many(values)

    def in_parts(noted: ReceivedRequest) -> list[Result]:
        ops = noted.request.ops
        return [cluster.apply(op) if at < 100 else NO_ROOM for at, op in enumerate(ops)]

    cluster.rule = in_parts
    assert db.get_many(values) == values


def test_a_node_of_another_cluster_is_named_as_such(cluster: FakeCluster, db: Client) -> None:
    cluster.refuse = Refused("cluster", "this is another cluster")
    with pytest.raises(Unavailable, match="another cluster"):
        db.get("k", timeout=5)


def test_one_text_is_not_a_list_of_keys(db: Client) -> None:
    for call in (db.get_many, db.delete_many, lambda keys: db.batch({"a": 1}, deletes=keys)):
        with pytest.raises(BadRequest, match="not one key"):
            call("abc")
