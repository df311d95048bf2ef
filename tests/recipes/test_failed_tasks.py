"""Leases, announcements and live copies go on after an unexpected error in the background."""

import asyncio
import threading
from contextlib import suppress

import pytest

import kvstore
from kvstore import recipes
from kvstore.recipes.aio import live_copy as async_live_copy
from kvstore.recipes.sync import live_copy
from tests.support.cluster_harness import running_cluster
from tests.support.task_failures import Injected, fail_task
from tests.support.waiting import WAIT_S, until, wait_for


@pytest.fixture
async def async_db(tmp_path):
    async with kvstore.open_async(tmp_path, durability="os", timeout=WAIT_S) as db:
        yield db


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(live_copy, "_PAUSE_S", 0.01)
    monkeypatch.setattr(async_live_copy, "_PAUSE_S", 0.01)


def fail_once(monkeypatch, owner, name):
    original = getattr(owner, name)

    def fail(*_, **__):
        monkeypatch.setattr(owner, name, original)
        raise Injected

    monkeypatch.setattr(owner, name, fail)


async def test_an_asyncio_copy_goes_on_after_its_task_has_failed(async_db, caplog):
    async with recipes.live_copy(async_db, "{a}") as copy:
        await fail_task("kvstore lease")
        await async_db.put("{a}1", 1)
        await until(lambda: copy == {"{a}1": 1}, "the copy follows")
    assert "injected into" in caplog.text


@pytest.mark.parametrize("step", ["_set", "_remove"])
def test_a_copy_does_not_lose_the_change_that_it_failed_to_apply(db, monkeypatch, caplog, step):
    db.put("{lost}old", 1)
    db.delete("{lost}new")
    with recipes.live_copy(db, "{lost}") as copy:
        fail_once(monkeypatch, copy, step)
        db.put("{lost}new", 2)
        db.delete("{lost}old")
        wait_for(lambda: dict(copy._values) == {"{lost}new": 2}, "the copy follows")
    assert "the live copy of '{lost}' has failed, and will be reloaded" in caplog.text


@pytest.mark.virtual_time
async def test_an_asyncio_lease_and_an_announcement_outlive_failed_tasks(tmp_path, caplog):
    async with (
        running_cluster(tmp_path, "") as cluster,
        kvstore.connect_async(f"kv://{cluster.sites[0].address}") as db,
        recipes.lease(db, "lease", ttl=1) as lease,
        recipes.announce(db, "service", ttl=1),
    ):
        await fail_task("kvstore lease")
        await db.delete("service")
        await asyncio.sleep(3)
        assert lease.is_held
        assert await db.get("service")
    assert "the renewal of a lease has failed" in caplog.text


@pytest.mark.long
def test_a_lease_is_renewed_after_a_renewal_has_failed(db, monkeypatch, caplog):
    with recipes.lease(db, "renewed", ttl=3) as lease:
        fail_once(monkeypatch, lease._holders.newest, "_value")
        wait_for(lambda: "the renewal of a lease has failed" in caplog.text, "the error is logged")
        first = lease._holders.newest.first_version
        wait_for(lambda: lease._holders.newest.version != first, "the lease is renewed")
        assert lease.is_held


@pytest.mark.parametrize("is_changed", [False, True])
def test_the_owner_is_told_of_the_loss_if_all_renewals_fail(db, monkeypatch, is_changed):
    def fail():
        raise Injected

    lost = threading.Event()
    with recipes.lease(db, f"failing:{is_changed}", ttl=0.5, on_lost=lost.set) as lease:
        monkeypatch.setattr(lease._holders.newest, "_value", fail)
        if is_changed:
            with suppress(Injected):  # not raised if the lease has expired already
                lease.change("new")
        assert lost.wait(WAIT_S)
        assert not lease.is_held
