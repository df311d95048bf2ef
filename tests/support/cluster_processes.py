"""Starts real node processes for tests."""

import io
import os
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import pytest

from kvstore.cli.local.local_cluster import LocalCluster, LocalNode
from kvstore.cli.main import main
from tests.support.local_clusters import new_cluster, running
from tests.support.waiting import WAIT_S

SPARE = 3
"""Additional ports for nodes that join."""

SMALL = ["--slot-count", "256"]
"""A cluster with fewer slots starts faster."""


def make_cluster(directory: Path, nodes: int = 3, extra: list[str] | None = None) -> LocalCluster:
    """Prepare a cluster without starting it."""
    return new_cluster(directory, *(SMALL if extra is None else extra), nodes=nodes, more=SPARE)


@contextmanager
def running_cluster(
    directory: Path, nodes: int = 3, extra: list[str] | None = None
) -> Iterator[LocalCluster]:
    """Run a new cluster."""
    with running(make_cluster(directory, nodes, extra)) as cluster:
        yield cluster


def kill(node: LocalNode) -> None:
    """Kill a node and wait until its process has ended."""
    node.signal(signal.SIGKILL)
    assert node.process is not None
    node.process.wait()


def kill_and_start_all(cluster: LocalCluster) -> None:
    """Kill all nodes at once, start them again, and wait until they serve."""
    for node in cluster.nodes:
        node.signal(signal.SIGKILL)
    for node in cluster.nodes:
        kill(node)
        cluster.start_node(node)
    cluster.wait_ready(WAIT_S)


def states_seen_by(cluster: LocalCluster, viewer: int) -> dict[str, str]:
    """Return the state of each node as node number `viewer` (from 0) sees it."""
    document = cluster.nodes[viewer].fetch("/v1/cluster")
    return {} if document is None else {node["name"]: node["state"] for node in document["nodes"]}


def sees_all_alive(cluster: LocalCluster, viewer: int) -> bool:
    """Whether node number `viewer` (from 0) sees all nodes alive."""
    return list(states_seen_by(cluster, viewer).values()) == ["alive"] * len(cluster.nodes)


def with_long_timeout(url: str) -> str:
    """Return the URL for a program whose calls must not time out on a busy machine."""
    return f"{url}/?timeout={WAIT_S:g}"


def plain_environment() -> dict[str, str]:
    """Return the environment without ringkv's variables, except that of `long_timeouts`."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("KVSTORE_") or name == "KVSTORE_TIMEOUT"
    }


def command(*arguments: str, url: str = "", stdin: bytes = b"") -> subprocess.CompletedProcess[str]:
    """Run a `kvstore` command as a user does."""
    environment = plain_environment()
    if url:
        environment["KVSTORE_URL"] = url
    done = subprocess.run(
        [sys.executable, "-m", "kvstore", *arguments],
        input=stdin,
        capture_output=True,
        check=False,
        env=environment,
    )
    return subprocess.CompletedProcess(
        done.args, done.returncode, done.stdout.decode(), done.stderr.decode()
    )


def command_here(
    *arguments: str, url: str = "", stdin: bytes = b"", text: bool = True
) -> subprocess.CompletedProcess[Any]:
    """Like `command`, but in this process, which is faster."""
    out, err = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(out), redirect_stderr(err):
        for name in os.environ.keys() - plain_environment().keys():
            patch.delenv(name)
        if url:
            patch.setenv("KVSTORE_URL", url)
        patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin), "utf-8"))
        patch.setattr(sys, "argv", ["kvstore", *arguments])
        with pytest.raises(SystemExit) as ended:
            main()
    status = ended.value.code
    assert isinstance(status, int)
    written = [stream.buffer.getvalue() for stream in (out, err)]
    if text:
        return subprocess.CompletedProcess(arguments, status, *map(bytes.decode, written))
    return subprocess.CompletedProcess(arguments, status, *written)


def held(node: LocalNode) -> int:
    """Return of how many slots a node has a copy."""
    document = node.fetch("/v1/cluster/node")
    return 0 if document is None else int(document["slots_held"])


def can_stop(cluster: LocalCluster, name: str) -> bool:
    """Whether no slot loses its quorum without this node."""
    return command_here("can-stop", name, url=cluster.url).returncode == 0


def leads(viewer: LocalNode) -> dict[str, int]:
    """Return how many slots each node leads that `viewer` does not see dead."""
    document = viewer.fetch("/v1/cluster")
    if document is None:
        return {}
    return {n["name"]: n["slots_led"] for n in document["nodes"] if n["state"] != "dead"}


TIMEOUT_S = 25


def put(node: LocalNode, key: str, value: bytes) -> int:
    """Put a value through a node's HTTP port, and return the status."""
    url = f"http://{node.host}:{node.http_port}/v1/kv/{key}?timeout={TIMEOUT_S}"
    request = urllib.request.Request(url, data=value, method="PUT")
    with urllib.request.urlopen(request, timeout=2 * TIMEOUT_S) as answer:
        return int(answer.status)
