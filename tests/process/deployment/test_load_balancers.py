"""nginx and HAProxy with the configurations of `deploy/`, in front of three nodes with TLS."""

import http.client
import json
import os
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial

import pytest

import kvstore
from kvstore.security.tls import client_context
from scripts.common import secure_cluster
from scripts.common.cluster import free_ports
from tests.support.cluster_processes import can_stop, command_here, kill, make_cluster
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S, wait_for

HOST = "127.0.0.1"
PROGRAMS = {
    name: shutil.which(name) or shutil.which(f"/usr/sbin/{name}") for name in ("nginx", "haproxy")
}

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not all(PROGRAMS.values()), reason="nginx or haproxy is not installed"),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    options = ["--slot-count", "8", "--stop-delay-s", "3"]
    cluster = make_cluster(tmp_path_factory.mktemp("balanced"), extra=options)
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.callback(kill, node)
        secure_cluster.start(cluster, tls=True, more_hosts=["db1.example.com"])
        yield cluster


def command_of(name, cluster, port):
    """Write a proxy's configuration with the test's addresses, and return its command."""
    folder = cluster.directory
    certs = folder / "certs/node"
    pem = (certs / "node.crt").read_text() + (certs / "node.key").read_text()
    (folder / "proxy.pem").write_text(pem)
    (source,) = (ROOT / "deploy").glob(f"{name}.*")
    text = source.read_text().replace(":443", "443").replace("443", f"{HOST}:{port}")
    text = text.replace("/etc/ringkv/public", str(certs)).replace("/etc/ringkv", str(folder))
    for number, node in enumerate(cluster.nodes, 1):
        text = text.replace(f"10.0.0.{number}:8401", f"{HOST}:{node.http_port}")
    file = folder / source.name
    if name == "haproxy":
        file.write_text(text)
        return [PROGRAMS[name], "-db", "-f", file]
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    head = "daemon off; master_process off; pid pid; error_log stderr; events {}"
    file.write_text(f"{head} http {{ access_log off; {paths}\n{text} }}")
    return [PROGRAMS[name], "-p", folder, "-c", file, "-e", "stderr"]


class Caller(http.client.HTTPSConnection):
    """A keep-alive connection to a proxy. It never repeats a request."""

    def __init__(self, cluster, port):
        folder = cluster.directory / "certs/client"
        super().__init__(HOST, port, timeout=WAIT_S, context=client_context(folder))
        self.token = (folder / "token").read_text().strip()

    def ask(self, method, target, body=None, **headers):
        self.request(method, target, body, {"Authorization": f"Bearer {self.token}", **headers})
        answer = self.getresponse()
        assert answer.status < 300, answer.read()
        return answer


@pytest.fixture(scope="module")
def ports(cluster):
    def listens(port):
        with suppress(ConnectionRefusedError), closing(Caller(cluster, port)) as caller:
            return caller.ask("GET", "/health/live").read()

    ports = {name: free_ports(1) for name in PROGRAMS}
    with ExitStack() as stack:
        for name, port in ports.items():
            process = stack.enter_context(subprocess.Popen(command_of(name, cluster, port)))
            stack.callback(process.kill)
            wait_for(partial(listens, port), f"{name} listens")
        yield ports


@pytest.mark.parametrize("name", PROGRAMS)
def test_keys_watches_and_large_values_stay_intact(cluster, ports, db, name):
    large = os.urandom(3_000_000)
    with closing(Caller(cluster, ports[name])) as caller:
        for path, key in {"https://x": "https://x", "%2F" * 4_000: "/" * 4_000}.items():
            caller.ask("PUT", f"/v1/kv/{name}{path}?timeout=60", b"value").read()
            assert db.get(name + key) == b"value"
        caller.ask("PUT", f"/v1/kv/{name}?timeout=60", large).read()
        assert caller.ask("GET", f"/v1/kv/{name}?timeout=60").read() == large
        with caller.ask("GET", "/v1/watch?prefix=watched", Long="x" * 40_000) as events:
            assert any(b"started" in line for line in events)
            db.put("watched", 1)
            assert any(b"watched" in line for line in events)


def test_a_rolling_restart_fails_no_post_and_repeats_none(cluster, ports):
    done = threading.Event()

    def increment(number, port):
        count = 0
        with closing(Caller(cluster, port)) as caller:
            while not done.wait(0.02):
                caller.ask("POST", f"/v1/kv/count{number}/incr?timeout=60").read()
                count += 1
        return count

    with ThreadPoolExecutor(4) as pool:
        callers = [pool.submit(increment, *each) for each in enumerate(2 * [*ports.values()])]
        try:
            for node in cluster.nodes:
                wait_for(partial(can_stop, cluster, node.name), f"{node.name} can stop")
                node.stop(WAIT_S)
                cluster.start_node(node)
                cluster.wait_ready(WAIT_S)
        finally:
            done.set()
    with kvstore.connect(cluster.url) as db:
        assert [each.result() for each in callers] == [db.get(f"count{n}") for n in range(4)]


def test_can_stop_does_not_count_on_a_node_in_its_stop_delay(tmp_path):
    cluster = make_cluster(tmp_path, extra=["--slot-count", "8", "--stop-delay-s", "300"])
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.callback(kill, node)
        secure_cluster.start(cluster, tls=False)
        ask = partial(command_here, "can-stop", url=cluster.url)
        wait_for(partial(can_stop, cluster, "n3"), "n3 can stop")
        cluster.nodes[0].process.terminate()
        wait_for(lambda: "n1 is stopping" in ask("n3").stdout, "n3 must stay")
        losses = json.loads(ask("-o", "json").stdout)
        assert [row["loss"] for row in losses if row["slots_lost"]] == ["n2", "n3"]
        cluster.nodes[1].process.terminate()
        wait_for(lambda: "n1 and n2 are stopping" in ask("n3").stdout, "n3 must still stay")
