"""Bytes and members of enums mean their text, in every name."""

import threading
from enum import Enum

import pytest

import kvstore
from kvstore import recipes
from kvstore.recipes.clock import boot_time
from tests.support.waiting import wait_for

Mixed = Enum("Mixed", {"REPORT": "report"}, type=str)
Plain = Enum("Plain", {"REPORT": "report", "BACKUP": 1})

spellings = pytest.mark.parametrize("name", [Mixed.REPORT, Plain.REPORT, b"report"], ids=repr)


@pytest.fixture(autouse=True)
def empty_store(db):
    db.mapping().clear()


@spellings
@pytest.mark.parametrize(
    "make",
    [
        recipes.lock,
        lambda db, name: recipes.semaphore(db, name, 1),
        lambda db, name: recipes.election(db, name, "me"),
    ],
    ids=["lock", "semaphore", "election"],
)
def test_all_spellings_have_one_owner(db, make, name):
    with make(db, "report"), pytest.raises(recipes.NotAcquired):
        make(db, name).acquire(timeout=0)


@spellings
def test_all_spellings_count_together(db, name):
    assert recipes.rate_limit(db, "report", 1, 1e9).allow()
    assert not recipes.rate_limit(db, name, 1, 1e9).allow()


@pytest.mark.parametrize("name", [42, Plain.BACKUP, b"\xff", ("a", 1)], ids=repr)
def test_a_name_without_a_text_keeps_its_key(db, name):
    assert recipes.lock(db, name).key == f"lock:{name}"


@spellings
def test_jobs_under_the_former_spelling_are_taken_first(db, name):
    queue = recipes.queue(db, name, attempts=1)
    queue.put("new")
    recipes.queue(db, f"{name}").put("old")
    assert (queue.waiting(), recipes.queue(db, "report").waiting()) == (2, 1)
    for value in ("old", "new"):
        job = queue.take(timeout=0)
        assert job.value == value
        job.fail("no paper")
    assert [job.value for job in queue.failed()] == ["old", "new"]
    assert queue.waiting() == 0


def test_workers_search_an_empty_former_spelling_only_once_an_hour(db, monkeypatch):
    queue, former = recipes.queue(db, Mixed.REPORT), recipes.queue(db, "Mixed.REPORT")
    former.put("drained")
    queue.take(timeout=0).done()
    with pytest.raises(recipes.NotAcquired):
        queue.take(timeout=0)
    former.put("restored")
    with pytest.raises(recipes.NotAcquired):
        queue.take(timeout=0)
    monkeypatch.setattr("kvstore.recipes.sync.queue.boot_time", lambda: boot_time() + 3_600)
    with queue.take(timeout=0) as job:
        assert job.value == "restored"


@pytest.mark.long
def test_a_waiting_worker_gets_a_retried_job_under_the_former_spelling(db):
    former = recipes.queue(db, "Mixed.REPORT", attempts=1)
    former.put("old")
    former.take().fail("no paper")

    def retry_later():
        wait_for(lambda: db.mapping("queue:{report}:idle-place:"), "the worker waits")
        next(recipes.queue(db, Mixed.REPORT).failed()).retry()

    producer = threading.Thread(target=retry_later)
    producer.start()
    with recipes.queue(db, Mixed.REPORT).take() as job:
        assert job.value == "old"
    producer.join()


@spellings
def test_a_model_has_the_text_as_its_name(models, name):
    revision = models.publish(name, {"w": b"1"}, tags=[name], metrics={name: 1})
    assert (revision.tags, revision.metrics) == (["report"], {"report": 1})
    assert models.names() == ["report"]
    models.promote(name, 1)
    assert (models.download(name) / "w").read_bytes() == b"1"


def test_a_model_under_the_former_spelling_is_found_until_the_text_has_one(models):
    models.publish("Mixed.REPORT", {"w": b"old"})
    assert models.publish(Mixed.REPORT, {"w": b"newer"}).number == 2
    models.publish("report", {"w": b"other"})
    assert [revision.size for revision in models.revisions(Mixed.REPORT)] == [5]


def test_a_mapping_of_tags_keeps_its_values(models):
    assert models.publish("m", {"w": b"1"}, tags={"stage": "live"}).tags == ["stage=live"]


@spellings
def test_a_ring_places_keys_and_nodes_by_their_text(name):
    others = [f"node{n}" for n in range(20)]
    ring, with_name = (kvstore.HashRing([node, *others]) for node in ("report", name))
    assert ring.order(name) == ring.order("report")
    for key in others:
        assert with_name.order(key).index(name) == ring.order(key).index("report")
    assert kvstore.HashRing(name).nodes == {name}


def test_a_ring_takes_a_single_name():
    assert kvstore.HashRing("cache1").node("key") == "cache1"
