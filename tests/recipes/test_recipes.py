"""The recipes on a store in this process; tests/process/recipes has kills and freezes."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import kvstore
from kvstore import Client, recipes
from kvstore.errors import AuthError, BadRequest, OutcomeUnknown, SlowWatcher, Unavailable
from kvstore.recipes.fence import acquire_with_fence
from kvstore.recipes.same_slot import list_keys
from kvstore.recipes.sync import line, rate_limit
from kvstore.recipes.sync.semaphore import SAMPLE_PLACES
from kvstore.values.codec import version_from_text
from tests.support.waiting import wait_for


@pytest.fixture(scope="module")
def db(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with kvstore.open(tmp_path_factory.mktemp("store"), durability="os", timeout=60) as client:
        yield client


names = map(str, count())
"""Hypothesis repeats examples, each on new keys."""


class Faulty:
    """A client whose next `put` calls can end differently from what the caller sees."""

    def __init__(self, db, *faults):
        self.db, self.faults = db, list(faults)

    def put(self, *args, **options):
        fault = self.faults.pop(0) if self.faults else None
        if isinstance(fault, Exception):
            raise fault
        if fault == "no answer":
            seen = version_from_text(options["if_version"]).hex()
            options["operation_id"] = f"{self.db._core.new_id()}-{seen}"
        version = self.db.put(*args, **options)
        if fault == "no answer":
            raise OutcomeUnknown("the connection was lost", options["operation_id"])
        return version

    def __getattr__(self, name):
        return getattr(self.db, name)


def test_a_lease_lasts_until_it_is_released(db):
    with recipes.lease(db, "lease", "me", ttl=0.5) as lease:
        first = lease.token
        with pytest.raises(recipes.NotAcquired):
            recipes.lease(db, "lease", ttl=0.5).acquire(timeout=1)  # two times to live
        assert lease.is_held
        assert db.get("lease") == "me"
    assert db.get("lease") is None
    with pytest.raises(recipes.LeaseLost):
        _ = lease.token
    with recipes.lease(db, "lease", ttl=0.5) as lease:
        assert lease.token > first


def test_a_lease_that_another_program_deleted_is_lost(db):
    lost = threading.Event()
    with recipes.lease(db, "deleted", ttl=0.5, on_lost=lost.set) as lease:
        db.delete("deleted")
        assert lost.wait(60)
        assert not lease.is_held


def test_a_lease_is_lost_when_the_client_may_not_renew_it(db):
    lost = threading.Event()
    client = Faulty(db, AuthError("the token was revoked"))
    with recipes.lease(client, "revoked", ttl=0.5, on_lost=lost.set):
        assert lost.wait(60)


def test_a_renewal_without_an_answer_is_settled(db):
    client = Faulty(db, "no answer", None, "no answer")
    lease = recipes.lease(client, "unsettled", ttl=1)
    with lease:
        wait_for(lambda: len(client.faults) <= 1, "the renewal is settled")
        assert lease.is_held
        wait_for(lambda: not client.faults, "another renewal has no answer")
    db.delete("unsettled")
    with lease:  # the earlier renewal does not affect it
        versions = {db.get_entry("unsettled").version}
        wait_for(lambda: versions.add(db.get_entry("unsettled").version) or len(versions) > 3, "it")
        assert lease.is_held


def test_one_place_for_each_user_of_a_semaphore(db):
    one, two, three = (recipes.semaphore(db, "gpus", 2) for _ in range(3))
    with one, two:
        with pytest.raises(recipes.NotAcquired):
            three.acquire(timeout=0)
        with pytest.raises(BadRequest, match="already"):
            one.acquire()
    with three:
        assert three.is_held


def test_a_large_semaphore_reads_all_its_places_only_if_it_is_nearly_full(db, monkeypatch):
    reads = []
    get_many = type(db).get_many
    monkeypatch.setattr(
        type(db), "get_many", lambda db, keys: reads.append(len(keys)) or get_many(db, keys)
    )
    with recipes.semaphore(db, "large", 500, ttl=3_600):
        assert reads == [SAMPLE_PLACES]
    db.put_many({f"semaphore:large:{place}": "another" for place in range(1, 500)})
    last, late = (recipes.semaphore(db, "large", 500, ttl=3_600) for _ in range(2))
    last.acquire(timeout=0)
    with pytest.raises(recipes.NotAcquired):
        late.acquire(timeout=0)
    last.release()


def test_waiting_ends_in_time(db):
    lock = recipes.lock(db, "taken")
    with lock, recipes.semaphore(db, "taken", 1):
        for other in (recipes.lock(db, "taken"), recipes.semaphore(db, "taken", 1)):
            begun = time.monotonic()
            with pytest.raises(recipes.NotAcquired):
                other.acquire(timeout=0.2)
            assert time.monotonic() - begun >= 0.2
        assert lock.is_held


def test_a_lost_lease_can_be_acquired_again(db):
    lost = threading.Event()
    lease = recipes.lease(db, "again", ttl=0.5, on_lost=lost.set)
    lease.acquire()
    first = lease.fence
    db.delete("again")
    assert lost.wait(60)
    lease.acquire(timeout=60)
    assert lease.fence > first
    with pytest.raises(BadRequest, match="already"):
        lease.acquire()
    lease.release()
    assert db.get("again") is None


def test_an_async_function_can_be_told_of_a_loss(db):
    lost = threading.Event()

    async def on_lost():
        lost.set()

    with recipes.lease(db, "awaits", ttl=0.5, on_lost=on_lost):
        db.delete("awaits")
        assert lost.wait(60)


def test_a_fence_is_a_number_for_any_database(db):
    fences = []
    for _ in range(3):
        with recipes.lock(db, "fenced", ttl=0.5) as lock:
            fences.append(lock.fence)
            db.put("fence", lock.fence)  # the store itself takes 64 bits
        assert db.get("lock:fenced") is None
    assert fences == sorted(set(fences))
    assert 0 < fences[-1] < 2**63


def test_a_fence_grows_with_wrong_clocks_and_after_a_restore(db, monkeypatch):
    def fence(unix_s):
        # Only for the client: a jump of the node's clock would let the lock expire.
        clock = SimpleNamespace(time_ns=lambda: unix_s * 10**9)
        monkeypatch.setattr("kvstore.recipes.sync.lease.time", clock)
        with recipes.lock(db, "clocks") as lock:
            return lock.fence

    assert fence(2_000_000_000) == 2 * 10**15
    assert fence(1_000_000_000) == 2 * 10**15 + 1
    backup = db.get("fence:{lock:clocks}")
    later = fence(2_000_000_100)
    db.put("fence:{lock:clocks}", backup)
    assert fence(2_000_000_200) > later
    db.delete("fence:{lock:clocks}")
    assert fence(2_000_000_300) > later


def test_threads_share_a_lock(db):
    lock = recipes.lock(db, "shared")
    inside, turns = [], []

    def work(number):
        for _ in range(5):
            with lock:
                inside.append(number)
                assert inside == [number]
                assert lock.is_held
                inside.remove(number)
                turns.append(number)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(3)))
    assert sorted(turns) == sorted(5 * [0, 1, 2])


def test_a_thread_that_lost_the_lock_does_not_release_that_of_another(db):
    lock = recipes.lock(db, "handed over", ttl=0.5)
    lock.acquire()
    db.delete("lock:handed over")
    wait_for(lambda: not lock.is_held, "the loss is noticed")
    other = threading.Thread(target=lock.acquire)
    other.start()
    other.join()
    assert not lock.is_held
    with pytest.raises(recipes.LeaseLost):
        _ = lock.fence
    lock.release()
    assert lock.is_held
    lock.release()
    assert not lock.is_held


def waiting(db, name):
    return db.scan_page(f"waiting:{{{name}}}:place:", values=False).keys


def queue_up(db, name, others, taken, *, ttl=10.0):
    """Start threads that wait for a lock, one after the other."""
    threads = []
    for other in others:

        def work(other=other):
            with recipes.lock(db, name, ttl=ttl):
                taken.append(other)

        before = len(waiting(db, f"lock:{name}"))
        threads.append(threading.Thread(target=work))
        threads[-1].start()
        wait_for(lambda before=before: len(waiting(db, f"lock:{name}")) > before, "it waits")
    return threads


def test_first_come_first_served(db):
    taken = []
    with recipes.lock(db, "in order"):
        threads = queue_up(db, "in order", range(7), taken)
        with pytest.raises(recipes.NotAcquired):
            recipes.lock(db, "in order").acquire(timeout=0.1)
    for thread in threads:
        thread.join()
    assert taken == list(range(7))
    assert waiting(db, "lock:in order") == []


@pytest.mark.parametrize("dead", [1, 6])
def test_the_dead_in_a_line_do_not_hold_up_the_others(db, dead, monkeypatch):
    monkeypatch.setattr(line, "SLEEP_S_MAX", 1.0)
    name, taken = f"{dead} dead", []
    with recipes.lock(db, name) as lock:
        for _ in range(dead):
            lock._line._enter()  # as if the process had been killed then
        threads = queue_up(db, name, range(2), taken)
    for thread in threads:
        thread.join()
    assert sorted(taken) == [0, 1]
    assert taken == [0, 1] or dead >= line.WATCHERS  # then both wait equally long for the dead
    assert waiting(db, f"lock:{name}") == []


def test_a_caller_without_access_to_the_line_gets_the_lock(db):
    class Restricted(Faulty):
        def put(self, key, *args, **options):
            if key.startswith("waiting:"):
                raise AuthError("the token does not allow this key")
            return super().put(key, *args, **options)

        def _run(self, flow, *args):
            if flow in (acquire_with_fence, list_keys):
                raise AuthError("the token does not allow this key")
            return self.db._run(flow, *args)

    taken = threading.Event()

    def work():
        with recipes.lock(Restricted(db), "restricted") as lock:
            lock.check()
            taken.set()

    with recipes.lock(db, "restricted"):
        thread = threading.Thread(target=work)
        thread.start()
        assert not taken.wait(0.2)
    assert taken.wait(60)
    thread.join()


def test_the_places_of_a_semaphore_go_to_those_who_wait(db):
    inside, most = [], []
    meeting = threading.Barrier(2)

    def work(number):
        with recipes.semaphore(db, "busy", 2):
            inside.append(number)
            meeting.wait(60)  # for another one that is inside
            most.append(len(inside))
            meeting.wait(60)
            inside.remove(number)

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(work, range(12)))
    assert len(most) == 12
    assert max(most) == 2


@settings(max_examples=20)
@given(st.lists(st.floats(0.01, 6), min_size=1, max_size=60), st.integers(1, 5))
def test_a_rate_limit_allows_neither_more_nor_much_less(db, pauses, limit):
    now = 1_000_000.0
    allowed = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rate_limit, "time", SimpleNamespace(time=lambda: now))
        bucket = recipes.rate_limit(db, next(names), limit, 10)
        for pause in pauses:
            now += pause
            answer = bucket.ask()
            if answer.allowed:
                allowed.append(now)
                assert answer.left < limit
                assert answer.wait == 0
                continue
            # the limit counts this window and the one before
            assert sum(at > now - 20 for at in allowed) >= limit
            now += answer.wait - 0.001
            assert not bucket.allow()
            now += 0.002
            assert bucket.allow()
            allowed.append(now)
    for at in allowed:
        assert sum(at - 10 < other <= at for other in allowed) <= 2 * limit


@settings(max_examples=20)
@given(st.lists(st.tuples(st.floats(0.01, 6), st.integers(1, 5)), min_size=1, max_size=40))
def test_amounts_wait_until_all_of_them_fit(db, calls):
    now = 1_000_000.0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rate_limit, "time", SimpleNamespace(time=lambda: now))
        bucket = recipes.rate_limit(db, next(names), 5, 10)
        for pause, amount in calls:
            now += pause
            answer = bucket.ask(amount)
            if not answer.allowed:
                now += answer.wait - 0.001
                assert not bucket.allow(amount)
                now += 0.002
                assert bucket.allow(amount)


def test_what_was_used_counts_even_past_the_limit(db):
    bucket = recipes.rate_limit(db, "tokens", 100, 3600)
    assert bucket.ask(0) == recipes.Allowance(True, 100, 0.0)
    bucket.count(250)
    assert not bucket.ask(0).allowed
    with pytest.raises(BadRequest, match="101 can never be within a limit of 100"):
        bucket.ask(101)


def test_an_announcement_comes_back_and_changes_at_once(db):
    with recipes.announce(db, "here", 1, ttl=0.5) as announcement:
        assert db.get("here") == 1
        announcement.change(2)
        assert db.get("here") == 2
        db.delete("here")
        wait_for(lambda: db.get("here") == 2, "it is announced again")
        wait_for(lambda: announcement.is_held, "it is held again")
    assert db.get("here") is None


@pytest.mark.parametrize("recipe", [recipes.lease, recipes.announce])
@pytest.mark.parametrize("bad", [object(), "x" * 2_000_000], ids=["no-msgpack", "too-large"])
def test_a_change_to_a_value_that_cannot_be_stored_is_refused_and_keeps_the_key(db, recipe, bad):
    with recipe(db, "mine", 1, ttl=1.0) as owner:
        with pytest.raises(BadRequest, match="mine"):
            owner.change(bad)
        version = db.get_entry("mine").version
        wait_for(lambda: db.get_entry("mine").version != version, "the key is renewed")
        assert owner.is_held
        assert db.get("mine") == 1


def test_a_lease_can_change_to_a_large_value(db):
    large = bytes(2_000_000)
    with recipes.lease(db, "mine", 1) as lease:
        lease.change(large)
        assert lease.is_held
        assert db.get("mine") == large


def test_a_live_copy_follows_changes_and_not_renewals(db):
    changes = []
    db.put("live:{a}:1", "one")
    with recipes.live_copy(db, "live:{a}:", on_change=changes.append) as copy:
        assert dict(copy) == {"live:{a}:1": "one"}
        with recipes.lease(db, "live:{a}:2", "two", ttl=0.5):
            wait_for(lambda: copy.get("live:{a}:2") == "two", "it follows")
            version = db.get_entry("live:{a}:2").version
            wait_for(lambda: db.get_entry("live:{a}:2").version != version, "it is renewed")
            db.delete("live:{a}:1")
            wait_for(lambda: "live:{a}:1" not in copy, "it follows")
        wait_for(lambda: not copy, "it follows")
    assert changes == ["live:{a}:1", "live:{a}:2", "live:{a}:1", "live:{a}:2"]


class Watched:
    """A client whose watches give these events first."""

    def __init__(self, db, *events):
        self.db, self.events = db, list(events)

    def watch(self, prefix, **options):
        watch, events = self.db.watch(prefix, **options), self.events

        def poll(timeout):
            event = events.pop(0) if events else type(watch).poll(watch, timeout)
            if isinstance(event, Exception):
                raise event
            return event

        watch.poll = poll
        return watch

    def __getattr__(self, name):
        return getattr(self.db, name)


@pytest.mark.long
def test_a_live_copy_keeps_its_watch_if_it_cannot_list_the_keys_after_a_reset(db, caplog):
    """A new watch would begin to fetch the values again."""

    class SlowLink(Watched):
        watches = 0
        failures = 2

        def watch(self, *arguments, **options):
            self.watches += 1
            return super().watch(*arguments, **options)

        def scan_page(self, *arguments, **options):
            assert not options["values"]
            self.failures -= 1
            if self.failures >= 0:
                raise Unavailable("no answer in time")
            return self.db.scan_page(*arguments, **options)

    db.put("slow:{a}:kept", 1)
    client = SlowLink(db)
    with recipes.live_copy(client, "slow:{a}:") as copy:
        copy._values["slow:{a}:deleted"] = 2
        client.events.append(SimpleNamespace(type="reset", covers=lambda _: True))
        db.put("slow:{a}:new", 3)
        wait_for(lambda: "slow:{a}:deleted" not in copy, "the keys are listed")
        assert dict(copy) == {"slow:{a}:kept": 1, "slow:{a}:new": 3}
    assert client.watches == 1
    assert caplog.text.count("is out of date") == 1


def test_a_live_copy_is_right_after_missed_changes(db):
    reset = SimpleNamespace(type="reset", covers=lambda key: key != "miss:{a}:9")
    db.put_many({f"miss:{{a}}:{n}": n for n in range(3)})
    client = Watched(db, SlowWatcher("too slow"), reset)
    changes = []
    with recipes.live_copy(client, "miss:{a}:", on_change=changes.append) as copy:
        wait_for(lambda: not client.events, "the changes are missed")
        db.delete("miss:{a}:1")
        wait_for(lambda: sorted(copy.values()) == [0, 2], "it is right again")
    assert changes == [*(f"miss:{{a}}:{n}" for n in range(3)), "miss:{a}:1"]
