"""A replica refuses an engine that other machines could reach. Each test has its own network."""

import socket
import sys
from contextlib import ExitStack

import psutil
import pytest

from kvstore.models import Registry
from kvstore.models.sync.trials import Trials
from kvstore.serving.replica import engine_process
from tests.support import network_namespaces
from tests.support.cluster_processes import command_here, running_cluster
from tests.support.model_services import ENGINE, files_of, publish, services
from tests.support.network_namespaces import SUBNET, Namespaces
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not network_namespaces.available(), reason="needs root and iproute2"),
]

LAUNCHER = "import subprocess, sys; subprocess.run(sys.argv[1:], start_new_session=True)"
"""Runs the engine as a child process, outside of the process group."""


@pytest.fixture(autouse=True)
def network():
    with Namespaces(0):
        yield


@pytest.fixture
def url(network, tmp_path):
    with running_cluster(tmp_path / "nodes", nodes=1) as cluster:
        yield f"{cluster.url}/?timeout={WAIT_S}&connect_timeout={WAIT_S}"


def wildcard_listeners():
    listeners = [each for each in psutil.net_connections("tcp") if each.status == "LISTEN"]
    return [each for each in listeners if each.laddr.ip == "0.0.0.0"]


def is_served_or_ended(replica):
    return replica.has_logged("revision served") or replica.process.poll() is not None


@pytest.mark.parametrize("launcher", [(), (sys.executable, "-c", LAUNCHER)], ids=["own", "child"])
def test_a_new_replica_stops_the_engine_and_exits(url, db, tmp_path, launcher):
    publish(Registry(db), "chat", host="0.0.0.0")
    with services(url, tmp_path) as run:
        replica = run.start_replica("chat", "--insecure", engine=(*launcher, *ENGINE))
        wait_for(lambda: is_served_or_ended(replica), "the replica has decided")
        assert replica.process.poll() == 7  # which the systemd unit does not restart
    error = replica.log.read_text().splitlines()[-1]
    assert error.startswith("kvstore: the engine listens on 0.0.0.0:")
    assert "add `--host 127.0.0.1`" in error
    assert "--insecure-engine" in error
    wait_for(lambda: not wildcard_listeners(), "the engine has ended")
    assert not Trials(db, "chat").read(1).refusal  # the revision is not at fault


def test_an_option_allows_it(url, db, tmp_path):
    publish(Registry(db), "chat", host="0.0.0.0")
    with services(url, tmp_path) as run:
        run.replica("chat", "--insecure-engine")
        (engine,) = wildcard_listeners()
        external = run.external("other", f"http://127.0.0.1:{engine.laddr.port}")
        wait_for(lambda: external.has_logged("revision served"), "an external engine is served")


@pytest.mark.parametrize("room", ["1", "2"])
def test_a_rollout_fails_and_the_previous_revision_is_served(url, db, tmp_path, room):
    publish(Registry(db), "chat")
    Registry(db).publish("chat", files_of({"host": "0.0.0.0"}))
    with services(url, tmp_path) as run:
        replica = run.replica("chat", "--room", room)
        done = command_here("models", "promote", "chat", "2", "--wait", url=url)
        assert done.returncode
        assert "add `--host 127.0.0.1`" in done.stderr
        assert not wildcard_listeners()
        command_here("models", "promote", "chat", "1", "--wait", url=url).check_returncode()
        assert replica.process.poll() is None


def test_a_restarted_replica_returns_to_the_revision_that_it_served_last(url, db, tmp_path):
    publish(Registry(db), "chat")
    with services(url, tmp_path) as run:
        run.replica("chat").end()
        publish(Registry(db), "chat", host="0.0.0.0")
        replica = run.start_replica("chat")
        wait_for(lambda: is_served_or_ended(replica), "the replica has decided")
        assert replica.has_logged('"revision": 1, "event": "revision served"')
        assert replica.has_logged("add `--host 127.0.0.1`")


@pytest.mark.parametrize(
    ("hosts", "exposed"),
    [
        (["127.0.0.1", "127.0.0.2", "::1"], None),
        (["::ffff:127.0.0.1"], None),
        (["0.0.0.0"], "0.0.0.0:8000"),
        (["::"], "[::]:8000"),
        (["127.0.0.1", "::"], "[::]:8000"),
        (["127.0.0.1", f"{SUBNET}.1"], f"{SUBNET}.1:8000"),
    ],
)
@pytest.mark.parametrize("system", ["Linux", "macOS"])
def test_every_listener_on_the_port_counts(hosts, exposed, system, monkeypatch):
    def needs_root(_kind):
        raise psutil.AccessDenied

    if system == "macOS":
        monkeypatch.setattr(psutil, "net_connections", needs_root)
    with ExitStack() as stack:
        stack.enter_context(socket.create_server(("0.0.0.0", 8001)))  # as of PyTorch's workers
        for host in hosts:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            is_mapped = host.startswith("::ffff:")
            server = socket.create_server((host, 8000), family=family, dualstack_ipv6=is_mapped)
            stack.enter_context(server)
        expected = f"the engine listens on {exposed}" if exposed else ""
        assert engine_process.exposure(8000) == expected


def test_a_port_without_a_visible_listener_is_not_trusted():
    assert "cannot see" in engine_process.exposure(8000)  # as if a firewall rule forwarded it
