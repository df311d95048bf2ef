"""A job that is finished by the commit of a transaction has its effect exactly once."""

import asyncio
import shutil
import threading
from contextlib import suppress

import pytest

import kvstore
from kvstore import Overloaded, recipes
from kvstore.cluster.large_values import PART_BYTES
from tests.support.waiting import until, wait_for

TTL = 3_600
"""Nothing expires or is renewed during a test."""


@pytest.fixture
def db(tmp_path):
    with kvstore.open(tmp_path, durability="os", timeout=60) as db:
        yield db


@pytest.fixture
def queue(db):
    queue = recipes.queue(db, "q", ttl=TTL, pause=0.001)
    queue.put("job")
    return queue


def finish(db, job, **options):
    def count(tx):
        job.done(tx=tx)
        tx.incr("effects")

    db.transact(count, **options)


def state(db):
    """Return the number of effects, and the kinds of the keys that the queue's jobs have."""
    kinds = {key.split(":")[2] for key, _ in db.scan("queue:{q}:")}
    return db.get("effects", 0), {kind for kind in kinds if kind != "last" and "idle" not in kind}


def test_the_commit_removes_the_job_and_cannot_be_repeated(db, queue):
    with queue.take(timeout=0) as job:
        finish(db, job)
        assert state(db) == (1, set())
        assert not job.is_held
        with pytest.raises(recipes.LeaseLost):
            finish(db, job)
    assert state(db) == (1, set())


def test_the_commit_ends_the_renewals_without_a_with_block(db, queue):
    before = set(threading.enumerate())
    job = queue.take(timeout=0)
    (renewal,) = [t for t in set(threading.enumerate()) - before if t.name == "kvstore lease"]
    finish(db, job)
    wait_for(lambda: not renewal.is_alive(), "the thread ends")


def test_a_rollback_keeps_the_job(db, queue):
    def give_up(tx):
        finish(db, job, tx=tx)
        raise KeyError

    with suppress(KeyError), queue.take(timeout=0) as job:
        db.transact(give_up)
    assert (db.get("effects"), queue.waiting()) == (None, 1)
    with queue.take(timeout=60) as job:
        db.transact(lambda tx: finish(db, job, tx=tx))
        assert not job.is_held
    assert (job.attempt, state(db)) == (2, (1, set()))


def test_the_rollback_of_a_nested_transaction_leaves_the_job_with_its_worker(db, queue):
    def give_up(tx):
        job.done(tx=tx)
        raise KeyError

    def outer(tx):
        with suppress(KeyError):
            db.transact(give_up, tx=tx)
        tx.put("other", 1)

    with queue.take(timeout=0) as job:
        db.transact(outer)
        assert (job.is_held, queue.waiting()) == (True, 1)
        job.done()
    assert state(db) == (0, set())


@pytest.mark.parametrize("attempts", [1, 5])
def test_a_job_has_failed_if_the_error_of_its_transaction_is_caught(db, queue, attempts):
    def give_up(tx):
        job.done(tx=tx)
        raise KeyError

    queue = recipes.queue(db, "q", pause=0.001, attempts=attempts)
    with queue.take(timeout=0) as job, suppress(KeyError):
        db.transact(give_up)
    if attempts == 1:
        assert [failed.error for failed in queue.failed()] == ["its transaction did not commit"]
    else:
        with queue.take(timeout=60) as job:
            assert job.attempt == 2


def test_a_function_that_runs_again_finishes_the_job_once(db, queue):
    def count(tx):
        effects = tx.get("effects", 0)
        job.done(tx=tx)
        tx.put("effects", effects + 1)
        if not effects:
            with tx.outside():
                db.put("effects", 10)

    with queue.take(timeout=0) as job:
        db.transact(count)
    assert state(db) == (11, set())


@pytest.mark.parametrize("attempts", [1, 5])
@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt])
def test_an_error_after_the_commit_does_not_bring_the_job_back(db, queue, attempts, error):
    with suppress(error), recipes.queue(db, "q", attempts=attempts).take(timeout=0) as job:
        finish(db, job)
        raise error
    assert state(db) == (1, set())


def test_a_late_worker_neither_commits_nor_takes_the_job_from_the_next_one(db, queue):
    with queue.take(timeout=0) as late:
        db.delete_prefix("queue:{q}:taken:")  # as if its time had run out
        job = queue.take(timeout=0)
        with pytest.raises(recipes.LeaseLost):
            finish(db, late)
    assert queue.waiting() == 1
    finish(db, job)
    assert state(db) == (1, set())


def test_a_block_that_ends_before_the_commit_is_refused_and_keeps_the_job(db, queue):
    def count(tx):
        with tx.outside(), queue.take(timeout=0) as job:
            finish(db, job, tx=tx)

    with pytest.raises(kvstore.BadRequest, match="inside the job's `with` block"):
        db.transact(count)
    assert state(db) == (0, {"job"})


def test_the_block_ends_quietly_after_a_commit_whose_answer_was_lost(db, queue, monkeypatch):
    def lose_answer(*arguments):
        yield from send_commit(*arguments)
        raise kvstore.OutcomeUnknown("the answer was lost", "id")

    send_commit = kvstore.client.transactions.attempts.send_commit
    monkeypatch.setattr("kvstore.client.transactions.attempts.send_commit", lose_answer)
    with queue.take(timeout=0) as job, pytest.raises(kvstore.OutcomeUnknown):
        finish(db, job)
    assert state(db) == (1, set())


def test_a_job_may_be_larger_than_a_transaction(db):
    queue = recipes.queue(db, "q", ttl=TTL)
    queue.put(bytes(2 * PART_BYTES))
    with queue.take(timeout=0) as job:
        assert len(job.value) == 2 * PART_BYTES
        finish(db, job)
    assert state(db) == (1, set())


@pytest.mark.long
def test_on_a_full_disk_a_job_is_kept_unless_its_transaction_only_deletes(tmp_path):
    def clean_up(tx):
        tx.delete(job.value)
        job.done(tx=tx)

    with kvstore.open(tmp_path, durability="os", timeout=60) as db:
        db.batch({"upload": 1, "other": 1})  # the first transaction across slots needs disk space
        recipes.queue(db, "q").put("upload")
    # The free space is below this reserve, but above the half that workers may not use.
    reserve = shutil.disk_usage(tmp_path).free * 3 // 2
    with kvstore.open(tmp_path, durability="os", timeout=60, disk_reserve_bytes=reserve) as db:
        queue = recipes.queue(db, "q", ttl=TTL, pause=0.001)
        with pytest.raises(Overloaded, match="is full"), queue.take(timeout=0) as job:
            finish(db, job, timeout=1)
        assert (db.get("effects"), queue.waiting()) == (None, 1)
        with queue.take(timeout=60) as job:
            db.transact(clean_up)
        assert (db.get("upload"), state(db)) == (None, (0, set()))


async def test_with_asyncio(tmp_path):
    async def count(tx):
        tx.incr("effects")
        await job.done(tx=tx)

    def is_renewing():
        return "kvstore lease" in {task.get_name() for task in asyncio.all_tasks()}

    async with kvstore.open_async(tmp_path, durability="os", timeout=60) as db:
        queue = recipes.queue(db, "q", ttl=TTL)
        await queue.put("job")
        async with await queue.take(timeout=0) as job:
            assert is_renewing()
            await db.transact(count)
            assert (await db.get("effects"), await queue.waiting()) == (1, 0)
            await until(lambda: not is_renewing(), "the renewals end")
