"""Programs that write their last state while Python ends."""

import subprocess
import sys

import pytest

import kvstore


def run(program, *arguments):
    command = [sys.executable, "-c", program, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize(
    "program",
    [
        (
            "atexit.register(lambda: db.put('last', 1)); "
            "import kvstore; db = kvstore.open(path, timeout=60)"
        ),
        "import kvstore; db = kvstore.open(path, timeout=60); atexit.register(db.put, 'last', 1)",
    ],
)
@pytest.mark.long
def test_an_embedded_store_is_open_for_all_exit_functions(tmp_path, program):
    assert run(f"import atexit, sys; path = sys.argv[1]; {program}", tmp_path) == ""
    with kvstore.open(tmp_path) as db:
        assert db.get("last") == 1


AT_EXIT = """
import asyncio, atexit, sys, kvstore
from kvstore import recipes
db, other = kvstore.open(sys.argv[1], timeout=60), kvstore.open_async(sys.argv[2], timeout=60)
@atexit.register
def save():
    with recipes.lock(db, "at exit"), db.open("large", "wb") as file:
        file.write(bytes(3_000_000))
    asyncio.run(other.close())
"""


@pytest.mark.long
def test_an_exit_function_takes_a_lock_and_writes_a_large_value(tmp_path):
    assert run(AT_EXIT, tmp_path / "one", tmp_path / "other") == ""
    with kvstore.open(tmp_path / "one") as db, db.open("large") as file:
        assert file.read() == bytes(3_000_000)


IN_DEL = """
import sys, kvstore
from kvstore import recipes
class State:
    def __init__(self): self.db, self.lock = kvstore.{}(sys.argv[1], timeout=1_000), recipes.lock
    def __del__(self):
        with self.db, self.lock(self.db, "at exit"):
            self.db.put("written at exit", 1)
state = State()
"""


@pytest.mark.long
def test_after_them_it_refuses_at_once_and_says_why(tmp_path):
    assert "ClientClosed: the store is closed: Python is shutting down" in run(
        IN_DEL.format("open"), tmp_path
    )


@pytest.mark.long
def test_a_last_del_connects_to_a_node_by_its_name(cluster, db):
    assert run(IN_DEL.format("connect"), cluster.url.replace("127.0.0.1", "localhost")) == ""
    assert db.get("written at exit") == 1
    assert db.get("lock:at exit") is None
