"""The servers and the data that the rows of one column use. Only what they need is started."""

import os
import signal
import socket
from contextlib import suppress
from typing import NamedTuple

import pytest

import kvstore
from kvstore.client.lowlevel import run_flow
from kvstore.security.certificates import create_authority, create_node_certificate
from tests.stalls.network import Machine
from tests.stalls.processes import start, start_command, start_service
from tests.support import secure_cluster
from tests.support.local_clusters import exit_on_signals
from tests.support.s3_server import BUCKET, S3Server, use_endpoint
from tests.support.waiting import WAIT_S, wait_for

MACHINES_OF_NODES = (Machine.N1, Machine.N2, Machine.N3)
REDIS_PORT = 6379
SOURCE_PORT = 7300
SOURCE_URL = f"kv://127.0.0.1:{SOURCE_PORT}"
"""A single node with the sample data, which no fault reaches."""

LARGE_BYTES = 1_200_000
"""A value of this size is stored in pieces."""


class Cluster(NamedTuple):
    """A cluster with a node on each of `MACHINES_OF_NODES`."""

    name: str
    port: int
    has_tls: bool = False
    requests_max: int | None = None
    """A lower limit on each node's requests in progress."""

    @property
    def addresses(self):
        return [f"{machine.host}:{self.port}" for machine in MACHINES_OF_NODES]

    @property
    def http_port(self):
        return self.port + 1_000


PLAIN = Cluster("plain", 7401)
SECURE = Cluster("secure", 7402, has_tls=True)
BULK = Cluster("bulk", 7403)
"""For rows that write much. On a busy machine, their load would slow down the other rows."""
SAMPLE = Cluster("sample", 7404)
"""For rows that read much. It has only the sample data, so each of them reads the same amount."""
GROWING = Cluster("growing", 7405)
"""For changes of membership, which would disturb the other rows."""
CROWDED = Cluster("crowded", 7406, requests_max=16)
"""Its nodes can be overloaded without taking the CPU from the other rows."""


class Site:
    """One column's network, folders and servers.

    Attributes:
        folder: For data, which is removed afterwards.
        logs: For the output of all processes, which is kept.
        exits: Has what must be done at the end of the column.
    """

    def __init__(self, network, folder, logs, exits, durability):
        self.network = network
        self.folder = folder
        self.logs = logs
        self.exits = exits
        self.durability = durability
        self.clusters = set()
        self.certs = folder / "certs"
        self.setup_log = logs / "setup.log"

    def url(self, cluster):
        """Return a cluster's URL, which names the failing node first."""
        url = "kv://" + ",".join(reversed(cluster.addresses))
        return f"{url}/?certs={self.certs}" if cluster.has_tls else url

    def admin_url(self, cluster):
        """Return a URL for the commands that need a token in a cluster with TLS."""
        url = self.url(cluster)
        if not cluster.has_tls:
            return url
        token = secure_cluster.run("tokens", "create", "admin", "--admin", "--url", url)
        return url.replace("kv://", f"kv://{token.strip()}@")

    def start_clusters(self, clusters):
        """Start the nodes, and wait until each of them leads slots."""
        self.clusters = clusters
        create_authority(self.certs)
        create_node_certificate(
            self.certs, self.certs / "node", [each.host for each in MACHINES_OF_NODES]
        )
        for cluster in clusters:
            entry = f"--founders {','.join(cluster.addresses)} --slot-count 32"
            for machine in MACHINES_OF_NODES:
                self.start_node(cluster, machine.name.lower(), machine, entry)
        wait_for(lambda: all(map(self._is_ready, clusters)), "all nodes lead slots")

    def start_node(self, cluster, name, machine, entry):
        words = f"serve --name {name} {entry} --data-dir {self.folder}/{cluster.name}-{name}"
        words += f" --host {machine.host} --port {cluster.port} --http-port {cluster.http_port}"
        words += f" --durability {self.durability}"
        if cluster.has_tls:
            words += f" --certs {self.certs}/node"
        with pytest.MonkeyPatch.context() as patch:  # the node is a fork of this process
            if cluster.requests_max:
                for limit in ("REQUESTS_MIN", "REQUESTS_DEFAULT", "REQUESTS_MAX"):
                    patch.setattr(f"kvstore.node.routing.admission.{limit}", cluster.requests_max)
            start_service(machine, self.logs / f"{cluster.name}-{name}.log", words)

    def start_local_node(self, name, port):
        """Start a cluster of one node on 127.0.0.1. Return its URL when it serves."""
        words = f"serve --port {port} --http-port {port + 1} --data-dir {self.folder}/{name}"
        words += " --slot-count 16 --durability os --new-cluster"
        start_service(Machine.HEALTHY, self.logs / f"{name}-node.log", words)
        wait_for(lambda: listens("127.0.0.1", port), "the node listens")
        url = f"kv://127.0.0.1:{port}"
        with kvstore.connect(url, timeout=WAIT_S) as db:
            db.count()
        return url

    def routing_table(self, cluster):
        """Return the routing table that a new client gets."""

        def fetch(core, deadline):
            yield from core.ready(deadline)
            return core.table

        with kvstore.connect(self.url(cluster), timeout=WAIT_S) as db:
            return run_flow(db, fetch)

    def run_command(self, words):
        self.wait_for_success(start_command(Machine.HEALTHY, self.setup_log, words))

    def wait_for_success(self, process):
        process.join()
        assert process.exitcode == 0, self.setup_log.read_text()

    def _is_ready(self, cluster):
        if not all(listens(machine.host, cluster.port) for machine in MACHINES_OF_NODES):
            return False
        return set(self.routing_table(cluster).primaries) == set(cluster.addresses)


# What rows can need. Each function is called once, in this order, when the clusters run.


def sample_data(site):
    """Write keys and a large value under `data:`, at `SOURCE_URL` and into `SAMPLE` if it runs."""
    urls = [site.start_local_node("source", SOURCE_PORT)]
    if SAMPLE in site.clusters:
        urls.append(site.url(SAMPLE))
    for url in urls:
        with kvstore.connect(url, timeout=WAIT_S) as db:
            db.put_many({f"data:{number}": os.urandom(200) for number in range(1_000)})
            db.put("data:large", os.urandom(LARGE_BYTES))


def backups(site):
    """Back up the sample data into the folder `backup`, and into `BULK` under `backup`."""
    for place in (f"{site.folder}/backup", f"{site.url(BULK)}/backup"):
        site.run_command(f"backup {place} --url {SOURCE_URL}")


def bucket(site):
    """Start an S3 server, and back up the sample data into it."""
    (site.folder / "s3").mkdir()
    server = S3Server(site.folder / "s3")
    is_ready = site.folder / "s3" / "is-ready"

    def serve():
        exit_on_signals()
        try:
            server.start()
            is_ready.touch()
            while True:
                signal.pause()
        finally:
            server.kill()

    use_endpoint(site.exits.enter_context(pytest.MonkeyPatch.context()), server.endpoint)
    site.network.mark_bucket(server.port)
    process = start(Machine.HEALTHY, site.setup_log, serve)
    site.exits.callback(process.join)
    site.exits.callback(process.terminate)
    wait_for(lambda: is_ready.exists() or not process.is_alive(), "the S3 server starts")
    site.run_command(f"backup s3://{BUCKET}/backup --url {SOURCE_URL}")


def shared_directory(site):
    """Open the directory `shared`, so that its owner process runs on the failing machine."""
    is_open = site.folder / "shared-is-open"

    def keep_open():
        with kvstore.open(site.folder / "shared", shared=True, timeout=WAIT_S) as db:
            db.put("opened", True)
            is_open.touch()
            while True:
                signal.pause()

    start(Machine.N3, site.setup_log, keep_open)
    wait_for(is_open.exists, "the shared directory is open")


def redis_gateways(site):
    """Start a Redis gateway for the rows, and another one for their feeds."""
    machines = (Machine.USER, Machine.HEALTHY)
    for machine in machines:
        words = f"redis --host {machine.host} --port {REDIS_PORT} --url {site.url(PLAIN)}"
        start_service(machine, redis_log(site, machine), words)
    wait_for(lambda: all(listens(each.host, REDIS_PORT) for each in machines), "gateways listen")


NEEDS = (sample_data, backups, bucket, shared_directory, redis_gateways)


def redis_log(site, machine):
    return site.logs / f"redis-gateway-{machine.name.lower()}.log"


def listens(host, port):
    with suppress(OSError), socket.create_connection((host, port)):
        return True
    return False
