"""A continuous backup in a bucket. `continuous/test_command` kills the server."""

import asyncio
from collections import Counter

import pytest

from kvstore.backup.continuous import schedule
from kvstore.backup.folders.protocol import LockLost
from tests.support.points import content_at, content_of, history_of, taking_rounds
from tests.support.s3_proxy import s3_error
from tests.support.waiting import until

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


def test_the_check_downloads_each_file_once(proxy, bucket, run, node_url, node_db, monkeypatch):
    monkeypatch.setattr(schedule, "is_base_due", lambda *_: True)
    node_db.put("large", bytes(1_200_000))
    with taking_rounds(node_url, bucket) as rounds:
        for number in range(4):
            node_db.put(f"large:{number}", bytes(1_100_000))
            rounds.take()
    proxy.requests.clear()
    assert "intact" in run("backup --check")
    reads = Counter(
        (request.path, request.headers.get("Range"))
        for request in proxy.requests
        if request.method == "GET" and "?" not in request.path
    )
    assert len(reads) > 20
    assert set(reads.values()) == {1}


def test_an_aborted_upload_is_repeated(proxy, bucket, node_url, node_db):
    """A lifecycle rule, for example, can abort an unfinished upload."""

    async def fail_and_stop():
        running = asyncio.create_task(rounds.writer.run())
        await until(lambda: "no point was saved" in rounds.said[-1] or running.done(), "it fails")
        proxy.intercept = lambda _: None
        rounds.writer.stop()
        await running

    with taking_rounds(node_url, bucket) as rounds:
        rounds.take()
        node_db.put("large", bytes(9 << 20))
        proxy.intercept = lambda each: "uploadId" in each.path and s3_error(404, "NoSuchUpload")
        rounds.run(fail_and_stop())
    assert any("NoSuchUpload" in line for line in rounds.said)


def test_one_listing_checks_the_files_of_an_idle_backup(
    proxy, bucket, run, node_url, node_db, monkeypatch
):
    monkeypatch.setattr(schedule, "FILE_CHECK_S_MAX", 0)
    with taking_rounds(node_url, bucket) as rounds:
        rounds.take()
        node_db.put("large", bytes(1_100_000))
        rounds.take()
        proxy.requests.clear()
        rounds.run(rounds.writer._check_files())
        assert len([each for each in proxy.requests if "lock" not in each.path]) == 1
        piece = max(bucket.names("pieces/"))
        bucket.call("delete_object", piece)
        rounds.take()
    assert any(f"{piece} was deleted" in line for line in rounds.said)
    assert content_at(str(bucket)) == content_of(node_db)
