"""After one of its tasks has failed, a continuous backup goes on, or ends with that error."""

import asyncio

import pytest

from kvstore.backup import copying, nodes
from kvstore.backup.continuous import writer
from kvstore.common import tasks
from tests.support.points import content_at, taking_rounds
from tests.support.task_failures import Injected, fail_all_tasks, fail_task
from tests.support.waiting import until


def test_a_failure_between_rounds_ends_the_backup(node_url, tmp_path):
    async def fail_while_running(backup):
        running = asyncio.create_task(backup.run())
        await asyncio.sleep(0)
        await until(lambda: fail_all_tasks() or running.done(), "a task waits")
        await running

    with taking_rounds(node_url, tmp_path) as rounds, pytest.raises(Injected):
        rounds.run(fail_while_running(rounds.writer))


def test_a_failed_full_copy_ends_the_backup_at_its_next_round(node_url, tmp_path, monkeypatch):
    async def fail(*_):
        raise Injected

    monkeypatch.setattr(writer, "copy_base", fail)
    with taking_rounds(node_url, tmp_path) as rounds:
        rounds.take(waits=False)
        with pytest.raises(Injected):
            rounds.take(waits=False)


def test_the_snapshot_of_a_full_copy_is_renewed_after_a_failure(
    node_url, node_db, tmp_path, monkeypatch, caplog
):
    copy_slots, broadcast = copying._Copying._copy_slots, nodes.Nodes._broadcast
    renewed = asyncio.Event()

    async def note_renewals(self, snapshot, ask):
        await broadcast(self, snapshot, ask)
        if isinstance(ask, nodes.RenewSnapshot):
            renewed.set()

    async def copy_after_a_failure(self):
        await fail_task("snapshot renewal")
        monkeypatch.setattr(nodes, "RENEW_INTERVAL_S", 0.01)
        await until(renewed.is_set, "the snapshot is renewed")
        await copy_slots(self)

    monkeypatch.setattr(tasks, "RESTART_DELAY_S", 0)
    monkeypatch.setattr(nodes.Nodes, "_broadcast", note_renewals)
    monkeypatch.setattr(copying._Copying, "_copy_slots", copy_after_a_failure)
    node_db.put("a", 1)
    with taking_rounds(node_url, tmp_path) as rounds:
        rounds.take()
    assert content_at(tmp_path)["a"] == 1
    assert "snapshot renewal has failed, and is restarting" in caplog.text
