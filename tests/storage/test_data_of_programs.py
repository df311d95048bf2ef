"""Today's programs read and continue what those of earlier releases have stored.

`stores/programs.py` has filled the directories, with the real releases.
"""

import tarfile
from datetime import date

import pytest
from redis.asyncio import Redis

import kvstore
from kvstore import recipes
from kvstore.client.address import parse_url
from kvstore.cluster.replication.key_log import decode_entry
from kvstore.models import Registry
from kvstore.node.recovery import stored_key_log_age_ms
from kvstore.redis.server import RedisServer
from kvstore.redis.storage import notifications
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import ABOVE_ALL
from kvstore.storage.opening import read_store
from tests.storage.stores.programs import ITEMS, WEIGHTS, YEAR_2100_S, Name, cached_functions
from tests.storage.test_formats import STORES
from tests.support.cluster_processes import make_cluster
from tests.support.local_clusters import running
from tests.support.model_files import content
from tests.support.waiting import WAIT_S

of_0_3 = pytest.mark.parametrize("release", ["0.3"])
of_0_12 = pytest.mark.parametrize("release", ["0.12"])
of_0_13 = pytest.mark.parametrize("release", ["0.13"])
since_0_12 = pytest.mark.parametrize("release", ["0.12", "0.13"])
of_all = pytest.mark.parametrize("release", ["0.3", "0.12", "0.13"])


@pytest.fixture
def directory(release, tmp_path):
    with tarfile.open(STORES / f"programs-{release}.tar.xz") as archive:
        archive.extractall(tmp_path)
    return tmp_path / f"programs-{release}"


@pytest.fixture
def db(directory):
    with kvstore.open(directory, durability="os", timeout=WAIT_S) as client:
        yield client


@pytest.fixture
def models(db, tmp_path):
    return Registry(db, cache=tmp_path / "cache")


@pytest.fixture
def url(directory, tmp_path):
    """The address of a node that serves the directory."""
    cluster = make_cluster(tmp_path / "cluster", 1, ["--slot-count", "16"])
    cluster.nodes[0].directory.parent.mkdir(exist_ok=True)
    directory.rename(cluster.nodes[0].directory)
    with running(cluster):
        yield cluster.url


@pytest.fixture
async def redis(url):
    gateway = RedisServer(parse_url(url, timeout=WAIT_S), frozenset({1}))
    port = await gateway.start("127.0.0.1", 0)
    async with Redis(host="127.0.0.1", port=port, protocol=2, socket_timeout=WAIT_S) as client:
        yield client
    await gateway.close()


def finish_jobs(queue, count):
    """Return the value and the number of the attempt of the next jobs."""
    finished = []
    for _ in range(count):
        with queue.take(timeout=WAIT_S) as job:
            finished.append((job.value, job.attempt))
    return finished


@since_0_12
def test_waiting_jobs_come_before_new_ones_and_keep_their_attempts_and_delays(db):
    queue = recipes.queue(db, "mail")
    queue.put("new")
    assert finish_jobs(queue, 5) == [
        ("failed once", 2),
        ("its worker died", 2),
        ("first", 1),
        ({"second": [1, b"\xff"]}, 1),
        ("new", 1),
    ]
    assert queue.waiting() == 1
    with pytest.raises(recipes.NotAcquired):
        queue.take(timeout=0)


@since_0_12
def test_a_failed_job_is_listed_and_can_be_retried(db):
    queue = recipes.queue(db, "mail")
    (failed,) = queue.failed()
    assert (failed.value, failed.attempts, failed.error) == ({"to": "nobody"}, 1, "no such address")
    assert failed.retry()
    assert ({"to": "nobody"}, 1) in finish_jobs(queue, 5)
    assert list(queue.failed()) == []


@of_0_3
@pytest.mark.parametrize("name", [b"reports", Name.REPORTS], ids=["bytes", "enum"])
def test_a_queue_under_the_former_spelling_of_its_name_is_drained(db, name):
    queue = recipes.queue(db, name)
    queue.put("new")
    assert queue.waiting() == 2
    assert finish_jobs(queue, 2) == [("waiting", 1), ("new", 1)]
    (failed,) = queue.failed()
    assert (failed.value, failed.attempts, failed.error) == ("failed", 1, "no paper")
    assert failed.retry()
    assert finish_jobs(queue, 1) == [("failed", 1)]
    assert (queue.waiting(), list(queue.failed())) == (0, [])


@since_0_12
def test_the_fence_of_a_lock_goes_on_from_the_stored_one(db):
    last = db.get("last fence")
    assert last == YEAR_2100_S * 10**6, "it is ahead of the clock"
    with recipes.lock(db, "nightly") as lock:
        assert lock.fence == last + 1


@since_0_12
def test_a_result_that_was_cached_by_name_is_found_until_it_is_invalidated(db, release):
    _, opening_day = cached_functions(db)
    assert opening_day("north") == (date(2020, 2, 29), f"{release}.0")
    opening_day.invalidate("north")
    assert opening_day("north") == (date(2020, 2, 29), kvstore.__version__)


@since_0_12
def test_a_result_that_another_version_of_python_has_cached_by_code_is_computed_again(db):
    price, _ = cached_functions(db)
    found = price("tea", day=date(2027, 1, 5))
    assert found == {"product": "tea", "currency": "EUR", "release": kvstore.__version__}
    assert price("tea", date(2027, 1, 6))["release"] == kvstore.__version__


@pytest.mark.long
@of_all
def test_models_are_downloaded_rolled_back_and_published_again(db, models):
    first, second = models.revisions("ranker")
    assert (first.metrics, second.tags) == ({"loss": 0.5}, ["tuned"])
    assert content(models.download("ranker")) == {"weights": WEIGHTS, "config/a.json": b"2"}
    assert models.rollback("ranker").number == 1
    with models.open("ranker", "weights") as file:
        file.seek(8_000_000)
        assert file.read() == WEIGHTS[8_000_000:]

    assert models.publish("ranker", {"weights": WEIGHTS, "config/a.json": b"3"}).number == 3
    models.delete("ranker", 2)
    models.clean()
    for number in (1, 3):
        files = {"weights": WEIGHTS, "config/a.json": b"%d" % number}
        assert content(models.download("ranker", number)) == files
    for name in models.names():
        models.delete_model(name)
    assert list(db.scan("model-files:")) == []


@since_0_12
def test_the_aliases_of_a_model_stay(models):
    assert models.aliases("ranker") == {"fallback": 1}
    assert models.current("ranker").number == 2


@of_0_3
def test_a_model_under_the_former_spelling_of_its_name_goes_on(models):
    assert content(models.download(Name.REPORTS, 1)) == {"weights": b"old"}
    assert models.publish(Name.REPORTS, {"weights": b"new"}).number == 2


@pytest.mark.libraries
@pytest.mark.filterwarnings("default")
@of_0_12
def test_training_resumes_from_the_newest_checkpoint(url, monkeypatch):
    torch = pytest.importorskip("torch")
    from kvstore.torch.checkpoints import Checkpoints

    monkeypatch.setenv("KVSTORE_URL", url)
    checkpoints, state = Checkpoints("kv://runs/7"), {"weights": torch.zeros(3)}
    assert checkpoints.steps() == [20, 30]
    assert checkpoints.load_newest(state) == 30
    assert state["weights"].tolist() == [30.0] * 3
    checkpoints.save({"weights": state["weights"] + 1}, 40)
    assert checkpoints.steps() == [30, 40]
    assert checkpoints.load_newest(state) == 40
    assert state["weights"].tolist() == [31.0] * 3
    with kvstore.connect(url, timeout=WAIT_S) as db:
        assert list(db.scan("runs/7/{20-")) == []


@pytest.mark.long
@of_all
async def test_redis_keys_of_each_type_are_read_and_changed(redis):
    assert await redis.dbsize() == 7
    assert await redis.incr("string") == 42
    assert await redis.get("expiring") == b"text"
    assert await redis.ttl("expiring") > 0

    assert await redis.lpop("list") == ITEMS[0]
    await redis.rpush("list", "new")
    assert await redis.lrange("list", 0, -1) == [*ITEMS[1:], b"new"]

    await redis.hset("hash", "new", "field")
    fields = {item: b"%d" % number for number, item in enumerate(ITEMS)}
    assert await redis.hgetall("hash") == fields | {b"new": b"field"}

    assert await redis.sadd("set", ITEMS[700], "new") == 1
    assert await redis.smembers("set") == {*ITEMS, b"new"}

    await redis.zadd("zset", {"new": 1})
    scores = [(item, -number / 2) for number, item in enumerate(ITEMS)]
    assert await redis.zrange("zset", 0, -1, withscores=True) == [*scores[::-1], (b"new", 1)]

    stream = await redis.xinfo_stream("stream")
    assert (stream["last-generated-id"], stream["entries-added"]) == (b"3-0", 3)
    assert await redis.xadd("stream", {"n": 4}, id="3-*") == b"3-1"
    await redis.xgroup_create("stream", "new", id="0")
    ((_, entries),) = await redis.xreadgroup("new", "bob", {"stream": ">"})
    assert [fields[b"n"] for _, fields in entries] == [b"1", b"2", b"3", b"4"]


@pytest.mark.long
@since_0_12
async def test_a_redis_consumer_group_keeps_its_position_and_its_pending_entries(redis):
    for after, entry_id in (("0", b"2-0"), (">", b"3-0")):
        ((_, entries),) = await redis.xreadgroup("workers", "ada", {"stream": after})
        assert [each for each, _ in entries] == [entry_id]
    assert await redis.xack("stream", "workers", "1-0", "2-0", "3-0") == 2


@pytest.mark.long
@of_0_13
async def test_a_spread_redis_database_keeps_its_keys(redis):
    _, values = await redis.pipeline(transaction=False).select(1).mget("a", "b").execute()
    assert values == [b"1", b"2"]


@of_0_13
def test_the_records_of_a_gateway_and_of_the_operator_are_read(db):
    (record,) = (value for key, value in db.scan("{redis:0}n") if key != "{redis:0}n")
    assert [*map(tuple, notifications.decode(record).messages)] == [(b"news", b"hello")]
    assert db._driver.transport._node.membership.copies.known() == 1


@of_0_13
def test_a_delete_keeps_its_time_and_the_key_logs_their_age_limit(directory):
    with read_store(directory) as engine:
        assert stored_key_log_age_ms(engine) == 30 * 60_000
        rows = engine.scan(Table.LOG, b"", ABOVE_ALL, limit=10_000)
    entries = (decode_entry(raw) for _, raw in rows)
    put, delete = (entry for entry in entries if entry.keys == [b"deleted"])
    with kvstore.open(directory, durability="os", timeout=WAIT_S) as db:
        assert db.get("deleted") is None
        assert delete.deleted_ms / 1_000 == pytest.approx(db.get("time of the delete"), abs=5)
    assert put.deleted_ms == 0


@pytest.mark.libraries
@of_0_13
def test_an_array_is_read(db):
    np = pytest.importorskip("numpy")
    array = db.get("array", type=np.ndarray)
    assert (array.dtype, array.tolist()) == ("<i2", [[1, 2], [3, 4]])
