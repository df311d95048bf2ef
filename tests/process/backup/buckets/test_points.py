"""A continuous backup in a bucket. `continuous/test_command` kills the server."""

import pytest

from kvstore.backup.continuous import schedule
from kvstore.backup.folders.protocol import LockLost
from tests.support.points import content_at, content_of, history_of, taking_rounds

pytestmark = [pytest.mark.long, pytest.mark.longest, pytest.mark.usefixtures("server")]


def test_points_are_pruned_and_tails_are_read(bucket, run, node_url, node_db, monkeypatch):
    with taking_rounds(node_url, bucket, keep_s=0.001) as rounds:
        for number in range(1, 5):
            monkeypatch.setattr(schedule, "is_base_due", lambda *_, number=number: number < 4)
            node_db.put("log", bytes([number]) * 1_200_000)
            rounds.take()
        with node_db.open("log", "ab") as file:
            file.write(b"x" * 1_200_000)
        rounds.take()
        assert len(rounds.folder.names("values/")) == 3
    assert [point.number for point in history_of(bucket).deltas] == [2, 3, 4, 5]
    assert content_at(str(bucket)) == content_of(node_db)
    assert "intact" in run("backup --check")


def test_a_resumed_backup_adds_no_point_beside_its_successor(
    node_url, node_db, bucket, new_folder, monkeypatch
):
    monkeypatch.setattr("kvstore.backup.folders.bucket_lock.RENEW_INTERVAL_S", 3_600)
    with taking_rounds(node_url, bucket) as suspended:
        first = suspended.take()
        monkeypatch.setattr("kvstore.backup.folders.bucket_lock.TTL_S", -1)
        node_db.put("a", 1)
        with new_folder().locked(), pytest.raises(LockLost):
            suspended.take()
    assert [*history_of(bucket).points] == [first]
