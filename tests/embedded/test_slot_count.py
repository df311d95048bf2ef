"""`slot_count=` sets the number of slots of a new store, wherever its node runs."""

import pickle
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore.embedded import store as embedded
from tests.support.owners import end_owner, kill_owner
from tests.support.waiting import WAIT_S

needs_owner = pytest.mark.skipif(sys.platform == "win32", reason="it has no owner processes")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.embedded.slot_count.TIMEOUT_SECONDS_DEFAULT", WAIT_S)
    yield tmp_path / "store"
    if sys.platform != "win32":
        end_owner(tmp_path / "store")


def slots_of(path, **settings) -> int:
    with kvstore.open(path, timeout=WAIT_S, **settings) as db:
        db.put("key", 1)
        return db._core.table.slot_count


def warnings_in(caplog) -> int:
    return caplog.text.count("is ignored because the store exists")


@pytest.mark.parametrize(
    "kind",
    [
        "plain",
        pytest.param("shared", marks=[needs_owner, pytest.mark.long]),
        pytest.param("forked", marks=[needs_owner, pytest.mark.long]),
    ],
)
def test_a_directory_keeps_its_first_number(folder, kind, caplog, monkeypatch):
    if kind == "forked":
        monkeypatch.setattr(embedded, "_engine_processes", {-1})
    shared = kind == "shared"
    assert slots_of(folder, shared=shared, slot_count=1) == 1
    assert slots_of(folder, shared=shared) == 1
    assert warnings_in(caplog) == 0
    assert slots_of(folder, shared=shared, slot_count=64) == 1
    assert warnings_in(caplog) == 1


async def test_a_store_in_memory_takes_the_number():
    assert slots_of(":memory:") == 64
    async with kvstore.open_async(":memory:", slot_count=2, timeout=WAIT_S) as db:
        await db.put("key", 1)
        assert db._core.table.slot_count == 2


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("count", [0, -1, 3, 65_536, True, 1.0, "one"])
def test_a_bad_number_creates_nothing(tmp_path, count, shared):
    with pytest.raises(kvstore.BadRequest, match=r"slot_count=.* from 1 to 32768"):
        kvstore.open(tmp_path / "store", slot_count=count, shared=shared)
    assert not list(tmp_path.iterdir())


def test_a_backup_takes_no_number(tmp_path):
    with pytest.raises(kvstore.BadRequest, match="leave out slot_count"):
        kvstore.open(tmp_path, read_only=True, slot_count=1)


@needs_owner
@pytest.mark.long
def test_of_two_that_create_a_store_at_once_one_is_warned(folder, caplog):
    with ThreadPoolExecutor() as pool:
        found = set(pool.map(lambda count: slots_of(folder, shared=True, slot_count=count), (1, 2)))
    assert found in ({1}, {2})
    assert warnings_in(caplog) == 1


@needs_owner
@pytest.mark.long
def test_the_number_stays_when_a_pickled_client_starts_the_next_owner(folder):
    with kvstore.open(folder, shared=True, slot_count=1, timeout=WAIT_S) as db:
        db.put("key", 1)
        kill_owner(folder)
        with pickle.loads(pickle.dumps(db)) as copy:
            assert copy.incr("key") == 2
            assert copy._core.table.slot_count == 1
