"""Backups in a bucket of a real S3 server."""

from __future__ import annotations

import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from uuid import uuid4

import pytest

import kvstore
from kvstore.backup.folders.opening import open_folder
from kvstore.errors import SetupError
from tests.support.cluster_processes import command_here
from tests.support.s3_server import BUCKET, KEY_ID, SECRET, running_s3
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("long_timeouts", "server"),
    pytest.mark.xdist_group("buckets"),
]

DATA = {f"key:{number}": number for number in range(10)}
PIECE = f"pieces/{0:064x}"
TTL_S = "kvstore.backup.folders.bucket_lock.TTL_S"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running_s3(tmp_path_factory.mktemp("s3")) as found:
        yield found


@pytest.fixture
def bucket():
    from kvstore.backup.folders.s3 import Bucket

    with closing(Bucket(BUCKET, f"{uuid4().hex}/a b+ü/")) as found:
        yield found


@pytest.fixture
def new_folder(bucket):
    with ExitStack() as stack:
        yield lambda: stack.enter_context(closing(open_folder(str(bucket))))


@pytest.fixture
def run(node_url, node_db, bucket):
    node_db.put_many(DATA)

    def run(command, status=0, place=None):
        done = command_here(*command.split(), place or str(bucket), url=node_url)
        output = done.stdout + done.stderr
        assert done.returncode == status, output
        assert SECRET not in output
        assert KEY_ID not in output
        return output

    return run


@pytest.fixture
def before_put(bucket, monkeypatch):
    """Set a function that is called before each upload, with its name and its arguments."""
    call = type(bucket).call

    def install(hook):
        def hooked(self, operation, name="", **arguments):
            if operation in ("put_object", "upload_part"):
                hook(name, arguments)
            return call(self, operation, name, **arguments)

        monkeypatch.setattr(type(bucket), "call", hooked)

    return install


@pytest.mark.parametrize("backup_format", [pytest.param(1, marks=pytest.mark.longest), 2])
def test_all_commands_work_and_upload_only_changes(run, node_db, bucket, before_put, backup_format):
    large = random.Random(1).randbytes(9 << 20)
    wide = {f"{{wide}}{n}": large[n << 19 : (n + 1) << 19] for n in range(18)}
    node_db.put("large", large)
    node_db.put_many(wide)
    run(f"backup --format {backup_format}")
    uploads = []
    before_put(lambda name, _: uploads.append(name))
    node_db.put("key:1", "changed")
    run("backup --keep 1")
    assert sum("/" in name for name in uploads) == {1: 1, 2: 2}[backup_format]
    assert run("backup --list", place=f"{bucket}/").count(".backup") == 1
    assert "intact" in run("backup --check")
    node_db.delete_prefix("")
    run("restore")
    expected = DATA | wide | {"large": large, "key:1": "changed"}
    with kvstore.open(str(bucket), read_only=True) as backup:
        assert all(backup.get(key) == node_db.get(key) == value for key, value in expected.items())
    (value,) = bucket.names("values/")
    bucket.call("delete_object", value)
    assert value in run("backup --check", status=2)


@pytest.mark.longest
def test_pruning_more_than_a_page_of_objects_leaves_those_of_others(run, bucket, new_folder):
    folder = new_folder()
    unused = {f"pieces/{number:064x}" for number in range(1_010)}
    for name in [*unused, "pieces/notes.txt"]:
        folder.write(name, [])
    assert unused < folder.names("pieces/")
    for name in (PIECE, "video"):
        bucket.call("create_multipart_upload", name)
    run("backup --keep 1")
    assert folder.names("pieces/") & {*unused, "pieces/notes.txt"} == {"pieces/notes.txt"}
    (upload,) = bucket.call("list_multipart_uploads", Prefix=bucket.prefix)["Uploads"]
    assert upload["Key"].endswith("video")
    run("backup --check")


@pytest.mark.longest
def test_a_backup_resumes_after_a_kill_of_the_server(run, server, bucket, before_put, monkeypatch):
    def kill_halfway(name, _):
        uploads.append(name)
        if sum("/" in each for each in uploads) >= 10:
            server.kill()

    uploads = []
    run("backup", place=f"{bucket}/earlier")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    with kvstore.open(f"{bucket}/earlier", read_only=True) as earlier:
        before_put(kill_halfway)
        assert "cannot be reached" in run("backup", status=3)
        with pytest.raises(kvstore.Unavailable):  # and not CorruptValue
            earlier.get("key:1")
    before_put(lambda name, _: uploads.append(name))
    monkeypatch.delenv("AWS_MAX_ATTEMPTS")
    server.start()
    assert "no complete backup" in run("backup --list", status=2)
    stored = set(bucket.names("pieces/"))
    uploads.clear()
    monkeypatch.setattr(TTL_S, -1)
    run("backup")
    assert stored
    assert stored.isdisjoint(uploads)
    run("backup --check")


def test_mistakes_are_explained_without_secrets(run, server, monkeypatch):
    assert "does not exist" in run("backup", 2, "s3://absent/x")
    for place in (
        f"s3://{KEY_ID}:{SECRET}@{BUCKET}/x",
        f"s3://{BUCKET}/x?secret={SECRET}",
        "s3://",
    ):
        assert "without credentials" in run("backup", 2, place)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"wrong-{SECRET}")
    for command in ("backup", "restore"):
        assert "was denied (SignatureDoesNotMatch)" in run(command, status=2)
    monkeypatch.setitem(sys.modules, "kvstore.backup.folders.bucket", None)
    assert "ringkv[s3]" in run("backup", status=2)


@pytest.mark.longest
def test_the_local_folder_of_an_earlier_release_is_named(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "s3:" / BUCKET / "old").mkdir(parents=True)
    for command in ("backup", "restore"):
        assert f"use ./s3:/{BUCKET}/old" in run(command, place=f"s3://{BUCKET}/old")


def test_one_of_several_backups_gets_the_lock(run, new_folder):
    def lock(folder):
        with suppress(SetupError):
            held.enter_context(folder.locked())
            return True

    folders = [new_folder() for _ in range(4)]
    for _ in ("absent", "released"):
        with ExitStack() as held, ThreadPoolExecutor(len(folders)) as threads:
            assert [*threads.map(lock, folders)].count(True) == 1
            assert "another backup is being written" in run("backup", status=2)


def test_a_backup_that_lost_its_lock_neither_deletes_nor_publishes(new_folder, monkeypatch):
    first, second = new_folder(), new_folder()
    with first.locked():
        first.write(PIECE, [b"x"])
        monkeypatch.setattr(TTL_S, -1)
        with second.locked():
            pass
        with pytest.raises(SetupError, match="lost its lock"):
            first.remove(PIECE)
        with pytest.raises(SetupError, match="lost its lock"):
            first.write("x.backup", [b"x"])
    assert second.names() | second.names("pieces/") == {"lock", PIECE}


def test_the_lock_is_renewed_in_the_background(new_folder, bucket, monkeypatch):
    monkeypatch.setattr("kvstore.backup.folders.bucket_lock.RENEW_INTERVAL_S", 0.05)
    with new_folder().locked():
        before = bucket.call("head_object", "lock")["ETag"]
        wait_for(lambda: bucket.call("head_object", "lock")["ETag"] != before, "a renewal")


@pytest.mark.longest
def test_a_retried_write_of_the_lock_is_not_another_backup(run, bucket, before_put):
    def send_twice(name, arguments):
        if not repeated:
            repeated.append(name)
            bucket.call("put_object", name, **arguments)

    repeated = []
    before_put(send_twice)
    run("backup")
    assert repeated == ["lock"]


def test_a_server_that_ignores_conditions_is_refused(run, before_put):
    before_put(lambda _, arguments: arguments.pop("IfMatch", None))
    assert "does not support conditional writes" in run("backup", status=2)


FORKING = """
import os, sys, kvstore
backup = kvstore.open(sys.argv[1], read_only=True, timeout=100)
if not os.fork():
    os._exit(backup.get("key:7"))
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.longest
def test_an_opened_backup_works_after_a_fork(run, bucket):
    run("backup")
    assert subprocess.run([sys.executable, "-c", FORKING, str(bucket)]).returncode == 7
