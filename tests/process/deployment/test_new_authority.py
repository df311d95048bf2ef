"""The manual's steps to a new authority, word for word, on a cluster of the bootstrap script."""

import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Event

import pytest
import redis

import kvstore
from kvstore.models import Registry
from kvstore.security.certificates import create_certificate
from kvstore.security.tls import client_context
from tests.support.bootstrap import SMALL, Bootstrap
from tests.support.certificates import set_authority_days
from tests.support.cluster_processes import command_here
from tests.support.model_services import publish, services
from tests.support.paths import ROOT
from tests.support.redis_processes import gateway as redis_gateway
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PAGE = ROOT / "docs/operate/security.md"
SECTION = PAGE.read_text().partition("### A new authority\n")[2]
TRUST, RENEW, DROP, AFTER_EXPIRY = re.findall(r"```bash\n(.*?)```", SECTION, re.DOTALL)[:4]


class Site:
    """Three nodes, and the folders of a gateway's machine and of a client's."""

    def __init__(self, folder):
        self.folder = folder
        self.bootstrap = Bootstrap(folder / "var/bootstrap", 3)
        self.certs = self.bootstrap.directory / "certs"
        self.gpu, self.client = folder / "gpu1", folder / "client"
        self.ports = [int(host.split(":")[1]) for host in self.bootstrap.hosts]

    def start(self):
        for name in ("var", "scripts", "client"):
            (self.folder / name).mkdir()
        script = self.folder / "scripts/bootstrap_cluster.sh"  # the real one, with this directory
        words = [str(self.bootstrap.script), "--dir", str(self.bootstrap.directory)]
        run = f'{shlex.join(words + self.bootstrap.options)} "$@"'
        # On a busy machine its connections time out. The clients of the test notice any pause.
        script.write_text(f"#!/bin/sh\n{run} || {run} || {run}\n")
        script.chmod(0o755)
        said = self.shell(f"{script} --secure {shlex.join([*self.bootstrap.hosts, *SMALL])}")
        self.token = re.search(r"KVSTORE_TOKEN=(\S+)", said)[1]
        nodes = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        self.url = f"kv://{self.token}@{nodes}/?certs={self.client}&timeout={WAIT_S}"
        self.shell(f"kvstore certs service gpu1 --host 127.0.0.1 --certs {self.certs}")
        self.copy_files()

    def shell(self, commands):
        environment = {name: v for name, v in os.environ.items() if not name.startswith("KVSTORE_")}
        environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        done = subprocess.run(
            ["bash", "-euc", commands],
            capture_output=True,
            text=True,
            cwd=self.folder,
            env=environment,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def copy_files(self):
        """Do what the manual leaves to the reader."""
        shutil.copytree(self.certs / "gpu1", self.gpu, dirs_exist_ok=True)
        shutil.copy(self.certs / "ca.crt", self.client / "new")
        (self.client / "new").replace(self.client / "ca.crt")

    def over_http(self, url, body=None):
        request = urllib.request.Request(url, body, {"Authorization": f"Bearer {self.token}"})
        with urllib.request.urlopen(request, context=client_context(self.client)) as answer:
            return answer.read()

    def status(self):
        return command_here("status", url=self.url).stdout


@pytest.fixture
def site(tmp_path, monkeypatch):
    # Libraries read the system's authorities for each connection or process, which takes 50 ms.
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    found = Site(tmp_path)
    try:
        found.start()
        yield found
    finally:
        for pid in found.bootstrap.pids().values():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def first_authority(certs):
    """Return a context that trusts only the authority that signs."""
    first = (certs / "ca.crt").read_text().partition("-----\n-----")[0] + "-----\n"
    return ssl.create_default_context(cadata=first)


def connects(port, context):
    """Whether a server's certificate is trusted."""
    with suppress(ssl.SSLError), socket.create_connection(("127.0.0.1", port), WAIT_S) as plain:
        context.wrap_socket(plain, server_hostname="127.0.0.1").close()
        return True
    return False


def admits(port, certs):
    """Whether a node lets in the administrator's certificate of a folder."""
    with suppress(kvstore.KVError), kvstore.connect(f"kv://127.0.0.1:{port}/?certs={certs}") as db:
        return db.get("k", timeout=5) is None
    return False


@contextmanager
def load(calls):
    """Repeat each call; none may fail. Yields a function that waits for one more of each."""
    stop, counts = Event(), dict.fromkeys(calls, 0)

    def repeat(call):
        while not stop.wait(0.4):
            call()
            counts[call] += 1

    def progress():
        before = dict(counts)
        wait_for(
            lambda: (
                all(counts[call] > before[call] + 1 for call in calls)
                or any(thread.done() for thread in threads)
            ),
            "all clients get answers",
        )

    with ThreadPoolExecutor(len(calls)) as pool:
        threads = [pool.submit(repeat, call) for call in calls]
        try:
            progress()
            yield progress
        finally:
            stop.set()
            for thread in threads:
                thread.result()


@pytest.mark.longest
def test_clients_and_gateways_go_on_while_the_authority_is_replaced(site, tmp_path):
    def old_client():
        counted.append(db.incr("count"))

    def new_client():
        with kvstore.connect(site.url) as new:
            assert new.get("greeting") == "hello"

    def over_redis():
        url = f"rediss://:{site.token}@127.0.0.1:{redis_port}"
        with redis.from_url(url, ssl_ca_certs=str(site.client / "ca.crt")) as client:
            assert client.set("k", "v")

    def ask_node():
        assert b"hello" in site.over_http(f"https://127.0.0.1:{http_ports[0]}/v1/kv/greeting")

    def ask_model():
        return site.over_http(f"{gateway.url}/v1/completions", b'{"model":"chat","prompt":"Tokyo"}')

    def model_answers():
        with suppress(OSError):
            return ask_model()

    counted, http_ports, tls = [], site.bootstrap.http_ports, ("--certs", str(site.gpu))
    old, new = shutil.copytree(site.certs, tmp_path / "old"), tmp_path / "new"
    with ExitStack() as stack:
        db = stack.enter_context(kvstore.connect(site.url))
        db.put("greeting", "hello")
        publish(Registry(db), "chat", Tokyo="Japan")
        redis_port = stack.enter_context(redis_gateway(site.url, *tls))
        run = stack.enter_context(services(site.url, tmp_path))
        replica, gateway = run.replica("chat", *tls), run.gateway(*tls, "--require-tls")
        wait_for(model_answers, "the model answers")
        of_models = [int(part.url.rpartition(":")[2]) for part in (replica, gateway)]
        ports, pids = [*site.ports, *http_ports, redis_port, *of_models], site.bootstrap.pids()

        # Each wait for a condition stands for the manual's ten seconds.
        with load([old_client, new_client, over_redis, ask_node, ask_model]) as progress:
            site.shell(TRUST)
            site.copy_files()
            create_certificate(site.certs, new, "admin", "kvstore-admin", ())
            wait_for(lambda: all(admits(port, new) for port in site.ports), "nodes trust it")
            progress()

            site.shell(RENEW)
            site.copy_files()
            only_new = first_authority(site.certs)
            wait_for(lambda: all(connects(port, only_new) for port in ports), "all are renewed")
            progress()

            site.shell(DROP)
            site.copy_files()
            shutil.copy(site.certs / "ca.crt", old)
            wait_for(lambda: not any(admits(port, old) for port in site.ports), "it is refused")
            progress()
        assert site.bootstrap.pids() == pids
        assert counted == list(range(1, len(counted) + 1))

        # Programs that were started with the old authority alone make new connections.
        replica.end()
        site.shell("scripts/bootstrap_cluster.sh --stop && scripts/bootstrap_cluster.sh")
        run.replica("chat", *tls)
        wait_for(model_answers, "the gateway reaches a new replica")
        old_client()
        over_redis()


def test_the_way_out_after_the_authority_has_expired(site):
    def set_days(days):
        set_authority_days(site.certs, days)
        site.copy_files()
        for folder in site.bootstrap.directory.glob("n?.certs"):
            shutil.copy(site.certs / "ca.crt", folder / "new")
            (folder / "new").replace(folder / "ca.crt")

    with kvstore.connect(site.url) as db:
        db.put("greeting", "hello")
        set_days(60)
        warning = "n1, n2 and n3: the authority of this node's certificate expires in 60 days"
        wait_for(lambda: warning in site.status(), "the status warns")
        log = site.bootstrap.directory / "n1.log"
        wait_for(lambda: "expires in 60 days" in log.read_text(), "the log warns")
        url = f"https://127.0.0.1:{site.bootstrap.http_ports[0]}/metrics"
        metrics = site.over_http(url).decode()
        for name in ("authority", "certificate"):
            seconds = re.search(rf"^kvstore_{name}_expiry_seconds (.*)", metrics, re.MULTILINE)[1]
            assert round(float(seconds) / 86_400) == 60

        set_days(-1)
        os.kill(site.bootstrap.pids()["n3"], signal.SIGKILL)
        with (
            kvstore.connect(site.url) as other,
            pytest.raises(kvstore.Unavailable, match="A new authority"),
        ):
            other.get("greeting", timeout=5)

        site.shell(AFTER_EXPIRY)
        site.copy_files()
        wait_for(lambda: "expire" not in (said := site.status()) and "n3" in said, "all is well")
        assert db.get("greeting") == "hello"
