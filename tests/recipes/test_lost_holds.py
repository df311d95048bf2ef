"""The end of a block reports a lost hold, and callers that share an object keep their own holds."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

import kvstore
from kvstore import recipes
from kvstore.recipes import LeaseLost, NotAcquired
from kvstore.recipes.aio import hold as async_hold
from kvstore.recipes.clock import boot_time
from kvstore.recipes.sync import hold
from tests.support.waiting import WAIT_S, until, wait_for

TTL_S = 3_600

RECIPES = {
    "lock": lambda db: recipes.lock(db, "a", ttl=TTL_S),
    "lease": lambda db: recipes.lease(db, "a", ttl=TTL_S),
    "election": lambda db: recipes.election(db, "a", "me", ttl=TTL_S),
    "semaphore": lambda db: recipes.semaphore(db, "a", 1, ttl=TTL_S),
}


@pytest.fixture(autouse=True)
def empty_store(db):
    db.mapping().clear()


@pytest.fixture(params=RECIPES)
def make(request):
    return RECIPES[request.param]


@pytest.fixture
async def async_db(tmp_path):
    async with kvstore.open_async(tmp_path, durability="os", timeout=WAIT_S) as db:
        yield db


@pytest.fixture
def stall(monkeypatch):
    """Return a function that moves the owners' clock, as if their process had been paused."""

    def move(seconds=TTL_S):
        for module in (hold, async_hold):
            monkeypatch.setattr(module, "boot_time", lambda: boot_time() + seconds)

    return move


@pytest.fixture
def other():
    """Return a function that runs a call in one other thread."""
    with ThreadPoolExecutor(1) as pool:
        yield lambda function, *arguments: pool.submit(function, *arguments).result()


def is_free(recipe):
    with suppress(NotAcquired):
        recipe.acquire(timeout=0)
        recipe.release()
        return True
    return False


def test_a_block_that_outlasts_its_hold_raises(db, make, stall):
    with pytest.raises(LeaseLost, match=r"was lost before.*check\(tx=tx\)"), make(db):
        stall()
    assert is_free(make(db))


async def test_an_asyncio_block_that_outlasts_its_hold_raises(async_db, make, stall):
    with pytest.raises(LeaseLost):
        async with make(async_db):
            stall()


def test_a_loss_that_only_the_release_finds_is_raised(db, make):
    rival = make(db)
    with pytest.raises(LeaseLost), make(db):  # noqa: PT012
        db.mapping().clear()
        rival.acquire(timeout=0)
    assert not is_free(make(db))
    rival.release()


def test_a_key_that_expires_during_a_slow_release_was_not_lost(db, make, stall, monkeypatch):
    delete = db.delete

    def slow_delete(key, **options):
        stall()
        delete(key)
        return delete(key, **options)

    with make(db):
        monkeypatch.setattr(db, "delete", slow_delete)
    assert not db.mapping("lock:")


def test_another_error_of_the_block_is_not_replaced(db, make, stall):
    with pytest.raises(KeyError), make(db):  # noqa: PT012
        stall()
        raise KeyError


@pytest.mark.parametrize(
    "learn",
    [lambda held: held.is_held, lambda held: held.check(), lambda held: held.release()],
    ids=["is_held", "check", "release"],
)
def test_a_block_that_knows_ends_normally_and_the_next_one_does_not(db, make, stall, other, learn):
    recipe = make(db)
    with recipe, suppress(LeaseLost):
        stall()
        learn(recipe)
    with pytest.raises(LeaseLost), recipe:  # noqa: PT012
        recipe.check()
        assert recipe.is_held
        stall(2 * TTL_S)
        with suppress(LeaseLost):
            other(learn, recipe)  # such as a health check


def test_a_block_learns_of_the_loss_from_a_commit(db, make):
    def write(tx):
        recipe.check(tx=tx)
        tx.put("guarded", 1)

    with make(db) as recipe:
        db.mapping().clear()
        with pytest.raises(LeaseLost):
            db.transact(write)


async def test_a_block_learns_of_the_loss_in_its_tasks_and_threads(async_db, make, stall):
    recipe = make(async_db)
    async with recipe:
        assert await asyncio.to_thread(lambda: recipe.is_held)
        stall()
        await asyncio.create_task(until(lambda: not recipe.is_held, "the task sees the loss"))


def test_a_block_raises_if_on_lost_has_not_been_called(db, stall):
    lost = threading.Event()
    with pytest.raises(LeaseLost), recipes.lease(db, "a", ttl=TTL_S, on_lost=lost.set):
        stall()
    assert not lost.is_set()


def test_an_announcement_never_raises(db, stall):
    with recipes.announce(db, "a", ttl=TTL_S):
        stall()
    assert "a" not in db.mapping()


def test_a_block_may_release_and_acquire_again(db, make, stall):
    with make(db) as recipe:
        recipe.release()
        recipe.acquire()
    assert is_free(make(db))
    with pytest.raises(LeaseLost), recipe:  # noqa: PT012
        recipe.release()
        recipe.acquire()
        stall()


def test_an_inner_block_does_not_hide_the_loss(db, make, stall):
    with pytest.raises(LeaseLost), make(db) as recipe:  # noqa: PT012
        stall()
        with recipe:
            recipe.check()


def test_a_block_may_end_in_another_thread(db, make, stall, other):
    stack = ExitStack()
    other(stack.enter_context, make(db))
    stall()
    with pytest.raises(LeaseLost):
        stack.close()
    assert is_free(make(db))


def test_a_block_that_has_released_leaves_the_next_holder_alone(db, make, other):
    with make(db) as shared:
        shared.release()
        other(shared.acquire)
        assert not shared.is_held
    assert not is_free(make(db))
    other(shared.release)


def test_a_thread_does_not_take_the_next_hold_for_its_lost_one(db, make, other):
    shared = make(db)
    shared.acquire()
    db.mapping().clear()
    other(shared.acquire)
    with pytest.raises(LeaseLost):
        db.transact(lambda tx: (shared.check(tx=tx), tx.put("guarded", 1)))
    shared.release()
    assert not is_free(make(db))
    other(shared.release)


def test_release_after_a_failed_acquire_frees_nothing(db, make, other):
    with make(db) as shared:
        with pytest.raises(NotAcquired):
            other(shared.acquire, 0)
        assert not other(lambda: shared.is_held)
        other(shared.release)
        other(shared.release)
        assert not is_free(make(db))


async def test_release_after_a_cancelled_acquire_frees_nothing(async_db, make):
    async def impatient():
        try:
            async with asyncio.timeout(0):
                await shared.acquire()
        finally:
            await shared.release()

    async with make(async_db) as shared:
        with pytest.raises(TimeoutError):
            await asyncio.create_task(impatient())
        with pytest.raises(NotAcquired):
            await make(async_db).acquire(timeout=0)


def test_two_threads_may_release_for_each_other(db, make, other):
    shared = make(db)
    for _ in range(2):
        shared.acquire(timeout=0)
        assert other(lambda: shared.is_held)
        other(shared.release)
        other(shared.acquire, 0)
        shared.release()
    assert is_free(make(db))


def test_each_place_of_a_shared_semaphore_is_lost_separately(db):
    shared = recipes.semaphore(db, "a", 2, ttl=0.5)
    with shared:
        db.mapping().clear()
        wait_for(lambda: not shared.is_held, "the loss is noticed")
        thread = threading.Thread(target=shared.acquire)
        thread.start()
        thread.join()
        assert not shared.is_held
    assert shared.is_held
    shared.release()


@pytest.mark.parametrize("attempts", [1, 5])
@pytest.mark.parametrize("asks", ["is_held", "check", "check that leaves the block"])
def test_a_job_stays_queued_once_its_worker_knows_of_the_loss(db, stall, asks, attempts):
    jobs = recipes.queue(db, "a", ttl=TTL_S, attempts=attempts)
    jobs.put("job")
    with suppress(LeaseLost), jobs.take(0) as job:
        stall()
        if asks == "is_held":
            assert not job.is_held
        elif asks == "check":
            with pytest.raises(LeaseLost):
                job.check()
        else:
            job.check()
        stall(0)  # as if a late answer had confirmed a renewal
        assert job.is_held
    assert jobs.take(0).value == "job"


def test_a_job_stays_queued_if_a_commit_has_reported_the_loss(db):
    jobs = recipes.queue(db, "a", ttl=TTL_S)
    jobs.put("job")
    with jobs.take(0) as job:
        db.delete_prefix("queue:{a}:taken:")
        with pytest.raises(LeaseLost):
            db.transact(lambda tx: (job.check(tx=tx), tx.put("guarded", 1)))
    assert jobs.waiting() == 1


@pytest.mark.parametrize("finishes", [False, True])
async def test_an_asyncio_worker_may_finish_a_job_that_it_has_lost(async_db, stall, finishes):
    jobs = recipes.queue(async_db, "a", ttl=TTL_S)
    await jobs.put("job")
    async with await jobs.take(0) as job:
        stall()
        assert not job.is_held
        if finishes:
            await job.done()
    assert await jobs.waiting() == (0 if finishes else 1)
