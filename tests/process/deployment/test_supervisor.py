"""`kvstore serve --processes` with real processes."""

import json
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalNode
from tests.support.cluster_processes import command_here, plain_environment
from tests.support.local_clusters import free_ports
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long


class Machine(LocalNode):
    """A supervisor, with room for four processes."""

    def __init__(self, name, folder):
        port = free_ports(8)
        super().__init__(name, port, port + 4, folder / name)

    def run(self, *options):
        self.start([], ["--new-cluster", "--slot-count", "16", *options])

    def node(self, number):
        return LocalNode("", self.port + number, self.http_port + number, self.directory)

    def wait_ready(self, count):
        for node in map(self.node, range(count)):
            wait_for(lambda: node.fetch("/health/ready"), "a process is ready")  # noqa: B023

    def child(self, number):
        folder = self.directory / str(number) if number else self.directory
        return psutil.Process(int((folder / "PID").read_text()))

    def members(self, viewer=0):
        nodes = self.node(viewer).fetch("/v1/cluster/topology")["nodes"]
        return {node["name"]: node for node in nodes}

    def command(self, *arguments):
        done = command_here(*arguments, "--timeout", "60", url=self.url)
        assert done.returncode == 0, done.stderr

    def refusal(self, *options):
        self.run(*options)
        assert self.process.wait(WAIT_S) == 2
        return self.log_path.read_text().splitlines()[-1]

    def stop_cleanly(self):
        self.stop(WAIT_S)
        assert self.process.returncode == 0, self.log_path.read_text()


@pytest.fixture
def machine(tmp_path):
    found = Machine("a", tmp_path)
    yield found
    found.stop(WAIT_S)


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.longest
def test_a_node_gets_more_processes_and_fewer_again(machine, tmp_path):
    values = {f"key:{number}": number for number in range(100)}
    machine.run()
    machine.wait_ready(1)
    with kvstore.connect(machine.url) as db:
        db.put_many(values)
    machine.command("rebalance", "--zone", "a=east")
    machine.stop_cleanly()

    machine.log_path.unlink()
    machine.run("--processes", "3")
    machine.wait_ready(3)
    wait_for(lambda: len(machine.members()) == 3, "process 0 knows the others")
    machine.command("rebalance", "--wait")
    zones = {name: node["zone"] for name, node in machine.members().items()}
    assert zones == {"a": "east", "a.1": "east", "a.2": "east"}
    (group,) = machine.fetch("/metrics/targets")
    assert sorted(group["targets"]) == [f"127.0.0.1:{machine.http_port + n}" for n in range(3)]
    machine.stop_cleanly()
    lines = map(json.loads, machine.log_path.read_text().splitlines())
    assert {line["node"] for line in lines} == {"a", "a.1", "a.2"}

    assert "data of a.2, which would not run" in machine.refusal("--processes", "2")
    assert "Start with --processes 3" in machine.refusal()
    dumped = command_here("dump", "-", "--data-dir", str(machine.directory))
    assert (dumped.returncode, len(dumped.stdout.splitlines())) == (0, len(values))

    machine.run("--processes", "auto")
    machine.wait_ready(3)
    machine.command("leave", "a.2", "--force")
    record = machine.directory / "PROCESSES"
    wait_for(lambda: json.loads(record.read_text())["left"] == [2], "the supervisor knows it")
    variables = {"KVSTORE_HTTP_PORT": str(machine.http_port), "KVSTORE_DATA_DIR": machine.directory}
    healthy = [sys.executable, ROOT / "deploy/healthy.py"]
    wait_for(lambda: not subprocess.call(healthy, env=plain_environment() | variables), "healthy")
    machine.stop_cleanly()

    machine.run("--processes", "2")
    with kvstore.connect(machine.url) as db:
        assert db.get_many(list(values)) == values


def test_a_killed_process_is_restarted_and_a_killed_supervisor_leaves_no_orphans(machine):
    machine.directory.mkdir()
    current = machine.directory.with_name("current")
    current.symlink_to(machine.directory)
    machine.run("--processes", "2", "--data-dir", str(current))
    machine.wait_ready(2)
    current.unlink()  # the restarted process must get the directory that it had
    first, second = machine.child(0), machine.child(1)
    second.kill()
    wait_for(lambda: has_ended(second), "the process has ended")
    machine.wait_ready(2)
    assert machine.child(0) == first
    second = machine.child(1)

    if sys.platform == "linux":
        first.suspend()
    machine.signal(signal.SIGKILL)
    wait_for(lambda: has_ended(first) and has_ended(second), "both processes have ended")


def test_a_machine_is_replaced_and_ends_with_status_6_once_it_has_left(machine, tmp_path):
    others = [Machine(name, tmp_path) for name in "bcd"]
    founders = ",".join(other.address for other in others)
    try:
        for other in others:
            other.run("--founders", founders)
        machine.run("--processes", "2", "--join", founders, "--weight", "0.1")
        machine.wait_ready(2)
        before = machine.members(1)
        others[0].command("rebalance", "--wait")
        machine.stop_cleanly()

        shutil.rmtree(machine.directory)
        machine.run("--processes", "2", "--join", founders, "--replace", "a")
        machine.wait_ready(2)
        after = machine.members(1)
        assert {name for name in after if after[name]["id"] != before[name]["id"]} == {"a", "a.1"}

        for name in ("a.1", "a"):
            others[0].command("leave", name, "--force")
        record = machine.directory / "PROCESSES"
        wait_for(lambda: json.loads(record.read_text())["left"] == [0, 1], "both know it")
        machine.stop_cleanly()
        machine.run("--processes", "2")
        assert machine.process.wait(WAIT_S) == 6
    finally:
        for other in others:
            other.stop(WAIT_S)


def test_wrong_settings_end_the_supervisor(machine, tmp_path):
    with socket.create_server((machine.host, machine.http_port + 1)):
        assert f"127.0.0.1:{machine.http_port + 1}" in machine.refusal("--processes", "2")
    assert not machine.directory.exists()

    machine.refusal("--processes", "2", "--certs", str(tmp_path / "missing"))
    assert "missing" in machine.log_path.read_text()
