"""Rule 7: expired keys that no client reads are removed in the background, and scans skip them."""

import msgspec
import pytest

from kvstore.cluster.limits import EXPIRY_SLOT_KEYS_MIN, EXPIRY_TICK_KEYS_MAX
from kvstore.cluster.old_forms import incr_with_ttl, touch_if
from kvstore.cluster.operations import (
    KEEP_TTL_MS,
    Absent,
    Conflict,
    Done,
    Found,
    Incr,
    Page,
    Put,
    Result,
    Scan,
    Touch,
)
from kvstore.cluster.records import encode_record, pack_version
from kvstore.cluster.replication import scan
from kvstore.cluster.replication.messages import Accept
from kvstore.cluster.scheduling import expiry
from kvstore.node.status.health import Health
from kvstore.storage.engine import EngineError, Table, TableDamage
from tests.simulation.runtime.machines import SimClock
from tests.simulation.runtime.process_loop import Universe
from tests.support.cold_store import make_cold
from tests.support.core_harness import SLOT, Cluster

TICK_MS = 50


def ticks(c: Cluster, count: int) -> None:
    """Run the timers and deliver all messages, this many times."""
    for _ in range(count):
        c.pass_time(TICK_MS)
        c.settle()


def fill(c: Cluster, count: int, *, ttl_ms: int = 100, at: int = 1) -> None:
    for number in range(count):
        c.put(at, b"%04d" % number, number, ttl_ms=ttl_ms)
    c.settle()


def keys(c: Cluster, at: int) -> list[bytes]:
    """Return all records in a node's store, expired or not."""
    return [key for key, _ in c.nodes[at].store.scan(c.slot(at).prefix, b"", 10_000)]


def page_of(result: Result | None) -> Page:
    assert isinstance(result, Page)
    return result


def test_expired_keys_are_removed_from_every_replica() -> None:
    c = Cluster()
    fill(c, 10)
    c.put(1, b"stays", 1)
    c.put(1, b"later", 1, ttl_ms=3_600_000)
    ticks(c, 3)
    for node in (1, 2, 3):
        assert keys(c, node) == [b"later", b"stays"]
        assert c.content(node) == c.content(1)
    assert len(c.log(2)) == 13, "the keys of a slot share one operation"


def test_nothing_is_removed_before_its_time() -> None:
    c = Cluster()
    fill(c, 5, ttl_ms=1_000)
    ticks(c, 19)
    assert len(keys(c, 1)) == 5
    ticks(c, 1)
    assert keys(c, 1) == []


def test_only_the_primary_proposes_anything() -> None:
    c = Cluster()
    fill(c, 5)
    for _ in range(10):
        c.pass_time(TICK_MS, nodes=(2, 3))
    c.settle()
    assert len(keys(c, 1)) == 5
    c.pass_time(TICK_MS, nodes=(1,))
    assert len(c.sent(1, 2, Accept)) == len(c.sent(1, 3, Accept)) == 1
    assert not c.sent(2, 1, Accept)


def test_the_next_primary_continues_to_remove_expired_keys() -> None:
    c = Cluster()
    fill(c, 5, ttl_ms=1_000)
    c.depose(1)
    for _ in range(30):
        c.pass_time(TICK_MS, nodes=(2, 3))
        c.settle()
    assert keys(c, 2) == keys(c, 3) == []
    c.reconnect(1)
    c.calm_down()
    assert c.content(1) == c.content(2)


def test_a_slot_that_is_being_handed_over_is_left_alone() -> None:
    c = Cluster()
    fill(c, 5)
    c.primary(1).handing_to = 2
    c.pass_time(1_000, nodes=(1,))
    assert not c.sent(1, 2, Accept)
    c.primary(1).handing_to = None
    c.pass_time(1_000, nodes=(1,))
    assert c.sent(1, 2, Accept)


def test_without_a_quorum_the_removal_stops_early(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(expiry, "EXPIRY_TICK_KEYS_MAX", 2)
    monkeypatch.setattr(expiry, "EXPIRY_EXTRA_KEYS_MAX", 0)
    c = Cluster()
    fill(c, 20)
    for other in (2, 3):
        c.hold(1, other)
    for _ in range(50):
        c.pass_time(1_000, nodes=(1,))
        c.sync(1)
    assert c.slot(1).sequence - c.primary(1).committed == 1
    for other in (2, 3):
        c.release(1, other)
    c.settle()
    ticks(c, 50)
    assert keys(c, 1) == keys(c, 3) == []


def deletes(c: Cluster) -> list[int]:
    """Return the number of keys in each operation that node 1 has sent and node 2 not received."""
    return [len(accept.changes) for accept in c.sent(1, 2, Accept)]


def test_steps_are_bounded_and_follow_each_other_without_the_timer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(expiry, "EXPIRY_TICK_KEYS_MAX", 3)
    c = Cluster()
    fill(c, 8, ttl_ms=1_000)
    ticks(c, 1)
    c.pass_time(1_000, nodes=(1,))
    c.nodes[1].end_tick()
    assert deletes(c) == [3]
    c.settle()
    assert keys(c, 1) == keys(c, 3) == []


def test_a_step_reads_a_limited_number_of_bytes() -> None:
    c = Cluster()
    for number in range(8):
        c.put(1, b"%d" % number, b"x" * 900_000, ttl_ms=1_000)
    ticks(c, 1)
    c.pass_time(1_000, nodes=(1,))
    assert deletes(c) == [2]


@pytest.mark.long
@pytest.mark.parametrize(("count", "size"), [(300, 1), (20, 100_000)])
def test_expiry_keeps_up_with_a_slot_that_is_never_at_rest(
    monkeypatch: pytest.MonkeyPatch, count: int, size: int
) -> None:
    monkeypatch.setattr(expiry, "EXPIRY_TICK_KEYS_MAX", 4)
    monkeypatch.setattr(expiry.Expiry, "resume", lambda *_: None)  # a busy node has few ticks
    c = Cluster()
    for tick in range(8):
        for number in range(count):
            c.put(1, b"%d-%d" % (tick, number), b"x" * size, ttl_ms=2 * TICK_MS)
        ticks(c, 1)
        assert len(keys(c, 1)) <= 2 * count


def test_only_the_records_that_expire_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    c = Cluster(owners=((1, 2, 3),) * 10)
    fill(c, 20, ttl_ms=0)
    c.put(1, b"later", 1, ttl_ms=3_600_000)
    c.put(1, b"soon", 1, ttl_ms=1_000)
    ticks(c, 3)
    store, reads, looks = c.nodes[1].store, [], []
    read, expiring = store.read, store.expiring
    c.nodes[1].table.scrub.bytes_per_s = 0
    with monkeypatch.context() as patch:
        patch.setattr(store, "scan", None)
        patch.setattr(store, "read", lambda key: reads.append(key) or read(key))
        patch.setattr(store, "expiring", lambda prefix: looks.append(prefix) or expiring(prefix))
        ticks(c, 40)
    assert (looks, reads) == ([c.slot(1).prefix], [c.slot(1).prefix + b"soon"])
    assert len(keys(c, 2)) == 21


def test_a_key_that_lost_its_time_to_live_stays_and_leaves_the_index() -> None:
    c = Cluster()
    fill(c, 2)
    c.put(1, b"0000", "for ever")
    ticks(c, 3)
    assert keys(c, 1) == keys(c, 2) == [b"0000"]
    assert not list(c.nodes[1].store.expiring(c.slot(1).prefix))


@pytest.mark.long
def test_many_slots_take_turns() -> None:
    c = Cluster(owners=((1, 2, 3),) * 100)
    fill(c, 2 * EXPIRY_TICK_KEYS_MAX, ttl_ms=1_000)
    for slot in range(1, 100):
        c.submit(1, c.new(Put(b"k", msgspec.Raw(b"\x01"), ttl_ms=1_000), slot=slot))
    c.nodes[1].end_tick()
    ticks(c, 10)
    c.pass_time(1_000, nodes=(1,))
    for _ in range(100 * EXPIRY_SLOT_KEYS_MIN // EXPIRY_TICK_KEYS_MAX + 1):
        c.pass_time(TICK_MS, nodes=(1,))
    assert sorted(deletes(c)) == [1] * 99 + [EXPIRY_TICK_KEYS_MAX]


def test_a_clock_that_jumps_back_delays_and_breaks_nothing() -> None:
    c = Cluster()
    fill(c, 5, ttl_ms=1_000)
    c.unix_ms -= 500_000
    ticks(c, 100)
    assert len(keys(c, 1)) == 5
    c.unix_ms += 500_000
    ticks(c, 3)
    assert keys(c, 1) == []


def test_a_clock_that_jumps_ahead_expires_keys_on_every_node() -> None:
    c = Cluster()
    fill(c, 5, ttl_ms=3_600_000)
    c.unix_ms += 3_600_000
    ticks(c, 3)
    assert all(keys(c, node) == [] for node in (1, 2, 3))


def test_a_damaged_record_never_counts_as_expired() -> None:
    """A bit of the expiry time has flipped: the record is kept until it is repaired."""
    c = Cluster()
    c.put(1, b"k", 5)
    c.settle()
    version = pack_version(c.slot(1).established, 1)
    rotten = bytearray(encode_record(version, b"\x05", "", 20_000_000))
    rotten[30] = 0
    c.nodes[1].store.write(c.slot(1).prefix + b"k", bytes(rotten))
    c.nodes[1].table.scrub.bytes_per_s = 0
    c.nodes[1].table._ctx.expiries[SLOT] = 0
    c.pass_time(10_000_000, nodes=(1,))
    c.settle()
    assert keys(c, 1) == [b"k"]
    scanned = c.ask(1, Scan(SLOT, b"", b"", 10, values=True))
    assert scanned.moved == [False], "the reader waits for a good copy"
    c.calm_down()
    read = c.get(1, b"k")
    c.settle()
    assert isinstance(read.answer, Found)
    assert c.value(1, b"k") == 5


def test_a_scan_shows_nothing_expired_and_ends_no_earlier() -> None:
    c = Cluster()
    for number in range(9):
        c.put(1, b"%d" % number, number, ttl_ms=0 if number in (2, 7, 8) else 100)
    c.settle()
    c.pass_time(1_000, nodes=())
    first = c.ask(1, Scan(SLOT, b"", b"", 2, values=False))
    c.deliver_all()
    assert first.answer is None, "a primary with a slower clock could still return the missing keys"
    c.settle()
    assert first.answer == Page([b"2", b"7"], [], more=True)
    last = c.ask(1, Scan(SLOT, b"", b"7", 2, values=False))
    c.settle()
    assert last.answer == Page([b"8"], [], more=False)
    assert keys(c, 3) == [b"2", b"7", b"8"]


def test_a_scan_past_many_expired_keys_returns_empty_pages_and_continues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(scan, "EXPIRY_PAGE_KEYS_MAX", 3)
    c = Cluster()
    fill(c, 7)
    c.put(1, b"z", 1)
    c.settle()
    c.pass_time(1_000, nodes=())
    pages: list[Page] = []
    while not pages or pages[-1].more:
        asked = c.ask(1, Scan(SLOT, b"", b"", 100, values=False))
        c.settle()
        pages.append(page_of(asked.answer))
    assert [page.keys for page in pages] == [[], [], [b"z"]]


def test_a_page_of_large_values_is_read_in_bounded_steps() -> None:
    c = Cluster()
    for number in range(100):
        c.put(1, b"%03d" % number, b"x" * 100_000)
    c.settle()
    asked = c.ask(1, Scan(SLOT, b"", b"", 100, values=True))
    c.settle()
    page = page_of(asked.answer)
    assert page.more
    assert 30 <= len(page.keys) < 100


def test_a_touched_key_lives_on_and_an_expired_one_cannot_be_touched() -> None:
    c = Cluster()
    fill(c, 2, ttl_ms=1_000)
    kept = c.ask(1, Touch(b"0000", 0))
    soon = c.ask(1, Touch(b"0001", 200))
    c.settle()
    assert isinstance(kept.answer, Done)
    assert isinstance(soon.answer, Done)
    assert c.value(3, b"0000") == 0, "the value is unchanged"
    c.pass_time(200, nodes=())
    late = c.ask(1, Touch(b"0001", 1_000))
    c.settle()
    assert late.answer == Conflict(b""), "the expired key counts as absent"
    ticks(c, 100)
    assert keys(c, 1) == keys(c, 2) == [b"0000"]


def test_a_touch_that_is_sent_again_counts_from_the_first_time() -> None:
    c = Cluster()
    fill(c, 1, ttl_ms=0)
    asked = c.ask(1, Touch(b"0000", 1_000))
    c.settle()
    c.pass_time(500, nodes=())
    c.retry(1, asked)
    c.settle()
    assert asked.answers[0] == asked.answers[1]
    c.pass_time(500)
    c.settle()
    assert keys(c, 2) == []


def test_a_counter_gets_its_time_to_live_from_the_increment_that_creates_it() -> None:
    c = Cluster()
    for _ in range(2):
        first = c.ask(1, incr_with_ttl(b"n", 5, 1_000))
        c.settle()
        c.pass_time(600, nodes=())
        second = c.ask(1, incr_with_ttl(b"n", -1, 1_000))
        c.settle()
        assert [a.answer.value for a in (first, second)] == [5, 4]
        c.pass_time(400, nodes=())  # the second increment did not prolong it
    kept = c.ask(1, Incr(b"kept", 1))
    c.settle()
    more = c.ask(1, incr_with_ttl(b"kept", 1, 1_000))
    c.settle()
    c.pass_time(5_000, nodes=())
    assert (kept.answer.value, more.answer.value, c.value(1, b"kept")) == (1, 2, 2)


def test_a_touch_can_depend_on_the_version() -> None:
    c = Cluster()
    written = c.put(1, b"k", 7)
    c.settle()
    touched = c.ask(1, touch_if(b"k", 1_000, written.answer.version))
    c.settle()
    refused = c.ask(1, touch_if(b"k", 0, written.answer.version))
    absent = c.ask(1, touch_if(b"none", 0, written.answer.version))
    c.settle()
    assert refused.answer == Conflict(touched.answer.version)
    assert absent.answer == Conflict(b"")
    c.pass_time(1_000, nodes=())
    again = c.ask(1, Touch(b"k", 0))
    c.settle()
    assert again.answer == Conflict(b""), "it has expired"


def test_a_put_can_keep_the_time_to_live() -> None:
    c = Cluster()
    written = c.put(1, b"k", 1, ttl_ms=1_000)
    c.settle()
    c.pass_time(600, nodes=())
    changed = c.put(1, b"k", 2, ttl_ms=KEEP_TTL_MS, expect=written.answer.version)
    refused = c.put(1, b"k", 3, ttl_ms=KEEP_TTL_MS, expect=written.answer.version)
    new = c.put(1, b"new", 1, ttl_ms=KEEP_TTL_MS)
    c.settle()
    assert refused.answer == Conflict(changed.answer.version)
    assert c.value(1, b"k") == 2
    assert isinstance(new.answer, Done)
    c.pass_time(400, nodes=())
    gone, stays = c.get(1, b"k"), c.get(1, b"new")
    c.settle()
    assert (gone.answer, type(stays.answer)) == (Absent(), Found)


def test_a_put_can_name_the_moment_at_which_it_expires() -> None:
    c = Cluster()
    moment = c.unix_ms + 5_000
    c.put(1, b"k", 1, ttl_ms=-moment)
    c.settle()
    c.pass_time(moment - c.unix_ms - 1, nodes=())
    before = c.get(1, b"k")
    c.settle()
    c.pass_time(moment - c.unix_ms, nodes=())
    after = c.get(1, b"k")
    c.settle()
    assert (type(before.answer), after.answer) == (Found, Absent())


@pytest.mark.parametrize("method", ["scan", "get_many"])
@pytest.mark.parametrize(("error", "is_reported"), [(TableDamage, True), (EngineError, False)])
def test_a_bad_block_in_the_index_is_reported(method, error, is_reported, monkeypatch):
    c = Cluster()
    fill(c, 3)
    node = c.nodes[1]
    read = getattr(node.engine, method)

    def failing(table, *arguments, **options):
        if table is Table.EXPIRY:
            raise error("unreadable")
        return read(table, *arguments, **options)

    monkeypatch.setattr(node.engine, method, failing)
    ticks(c, 3)
    problems = Health(node.table, None, node.engine, str, SimClock(Universe())).problems()
    assert any("the expiry index has a bad block" in line for line in problems) == is_reported


@pytest.mark.parametrize(("recent_writes", "deleted"), [(0, 5), (10, 21)])
def test_waits_for_the_disk_end_a_step_that_has_kept_up_with_writes(recent_writes, deleted):
    c = Cluster()
    fill(c, 50)
    make_cold(c.nodes[1].store)
    c.nodes[1].table._ctx.expiry_work = recent_writes
    c.pass_time(200)
    assert len(keys(c, 1)) == 50 - deleted
    c.settle()
    assert keys(c, 1) == []
