"""A project's tests with the fixture `kvstore_db`, in a shell that names a real cluster."""

import os
import subprocess
import sys

import pytest

from tests.support.waiting import WAIT_S

PROGRAM = """
import asyncio, copy, fsspec, kvstore
from kvstore.models import Registry

db, unused, named = kvstore.connect(), kvstore.connect(), kvstore.connect(URL)
put = db.put
assert db.get("shop:customer") == "Ada"
loop = asyncio.new_event_loop()
async_db, async_unused = kvstore.connect_async(), kvstore.connect_async()
assert loop.run_until_complete(async_db.get("shop:customer")) == "Ada"
files = fsspec.filesystem("kv")
assert not files.exists("shop:file")
registry = Registry(db)
copied = copy.deepcopy(db)
report = db.open("shop:report", "wb")
watch = db.watch("shop:")
"""

TESTS = """
import asyncio, os, subprocess, sys
import fsspec, kvstore, pytest
import shop

@pytest.fixture(scope="module")
def wide():
    shop.db.put("shop:wide", 1)
    yield
    shop.db.delete("shop:customer")

@pytest.fixture
def earlier(monkeypatch):
    shop.db.put("shop:earlier", 1)
    monkeypatch.setenv("KVSTORE_URL", shop.URL)
    yield kvstore.connect()
    shop.db.delete("shop:customer")

def test_clients(earlier, kvstore_db):
    shop.put("shop:used", 1)
    shop.copied.put("shop:copied", 1)
    shop.unused.put("shop:unused", 1)
    earlier.put("shop:of-fixture", 1)
    kvstore.connect().put("shop:new", 1)
    shop.loop.run_until_complete(shop.async_db.put("shop:async", 1))
    shop.files.pipe("shop:file", b"1")
    fsspec.filesystem("kv").pipe("shop:cached", b"1")
    child = "import kvstore; kvstore.connect().put('shop:child', 1)"
    subprocess.run([sys.executable, "-c", child], check=True)
    assert {key.removeprefix("shop:") for key, _ in kvstore_db.scan()} == {
        "earlier", "used", "unused", "of-fixture", "new", "async", "file", "cached", "child",
        "copied",
    }
    shop.registry.publish("shop", {"weights": b"1"})
    assert kvstore_db.get("model:{shop}")
    assert shop.named.get("shop:customer") == "Ada"

def test_what_was_open_before_is_refused(kvstore_db):
    with pytest.raises(kvstore.ClientClosed):
        shop.report.close()
    assert list(shop.watch) == []

@pytest.mark.parametrize("again", range(2))
def test_each_may_have_its_own_loop_and_close_the_client(kvstore_db, again):
    assert asyncio.run(shop.async_unused.incr("shop:count")) == 1
    with shop.db:
        assert shop.db.incr("shop:count") == 2

@pytest.mark.parametrize("again", range(2))
def test_a_neighbour_without_the_fixture(again):
    assert asyncio.run(shop.async_unused.get("shop:customer")) is None
    with shop.db:
        assert not shop.db.delete("shop:customer")
    assert not kvstore.connect().delete("shop:customer")

@pytest.fixture(scope="module")
def shared_client():
    db = kvstore.connect()
    assert not db.delete("shop:customer")
    yield db
    assert not db.delete("shop:customer")

@pytest.mark.kvstore_real_cluster
def test_with_the_marker(shared_client):
    assert shared_client.get("shop:customer") == "Ada"
    assert os.environ["KVSTORE_URL"] == shop.URL
    assert os.environ["KVSTORE_CERTS"] == ""
    assert shop.db.get("shop:customer") == kvstore.connect().get("shop:customer") == "Ada"
    assert shop.loop.run_until_complete(shop.async_db.get("shop:customer")) == "Ada"

def test_a_fixture_of_the_module(wide, kvstore_db):
    assert list(kvstore_db.scan()) == []  # for its first test as for all later ones

def test_the_node_takes_harmless_settings(kvstore_db):
    status = subprocess.run([sys.executable, "-m", "kvstore", "status"], capture_output=True)
    assert b"laboratory" in status.stdout
"""

WITH_ANOTHER_STORE = """
import kvstore, pytest

db, started = kvstore.connect(), []

@pytest.fixture(scope="session", autouse=True)
def containers():
    started.append("store")

@pytest.fixture(scope="session")
def kvstore_url(kvstore_url):
    assert started
    return kvstore_url

@pytest.fixture
def earlier():
    db.put("shop:earlier", 1)

def test_it(earlier, kvstore_db):
    assert kvstore_db.get("shop:earlier") == 1
"""

WITH_A_VARIABLE_OF_ITS_OWN = """
import os, kvstore, pytest

REAL = os.environ["KVSTORE_URL"]

class TestWithTheVariable:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def store_for_all(kvstore_url):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KVSTORE_URL", kvstore_url)
            patch.delenv("KVSTORE_CERTS", raising=False)
            yield

    @pytest.mark.parametrize("again", range(2))
    def test_with_the_fixture(self, kvstore_db, again):
        pass

    def test_without_the_fixture(self):
        assert "KVSTORE_CERTS" not in os.environ
        kvstore.connect().put("shop:later", 1)

@pytest.mark.kvstore_real_cluster
def test_afterwards():
    assert os.environ["KVSTORE_URL"] == REAL
    assert os.environ["KVSTORE_CERTS"] == "certs"
"""

WITH_NEIGHBOURS = """
from concurrent.futures import ProcessPoolExecutor
import os, kvstore, pytest

db, REAL, ran = kvstore.connect(), os.environ["KVSTORE_URL"], []

def forget():
    return kvstore.connect().delete("shop:customer")

def in_a_worker(function, *arguments):
    with ProcessPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()

@pytest.mark.kvstore_real_cluster
def test_marked():
    assert in_a_worker(abs, -1) == 1

def test_a_computation():
    assert in_a_worker(abs, -1) == 1

def test_a_worker(kvstore_db):
    kvstore_db.put("shop:customer", "Bea")
    assert in_a_worker(forget)

def test_forgetful():
    db.delete_prefix("shop:")

def test_meant_for_real_data():
    assert db.get("shop:customer") == "Ada"

def test_unrelated():
    assert 1 == 2

@pytest.mark.kvstore_real_cluster
class TestIntegration:
    @classmethod
    def setup_class(cls):
        assert db.get("shop:customer") == "Ada"

    @pytest.mark.parametrize("again", range(2))
    def test_integration(self, again):
        assert db.get("shop:customer") == "Ada"

@pytest.fixture(scope="module")
def _kvstore_dotenv():
    os.environ["KVSTORE_URL"] = REAL
    ran.append("dotenv")

@pytest.mark.usefixtures("_kvstore_dotenv")
def test_after_dotenv():
    assert ran and not forget() and not db.delete("shop:customer")
"""

WITH_THE_NAMES_OF_PYTEST_6 = """
import sys, pytest

for name in set(pytest.__all__) - {"__version__", "fixture", "hookimpl", "main", "MonkeyPatch"}:
    delattr(pytest, name)
sys.exit(pytest.main(["-q", "-p", "no:cacheprovider", "-p", "kvstore.pytest_plugin"]))
"""


def run_pytest(folder, *arguments, **variables):
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *arguments],
        cwd=folder,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=WAIT_S,
    )
    return done.stdout + done.stderr


@pytest.mark.long
def test_tests_with_the_fixture_leave_the_real_cluster_alone(cluster, db, tmp_path):
    db.put("shop:customer", "Ada")
    (tmp_path / "shop.py").write_text(f"URL = {cluster.url!r}\n{PROGRAM}")
    (tmp_path / "test_shop.py").write_text(TESTS)
    shell = {"KVSTORE_URL": cluster.url, "KVSTORE_CERTS": "", "KVSTORE_NOT_FOR_THE_NODE": "1"}
    output = run_pytest(tmp_path, **shell, KVSTORE_ZONE="laboratory")
    assert list(db.scan("shop:")) == [("shop:customer", "Ada")]
    assert db.get("model:{shop}") is None
    assert "9 passed" in output, output


@pytest.mark.long
def test_a_project_prepares_its_own_store_before_it_is_used(cluster, db, tmp_path):
    (tmp_path / "test_shop.py").write_text(WITH_ANOTHER_STORE)
    output = run_pytest(tmp_path, KVSTORE_URL=cluster.url)
    assert db.get("shop:earlier") is None
    assert "1 passed" in output, output


@pytest.mark.long
def test_a_shared_fixture_may_keep_all_its_tests_from_the_real_cluster(cluster, db, tmp_path):
    (tmp_path / "test_shop.py").write_text(WITH_A_VARIABLE_OF_ITS_OWN)
    output = run_pytest(tmp_path, KVSTORE_URL=cluster.url, KVSTORE_CERTS="certs")
    assert db.get("shop:later") is None
    assert "4 passed" in output, output


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "summary", "names_the_marker"),
    [
        (["-k", "marked or worker"], "2 passed", False),
        (["-k", "computation or worker or unrelated"], "1 failed, 2 passed", False),
        (["-k", "forgetful"], "1 passed", False),
        (["test_shop.py::test_forgetful"], "1 passed", False),
        (["-k", "integration or dotenv"], "3 passed", False),
        (["-k", "real_data"], "1 failed", True),
    ],
    ids=str,
)
def test_one_test_with_the_fixture_isolates_the_whole_run(
    cluster, db, tmp_path, arguments, summary, names_the_marker
):
    db.put("shop:customer", "Ada")
    (tmp_path / "test_shop.py").write_text(WITH_NEIGHBOURS)
    output = run_pytest(tmp_path, "--strict-markers", *arguments, KVSTORE_URL=cluster.url)
    assert db.get("shop:customer") == "Ada"
    assert summary in output, output
    assert ("`@pytest.mark.kvstore_real_cluster`" in output) == names_the_marker


@pytest.mark.long
def test_a_repetition_of_the_failed_tests_is_isolated_too(cluster, db, tmp_path):
    db.put("shop:customer", "Ada")
    (tmp_path / "test_one.py").write_text("def test_it(kvstore_db): pass")
    test = "import kvstore\ndef test_it(): assert kvstore.connect().delete('shop:customer')"
    (tmp_path / "test_other.py").write_text(test)
    for arguments in [], ["--last-failed"]:
        assert "1 failed" in run_pytest(tmp_path, *arguments, KVSTORE_URL=cluster.url)
    assert db.get("shop:customer") == "Ada"


@pytest.mark.long
def test_a_run_without_the_fixtures_is_left_alone(cluster, db, tmp_path):
    test = "import kvstore\ndef test_it(): kvstore.connect().put('visits', 1)"
    (tmp_path / "test_shop.py").write_text(test)
    run_pytest(tmp_path, KVSTORE_URL=cluster.url)
    assert db.delete("visits")


@pytest.mark.long
def test_the_plugin_needs_no_name_that_pytest_6_lacks(tmp_path):
    test = "def test_it(kvstore_db): assert kvstore_db.incr('count') == 1"
    (tmp_path / "test_shop.py").write_text(test)
    done = subprocess.run(
        [sys.executable, "-c", WITH_THE_NAMES_OF_PYTEST_6],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert "1 passed" in done.stdout, done.stdout + done.stderr
