"""Each rule of `deploy/prometheus` fires in a real Prometheus, for a real state of real nodes.

A busy machine causes alerts of its own, so each test waits only for those that it is about.
`test_alert_rules` checks in virtual time how long the rules wait, and that no other one fires.
"""

import asyncio
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest

import kvstore
from kvstore.security.certificates import create_certificate, read_certificate
from kvstore.security.expiry import DAY_S
from kvstore.security.tokens import create_token
from scripts.bootstrap.monitoring import RULES, write_configuration, write_token
from scripts.bootstrap.options import Node
from tests.bench.faults.load import Load
from tests.bench.faults.scenarios import wait_back
from tests.bench.faults.site import Site
from tests.support import network_namespaces
from tests.support.certificates import WAIT_MS, administration, set_authority_days
from tests.support.cluster_processes import kill
from tests.support.disks import corrupt_a_record
from tests.support.prometheus import UNKNOWN, prometheus
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.longest,
    pytest.mark.timeout(900),
    pytest.mark.skipif(
        not (network_namespaces.available() and shutil.which("prometheus")),
        reason="needs root, iproute2 and prometheus",
    ),
]

SLOTS = 16
PAGES = {"RingkvAllNodesDown", "RingkvNotServing", "RingkvKeysStopped", "RingkvRequestsFail"}
"""They say that clients cannot work."""


class Watched:
    """A cluster, and the alerts about it."""

    def __init__(self, site, alerts):
        self.site = site
        self.nodes = site.cluster.nodes
        self._alerts = alerts

    def wait_for(self, *names, of=None, without=(), meanwhile=lambda: None):
        """Wait until these alerts fire, for one node if it is given, and those others do not."""

        def holds():
            meanwhile()
            for node in self.nodes:
                node.fetch("/v1/cluster")  # or its metrics of the cluster are ten seconds old
            alerts = self._alerts()
            if alerts is UNKNOWN:
                return False
            firing = {
                name
                for name, instances in alerts.items()
                if of is None or not instances or f"{of.host}:{of.http_port}" in instances
            }
            return firing.issuperset(names) and firing.isdisjoint(without)

        wait_for(holds, f"the alerts {names}, but none of {without}")

    def start(self, *nodes):
        for node in nodes:
            self.site.cluster.start_node(node)
        self.site.cluster.wait_ready(WAIT_S)


@pytest.fixture(scope="module")
def cluster_and_prometheus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("alerts")
    with Site(folder, SLOTS) as site:
        site.resize_disk("50g")
        nodes = [Node(0, node.host, node.port, node.http_port) for node in site.cluster.nodes]
        write_configuration(folder / "prometheus", nodes, site.certs)
        token = site.kvstore("tokens", "create", "prometheus", "--metrics")
        write_token(folder / "prometheus/ringkv.token", token.strip())
        with prometheus(folder / "prometheus") as alerts:
            yield Watched(site, alerts)


@pytest.fixture
def watched(cluster_and_prometheus):
    wait_back(cluster_and_prometheus.site.cluster)
    cluster_and_prometheus.wait_for()
    return cluster_and_prometheus


def test_no_rule_is_left_out():
    """Two rules have their tests in `test_alert_rules` instead.

    "RingkvBackupPointOld" takes over five minutes to fire. "RingkvKeysBlocked" cannot fire, because
    these three nodes lose all quorums together; `tests/node/test_transactions.py` checks its state.
    """
    source = Path(__file__).read_text()
    alerts = re.findall(r"- alert: (\w+)", RULES.read_text())
    assert [alert for alert in alerts if f'"{alert}"' not in source] == []


def test_no_backup(watched, tmp_path):
    watched.wait_for("RingkvBackupOld")
    watched.site.kvstore("backup", str(tmp_path / "backup"))
    watched.wait_for(without={"RingkvBackupOld"})


def test_a_certificate_that_expires_soon(watched):
    alert, certs = "RingkvCertificateExpires", watched.site.certs
    watched.wait_for(without={alert})
    old = read_certificate(certs / "node/node.crt")
    create_certificate(certs, certs / "node", "node", old.name, old.hosts, days=10)
    watched.wait_for(alert, "RingkvProblem")
    create_certificate(certs, certs / "node", "node", old.name, old.hosts)
    watched.wait_for(without={alert})


def test_an_authority_that_expires_soon(watched):
    alert = "RingkvAuthorityExpires"
    watched.wait_for(without={alert})
    set_authority_days(watched.site.certs, 60)
    watched.wait_for(alert)
    set_authority_days(watched.site.certs, 3_000)
    watched.wait_for(without={alert})


def test_a_token_that_expires_soon(watched):
    alert, now_s = "RingkvTokenExpires", int(time.time())
    life = {"now_s": now_s - 80 * DAY_S, "expires": now_s + 10 * DAY_S}

    async def make_old_token():
        async with administration(watched.nodes[0], watched.site.certs) as record:
            await record.change(
                lambda known: create_token(known, "old", metrics=True, **life), WAIT_MS
            )

    watched.wait_for(without={alert})
    asyncio.run(make_old_token())
    watched.wait_for(alert)
    watched.site.kvstore("tokens", "revoke", "old")
    watched.wait_for(without={alert})


def test_a_disk_with_little_room(watched):
    alert, node = "RingkvDiskFilling", watched.nodes[2]
    watched.wait_for(without={alert}, of=node)
    watched.site.resize_disk("4g")
    watched.wait_for(alert, of=node)


@pytest.mark.skipif(shutil.which("strace") is None, reason="needs strace")
def test_a_slow_disk(watched):
    """The disk of this node is memory, so only strace makes it slow."""
    alert, node = "RingkvSlowDisk", watched.nodes[2]
    watched.wait_for(without={alert}, of=node)
    delay = ["-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:delay_exit=200000"]
    command = ["strace", "-f", "-o", "/dev/null", *delay, "-p", str(node.process.pid)]
    with (
        kvstore.connect(watched.site.cluster.url, timeout=WAIT_S) as db,
        subprocess.Popen(command) as strace,
    ):
        try:
            watched.wait_for(alert, of=node, meanwhile=lambda: db.put("slow", 1))
        finally:
            strace.terminate()


def test_a_damaged_record(watched):
    alert, node = "RingkvDamagedData", watched.nodes[0]
    watched.wait_for(without={alert})
    with kvstore.connect(watched.site.cluster.url, timeout=WAIT_S) as db:
        db.put_many({f"damaged:{number}": number for number in range(100)})
    node.stop()
    corrupt_a_record(node.directory / "db")
    watched.start(node)
    watched.wait_for(alert)


def test_a_node_that_gets_no_cpu_for_two_seconds(watched):
    node = watched.nodes[1]
    node.signal(signal.SIGSTOP)
    time.sleep(2)  # an idle node looks at its clock once a second
    node.signal(signal.SIGCONT)
    watched.wait_for("RingkvBusy", of=node)


def test_a_wrong_clock(watched):
    alert = "RingkvClockWrong"
    watched.wait_for(without={alert})
    watched.site.set_clock(-300_000)
    watched.wait_for(alert)
    watched.site.set_clock(0)


def test_another_cluster_at_the_address_of_a_node(watched, tmp_path):
    alert, node = "RingkvOtherCluster", watched.nodes[2]
    watched.wait_for(without={alert})
    node.stop()
    node.start(["--new-cluster"], [*watched.site.cluster.extra, "--data-dir", str(tmp_path)])
    watched.wait_for(alert)
    node.stop()
    watched.start(node)
    watched.wait_for(without={alert})


def test_cut_links_page_nobody_while_clients_work(watched):
    network, third = watched.site.network, watched.nodes[2]
    links = [(1, 3), (3, 1), (2, 3), (3, 2)]
    watched.wait_for(without={"RingkvLinkCut", "RingkvNodeNotServing", *PAGES})
    with Load(watched.site.cluster.url, SLOTS, rest_s=0.2):
        network.drop(*links[0])
        watched.wait_for("RingkvLinkCut", without=PAGES)
        for link in links:
            network.drop(*link)
        watched.wait_for("RingkvNodeNotServing", of=third, without=PAGES)
        for link in links:
            network.stop_dropping(*link)


def test_one_node_after_the_other_dies(watched):
    first, second, third = watched.nodes
    tickets = ("RingkvNodeDown", "RingkvCopiesMissing")
    watched.wait_for(without={*tickets, *PAGES})
    kill(third)
    watched.wait_for(*tickets, of=third, without=PAGES)

    async def call_in_vain():
        async with kvstore.connect_async(watched.site.cluster.url, timeout=2) as db:
            puts = (db.put(f"vain:{number}", number) for number in range(200))
            await asyncio.gather(*puts, return_exceptions=True)

    kill(second)
    watched.wait_for("RingkvNotServing", "RingkvKeysStopped")
    watched.wait_for("RingkvRequestsFail", meanwhile=lambda: asyncio.run(call_in_vain()))
    kill(first)
    watched.wait_for("RingkvAllNodesDown", without={"RingkvNodeDown"})
    watched.start(*watched.nodes)


def test_more_writes_than_a_node_takes(watched):
    """Without a quorum no write ends, so they pile up however fast the machine is."""
    first, *others = watched.nodes

    async def write():
        async with kvstore.connect_async(first.url, timeout=3 * WAIT_S) as db:
            await db.put("busy", b"")
            for node in others:
                kill(node)
            puts = [asyncio.create_task(db.put("busy", bytes(900_000))) for _ in range(100)]
            await asyncio.to_thread(watched.wait_for, "RingkvOverloaded")
            for put in puts:
                put.cancel()
            await asyncio.gather(*puts, return_exceptions=True)

    asyncio.run(write())
    watched.start(*others)
