"""Lock files exclude other threads, other processes, and processes of earlier releases."""

import errno
import fcntl
import os
import subprocess
import sys

import pytest

from kvstore.backup.folders.local import LocalFolder
from kvstore.errors import SetupError
from kvstore.storage.datadir import DataDir
from kvstore.system.file_locks import LockFile
from tests.support.paths import SYSTEMS
from tests.support.waiting import WAIT_S

PRELUDE = """
import os, pathlib, sys
from kvstore.system.file_locks import LockFile

path = pathlib.Path(sys.argv[1])
lock, other = (LockFile(path, is_required=True) for _ in range(2))
"""


@pytest.fixture
def path(tmp_path):
    return tmp_path / "lock"


def run(program, path):
    command = [sys.executable, "-W", "error", "-c", PRELUDE + program, path]
    subprocess.run(command, check=True, timeout=WAIT_S)


def fail_flock(monkeypatch, error):
    def flock(_descriptor, kind):
        if kind != fcntl.LOCK_UN:
            raise error

    monkeypatch.setattr(fcntl, "flock", flock)


@pytest.mark.parametrize("system", ["macos", "windows"])
def test_one_holder_at_a_time(path, monkeypatch, system):
    monkeypatch.setenv("PYTHONPATH", str(SYSTEMS / system))
    program = """
with lock:
    assert lock.try_acquire()
    assert not other.try_acquire()
    assert not other.is_held
with other:
    assert other.try_acquire()
"""
    run(program, path)


@pytest.mark.long
def test_the_lock_is_the_one_that_earlier_releases_take(path):
    program = """
import filelock
with filelock.FileLock(path):
    assert not lock.try_acquire()
with lock:
    assert lock.try_acquire()
    try:
        filelock.FileLock(path).acquire(blocking=False)
    except filelock.Timeout:
        sys.exit()
sys.exit("both held the lock")
"""
    run(program, path)


@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"], ids=["hooks", "no hooks"])
def test_a_forked_child_neither_releases_nor_keeps_the_lock(path, fork):
    program = f"""
import ctypes
assert lock.try_acquire()
if {fork}() == 0:
    lock.release()
    os._exit(0)
os.wait()
assert not other.try_acquire()

reader, writer = os.pipe()
if {fork}() == 0:
    os.close(writer)
    os.read(reader, 1)  # until the parent has ended
    os._exit(0)
lock.release()
with other:
    assert other.try_acquire()
"""
    run(program, path)


def test_a_child_does_not_keep_the_lock_of_a_parent_that_died(path):
    program = """
reader, writer = os.pipe()
assert lock.try_acquire()
if os.fork():
    os._exit(0)
os.close(writer)
os.read(reader, 1)  # until the parent has ended
import fcntl
with open(path) as file:
    fcntl.flock(file, fcntl.LOCK_EX)
print("free")
"""
    command = [sys.executable, "-c", PRELUDE + program, path]
    assert subprocess.check_output(command, timeout=WAIT_S).split() == [b"free"]


def test_a_file_that_its_last_holder_deleted_is_not_the_lock(path, monkeypatch):
    flock = fcntl.flock

    def flock_after_deletion(descriptor, kind):
        path.unlink(missing_ok=True)
        flock(descriptor, kind)

    monkeypatch.setattr(fcntl, "flock", flock_after_deletion)
    assert not LockFile(path, is_required=True).try_acquire()


def test_a_symbolic_link_is_not_followed(path):
    path.symlink_to("target")
    with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
        LockFile(path, is_required=False).try_acquire()
    assert not path.with_name("target").exists()


@pytest.mark.parametrize("number", [errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP])
def test_stores_and_backups_refuse_a_file_system_without_locks(path, monkeypatch, number):
    fail_flock(monkeypatch, OSError(number, os.strerror(number)))
    with LockFile(path, is_required=False) as optional:
        assert optional.try_acquire()
    with pytest.raises(SetupError, match="cannot lock files"):
        DataDir.open(path.with_name("data"))
    backups = LocalFolder(path.with_name("backups"))
    with pytest.raises(SetupError, match="cannot lock files"), backups.locked():
        pass


def test_the_timeout_of_a_signal_handler_does_not_count_as_a_lock(path, monkeypatch):
    fail_flock(monkeypatch, TimeoutError())
    lock = LockFile(path, is_required=False)
    with pytest.raises(TimeoutError):
        lock.try_acquire()
    assert not lock.is_held
