"""The main job with a Python that lacks and refuses what it does on macOS and on Windows."""

import re
import subprocess
import sys
import time
from contextlib import suppress

import psutil
import pytest

import kvstore
import kvstore.system.files
from kvstore.models import Registry
from kvstore.recipes import LeaseLost, lock
from tests.support.cluster_processes import command, running_cluster
from tests.support.local_up import up
from tests.support.model_services import publish, services
from tests.support.paths import SYSTEMS
from tests.support.waiting import WAIT_S

PROGRAM = """
import sys, kvstore
for count in (1, 2):
    with kvstore.open(sys.argv[1], timeout=60) as db:
        assert db.incr("opened") == count
        db.put("large", b"0123456789" * 300_000)
        assert db.get("large") == b"0123456789" * 300_000
"""


@pytest.fixture(params=["macos", "windows"])
def system(request, monkeypatch):
    """Let all processes that a test starts lack what Python lacks on another system."""
    monkeypatch.setenv("PYTHONPATH", str(SYSTEMS / request.param))


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    """The address of a node on this system."""
    with running_cluster(tmp_path_factory.mktemp("node"), 1) as cluster:
        yield cluster.url


on_windows = pytest.mark.parametrize("system", ["windows"], indirect=True)


def run(program, *arguments):
    command = [sys.executable, "-W", "error", "-c", program, *map(str, arguments)]
    subprocess.run(command, check=True, timeout=WAIT_S)


@pytest.mark.usefixtures("system")
@pytest.mark.long
def test_a_cluster_and_the_command_line_work(tmp_path):
    with up(tmp_path / "var", "--nodes", "2") as running:
        running.wait_for("Try these")
        with kvstore.connect(running.url) as db:
            db.put("greeting", "hello")
            db.put("large", bytes(3_000_000))  # it is a file in a folder of the store
        for arguments, said in (
            (("get", "greeting"), "hello"),
            (("status",), "alive"),
            (("doctor", "--dir", str(tmp_path / "var" / "n1")), "open files"),
            (("backup", str(tmp_path / "backup")), "2 keys"),
            (("dump", str(tmp_path / "rows.jsonl")), ""),
        ):
            done = command(*arguments, url=running.url)
            assert done.returncode == 0, done.stderr
            assert said in done.stdout + done.stderr
    assert running.process.returncode == 0
    assert "hello" in (tmp_path / "rows.jsonl").read_text()
    done = command("dump", "--data-dir", str(tmp_path / "var" / "n1"), str(tmp_path / "n1.jsonl"))
    assert "hello" in (tmp_path / "n1.jsonl").read_text(), done.stderr


@pytest.mark.usefixtures("system")
@pytest.mark.long
def test_the_embedded_store_opens_again(tmp_path):
    run(PROGRAM, tmp_path)


DOWNLOADS = """
import sys, kvstore
from kvstore.models import Registry
with kvstore.connect(sys.argv[1], timeout=60) as db:
    registry = Registry(db, cache=sys.argv[2])
    assert (registry.download("tool") / "run.sh").read_text() == "true"
    assert len(registry.clean(limit=0)) == 1
"""


@pytest.mark.usefixtures("system")
@pytest.mark.long
def test_a_revision_with_a_program_is_downloaded_and_removed(url, tmp_path):
    program = tmp_path / "run.sh"
    program.write_text("true")
    program.chmod(0o755)
    with kvstore.connect(url) as db:
        registry = Registry(db)
        registry.promote("tool", registry.publish("tool", program).number)
    run(DOWNLOADS, url, tmp_path / "cache")


@pytest.mark.usefixtures("system")
@pytest.mark.long
def test_a_model_is_served_and_its_engine_ends_with_the_replica(url, tmp_path):
    import httpx2

    with kvstore.connect(url) as db, services(url, tmp_path) as started:
        publish(Registry(db), "atlas", Oslo="Norway")
        gateway, replica = started.gateway(), started.replica("atlas")
        with httpx2.Client(base_url=gateway.url, timeout=WAIT_S, trust_env=False) as http:
            answer = http.post("/v1/completions", json={"model": "atlas", "prompt": "Oslo"})
        assert "Norway" in answer.text
        engine = replica.engine()
    assert (gateway.process.returncode, replica.process.returncode) == (0, 0)
    assert not engine.is_running() or engine.status() == psutil.STATUS_ZOMBIE


@on_windows
@pytest.mark.usefixtures("system")
@pytest.mark.long
def test_no_file_is_written_under_a_name_that_windows_reads_as_another(url, tmp_path):
    with kvstore.connect(url) as db:
        Registry(db).publish("odd", {"..\\x": b"1"})
        db.put("odd/C:x", b"1")
    for arguments, said in (
        (("models", "download", "odd", "1", "--to"), "cannot be the name of a file on Windows"),
        (("cp", "-r", "kv:odd/"), "cannot be used as a file name"),
        (("cp", "kv:odd/C:x"), "cannot be used as a file name"),
    ):
        done = command(*arguments, str(tmp_path), url=url)
        assert done.returncode != 0
        assert said in done.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["a/..\\x", "C:x", "a./b", "a ", "nul", "a/COM1.txt", "what?"])
def test_names_that_only_windows_refuses(name, monkeypatch):
    assert kvstore.system.files.can_be_path(name)
    monkeypatch.setattr(kvstore.system.files, "IS_WINDOWS", True)
    assert not kvstore.system.files.can_be_path(name)
    assert kvstore.system.files.can_be_path(".config/null model.v2/common.bin")


@on_windows
@pytest.mark.usefixtures("system")
@pytest.mark.long
def test_the_redis_gateway_refuses_only_scripts(url):
    import redis

    arguments = [sys.executable, "-m", "kvstore", "redis", "--url", url, "--port", "0"]
    with subprocess.Popen(arguments, stderr=subprocess.PIPE, text=True) as gateway:
        try:
            port = re.search(r":(\d+) is ready", gateway.stderr.readline())[1]
            with redis.Redis("127.0.0.1", int(port)) as client:
                with pytest.raises(redis.ResponseError, match="scripts do not run on Windows"):
                    client.eval("return 1", 0)
                assert client.incr("count") == 1
        finally:
            gateway.terminate()


ENDED = """
import os, select, socket, struct, subprocess
from kvstore.system import signals, sockets

with subprocess.Popen(["true"], **signals.OWN_GROUP) as child:
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    signals.signal_group(child.pid, signals.KILL)

with socket.create_server(("127.0.0.1", 0)) as server:
    with socket.create_connection(server.getsockname()) as client:
        accepted, _ = server.accept()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    with accepted:
        select.select([accepted], [], [])
        sockets.enable_keepalive(accepted, 1, 1)
"""


@pytest.mark.parametrize("system", ["macos"], indirect=True)
@pytest.mark.usefixtures("system")
def test_a_process_that_has_ended_and_a_connection_that_was_reset_are_no_errors():
    run(ENDED)


KILLED = """
import subprocess
from kvstore.system import signals

with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
    for number in (signals.FREEZE, signals.THAW, signals.KILL):
        signals.send_signal(child, number)
    assert child.wait() == -signals.KILL
"""


@pytest.mark.usefixtures("system")
def test_a_process_can_be_frozen_and_killed():
    run(KILLED)


@pytest.mark.long
def test_a_lock_is_not_held_after_a_mac_has_slept(url, monkeypatch):
    """Of the clocks that Python has there, `time.monotonic` does not count the sleep."""
    monkeypatch.delattr(time, "CLOCK_BOOTTIME", raising=False)
    read = time.clock_gettime
    with kvstore.connect(url) as db, suppress(LeaseLost), lock(db, "lid", ttl=600) as held:
        assert held.is_held
        hour = {time.CLOCK_MONOTONIC_RAW: 3_600}
        monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + hour.get(clock, 0))
        assert not held.is_held
