"""However a job ends, and whoever retries it, it is neither lost nor doubled."""

import shutil
from contextlib import suppress
from contextvars import Context

import pytest

import kvstore
from kvstore import recipes
from kvstore.client.transport.queueing import IS_URGENT
from kvstore.cluster.large_values import PART_BYTES
from kvstore.recipes.job_states import TRANSITIONS, Event, State

VALUES = {"small": "job", "none": None, "large": bytes(PART_BYTES + 1)}


@pytest.fixture(scope="module")
def db(tmp_path_factory):
    with kvstore.open(tmp_path_factory.mktemp("store"), durability="os", timeout=60) as db:
        yield db


@pytest.fixture
def queue(db, request):
    return recipes.queue(db, request.node.name, attempts=1, ttl=3_600)


@pytest.fixture(params=VALUES)
def dead_value(queue, request):
    queue.put(VALUES[request.param])
    queue.take(0).fail("bad")
    return VALUES[request.param]


def drain(queue):
    values = []
    while queue.waiting():
        with queue.take(60) as job:
            values.append(job.value)
    return values


def test_the_table_has_every_event_in_every_state():
    assert all(set(TRANSITIONS[state]) == set(Event) for state in State)


@pytest.mark.parametrize("error", [None, KeyError, SystemExit])
@pytest.mark.parametrize(("call", "attempts"), [("fail", 2), ("give_back", 1), ("done", 1)])
def test_the_end_of_a_block_leaves_an_ended_job_alone(db, request, call, attempts, error):
    queue = recipes.queue(db, request.node.name, attempts=attempts, pause=0.001)
    queue.put("job")
    with suppress(KeyError, SystemExit), queue.take(0) as job:
        getattr(job, call)(*(["bad"] if call == "fail" else []))
        if error:
            raise error
    assert queue.waiting() == (0 if call == "done" else 1)
    assert [*queue.failed()] == []


@pytest.mark.parametrize("checks", [True, False])
def test_a_late_worker_finishes_its_job_unless_it_checks(db, checks):
    queue = recipes.queue(db, f"late {checks}")
    queue.put("job")
    with suppress(recipes.LeaseLost), queue.take(0) as job:
        job._hold.release()  # as if its time had run out
        if checks:
            job.check()
    assert drain(queue) == (["job"] if checks else [])


@pytest.mark.parametrize("deletes", [False, True])
def test_two_programs_retry_a_job_once(queue, dead_value, deletes):
    queued = []
    for failed in [*queue.failed(), *queue.failed()] * 2:
        if deletes:
            failed.delete()
        queued.append(failed.retry())
    assert queued == [True, False, False, False]
    assert drain(queue) == [dead_value]
    assert [*queue.failed()] == []


def test_a_job_that_leaves_the_list_during_the_iteration_is_skipped(queue, dead_value):
    queue.put("second")
    queue.take(0).fail("bad")
    slow = queue.failed()
    assert next(slow).value == dead_value
    for failed in queue.failed():
        failed.retry()
    assert [*slow] == []


def test_two_workers_that_move_one_job_to_the_list_keep_its_value(db, queue, monkeypatch):
    def get_before_the_other_worker(*arguments):
        monkeypatch.undo()
        value = db.get(*arguments)
        with pytest.raises(recipes.NotAcquired):
            queue.take(0)
        return value

    queue.put("job")
    late = queue.take(0)
    late._hold.release()
    monkeypatch.setattr(db, "get", get_before_the_other_worker)
    late.fail("bad")
    assert [failed.value for failed in queue.failed()] == ["job"]


class Unprintable(Exception):
    def __str__(self):
        raise TypeError


@pytest.mark.parametrize(
    ("error", "text"), [(OSError("\udcff"), r"OSError: \udcff"), (Unprintable(), "Unprintable")]
)
def test_any_error_is_stored(queue, error, text):
    queue.put("job")
    with pytest.raises(type(error)), queue.take(0):
        raise error
    assert [failed.error for failed in queue.failed()] == [text]


@pytest.mark.long
def test_on_a_full_disk_other_jobs_pass_a_large_one_that_has_failed(tmp_path, caplog):
    def end_pauses():
        db.delete_prefix("queue:{q}:taken:")

    with kvstore.open(tmp_path, durability="os", timeout=60) as db:
        for value in (VALUES["large"], "bad", "good"):
            recipes.queue(db, "q").put(value)
    reserve = shutil.disk_usage(tmp_path).free * 3 // 2
    with kvstore.open(tmp_path, durability="os", timeout=3, disk_reserve_bytes=reserve) as db:
        queue = recipes.queue(db, "q", attempts=1)
        with pytest.raises(kvstore.Overloaded), queue.take(0) as job:
            raise ValueError("no video")
        assert not job.is_held
        assert "ValueError: no video" in caplog.text
        end_pauses()
        # After passing over a job, a worker picks at random, as it does after a collision.
        jobs = {job.value: job for job in (queue.take(0), queue.take(0))}
        jobs["bad"].fail("small")
        jobs["good"].done()
    with kvstore.open(tmp_path, durability="os", timeout=60) as db:
        queue = recipes.queue(db, "q", attempts=1)
        end_pauses()
        with pytest.raises(recipes.NotAcquired):
            queue.take(0)
        assert [failed.value for failed in queue.failed()] == [VALUES["large"], "bad"]


async def test_the_task_that_collects_an_abandoned_worker_does_not_become_urgent(tmp_path):
    async with kvstore.open_async(tmp_path, durability="os", timeout=60) as db:
        queue = recipes.queue(db, "abandoned", ttl=3_600)
        await queue.put("job")
        job = await queue.take(0)
        collector = Context()
        end_of_block = job.__aexit__(GeneratorExit, GeneratorExit(), None)
        collector.run(end_of_block.send, None)  # the garbage collector runs it this far
        assert not collector.run(IS_URGENT.get)
        end_of_block.close()
        async with await queue.take(60) as returned:
            assert returned.value == "job"
