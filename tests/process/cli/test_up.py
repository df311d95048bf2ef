"""`kvstore up`, as `make run` starts it: three nodes, the demo data, and keys on a terminal."""

import os
import re
import signal
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.cli.local.dashboard import KEYS_HELP
from kvstore.cluster.limits import FOUNDING_SLOT_COUNT_DEFAULT
from tests.support.cluster_processes import command, command_here, make_cluster
from tests.support.local_clusters import free_ports
from tests.support.local_up import up
from tests.support.waiting import wait_for

CITIES = 30_000
"""The least number of cities in the demo data."""


@pytest.mark.long
def test_programs_for_redis_find_the_cluster(tmp_path: Path) -> None:
    redis = pytest.importorskip("redis")
    port = free_ports(1)
    with up(tmp_path / "var", "--nodes", "1", "--redis", str(port)) as running:
        running.wait_for("Try these")
        assert f"dashboard: {running.page}" in running.text
        with redis.Redis(port=port) as client:
            wait_for(lambda: _answers(client), "the gateway listens")
            assert client.incr("visits") == 1
    with pytest.raises(redis.ConnectionError):
        redis.Redis(port=port).ping()


def _answers(client: Any) -> bool:
    with suppress(Exception):
        return bool(client.ping())
    return False


@pytest.mark.long
def test_status_waits_until_all_keys_can_be_used(tmp_path):
    cluster = make_cluster(tmp_path, nodes=1)
    early = command_here("status", "--wait", "0.1", url=cluster.url)
    assert (early.returncode, "not all keys can be used after 0.1 s" in early.stderr) == (3, True)
    try:
        cluster.start()
        assert command_here("status", "--wait", url=cluster.url).returncode == 0
        with kvstore.connect(cluster.url) as db:
            db.put_many({f"key-{number}": number for number in range(100)})
    finally:
        cluster.stop()


@pytest.mark.long
def test_first_run_loads_and_second_keeps(tmp_path: Path) -> None:
    """Another `kvstore up` cannot use the same ports, or the same directory for five nodes."""
    directory = tmp_path / "var"
    with up(directory, "--demo", slot_count=FOUNDING_SLOT_COUNT_DEFAULT) as first:
        first.wait_for("Try these")
        loaded = re.search(r"loading cities: ([\d,]+) keys", first.text)
        assert loaded is not None
        cities = int(loaded[1].replace(",", ""))
        with kvstore.connect(first.url) as db:
            assert db.get("city:2950159")["name"] == "Berlin"
            assert sum(1 for _ in db.scan("city:")) == cities > CITIES
            db.put("mine", "kept")
    assert first.process.returncode == 0
    with up(directory, "--demo", port=first.port) as second:
        second.wait_for("Try these")
        assert "loading" not in second.text
        with kvstore.connect(second.url) as db:
            assert db.get("mine") == "kept"
        for line in re.findall(r"^  (\S*kvstore (?:get|scan|status).*)$", second.text, re.M):
            assert command_here(*line.split()[1:]).returncode == 0, line
        taken = command("up", "--dir", str(tmp_path / "b"), "--port", str(second.port))
        assert taken.returncode == 2
        assert f"port {second.port}" in taken.stderr
        assert "--port" in taken.stderr
        other = command("up", "--dir", str(directory), "--nodes", "5")
        assert other.returncode == 2
        assert "--nodes 3" in other.stderr
    assert second.process.returncode == 0


@pytest.mark.long
def test_all_nodes_stop_when_the_output_is_closed(tmp_path: Path) -> None:
    """With `make run 2>&1 | tee log`, Ctrl-C ends `tee` too, and nothing reads the last lines."""
    with up(tmp_path, "--nodes", "1") as running:
        running.wait_for("Try these")
        running.close()
        running.process.send_signal(signal.SIGINT)
        running.process.wait()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", running.port))


@pytest.mark.long
def test_keys_on_a_terminal_inject_faults(tmp_path: Path) -> None:
    with up(tmp_path / "var", terminal=True) as running:
        running.wait_for(KEYS_HELP[:6])
        running.wait_for(r"load: [1-9]\d* writes/s")
        running.press("k2")
        running.wait_for(r"n2: killed")
        running.wait_for(r"dead")
        running.press("f3")
        running.wait_for("frozen")
        running.press("f3")
        running.wait_for("thawed")
        running.press("r2")
        running.wait_for("n2: started")
        running.forget()
        running.wait_for(r"load: [1-9]\d* writes/s")
        assert "acknowledged writes lost: 0" in running.text
        running.press("a")
        running.wait_for("n4: joins")
        running.wait_for(r"n4 +\S*running\S* +alive +[1-9]")
        running.press("q")
        running.wait_for("stopped; the data is in")
        running.process.wait()
    assert running.process.returncode == 0


@pytest.mark.long
@pytest.mark.cold_start  # a fork has imported these modules already
def test_files_of_the_user_do_not_replace_modules_and_a_lost_node_says_why(tmp_path: Path) -> None:
    for module in ("queue", "random", "types"):
        (tmp_path / f"{module}.py").write_text("raise SystemExit('a file of the user')\n")
    with up(tmp_path / "var", "--nodes", "1", cwd=tmp_path) as running:
        running.wait_for("Try these")
        process = int((tmp_path / "var" / "n1" / "PID").read_text())
        log = tmp_path / "var" / "n1.log"
        with log.open("a") as stream:
            stream.write("the reason [why]\n")
        os.kill(process, signal.SIGABRT)
        running.wait_for("the reason \\[why\\]")
