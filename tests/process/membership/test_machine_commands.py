"""Commands with --machine, on real nodes. Each loopback address is a machine."""

import json
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from operator import itemgetter

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalNode
from tests.support.cluster_processes import command_here
from tests.support.local_clusters import free_ports
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses"),
]


def stop(process):
    process.terminate()
    process.wait()


def test_a_machine_joins_gets_a_zone_is_replaced_and_leaves(tmp_path):
    port = free_ports(4)
    founders = ",".join(f"127.0.0.{number}:{port}" for number in (1, 2, 3))
    url, joining = f"kv://{founders}", ("--join", founders)

    def command(*arguments, status=0):
        done = command_here(*arguments, url=url)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def report():
        return json.loads(command("status", "-o", "json", "--wait", str(WAIT_S)))

    def machines():
        return {machine["name"]: machine["nodes"] for machine in report()["machines"]}

    with ExitStack() as stack, (tmp_path / "log").open("ab") as log:

        def start(number, *arguments):
            where = [f"--name=m{number}", f"--host=127.0.0.{number}", f"--port={port}"]
            where += [f"--http-port={port + 2}", f"--data-dir={tmp_path / str(number)}"]
            program = [sys.executable, "-m", "kvstore", *arguments, *where]
            process = subprocess.Popen(program, stderr=log)
            stack.callback(stop, process)
            return process

        for number in (1, 2, 3):
            start(number, "serve", "--founders", founders, "--slot-count", "16")
        with kvstore.connect(url, timeout=WAIT_S) as db:
            report()
            assert "2 machines are left" in command("leave", "--machine", "localhost", status=2)

            plan = ("join", f"127.0.0.1:{port}", "--plan", "--name=m4", "--host=127.0.0.4")
            options = ("--processes=2", "--weight=2")
            of_two, of_heavy = (command(*plan, one).partition("NODE")[2] for one in options)
            assert "m4" in of_two
            assert of_two == of_heavy

            start(4, "serve", *joining, "--processes", "2")
            wait_for(lambda: machines().get("127.0.0.4") == ["m4", "m4.1"], "both have joined")
            command("rebalance", "--machine", "127.0.0.4", "--zone", "b", "--wait")
            key_count = itemgetter("keys", "keys_exact")
            wait_for(lambda: key_count(report()) == (0, True), "moved empty slots are counted")
            db.put_many(values := {f"key:{number}": number for number in range(50)})
            can_stop = ("can-stop", "--machine", "127.0.0.4")
            wait_for(lambda: command_here(*can_stop, url=url).returncode == 0, "it can stop")

            replace = ("replace", "--machine", "127.0.0.4", *joining)
            replacing = start(5, *replace)
            wait_for(lambda: "127.0.0.4" not in machines(), "the machine is replaced")
            stop(replacing)
            start(5, *replace)  # the same command starts both processes again
            for number in (2, 3):
                node = LocalNode("", port, port + number, tmp_path)
                node.host = "127.0.0.5"
                wait_for(partial(node.fetch, "/health/ready"), "the process is ready")
            zones = {node["name"]: node["zone"] for node in report()["nodes"]}
            assert zones == {"m1": "", "m2": "", "m3": "", "m5": "b", "m5.1": "b"}

            assert "machine 127.0.0.5 has left" in command("leave", "--machine", "127.0.0.5")
            assert db.get_many(list(values)) == values
