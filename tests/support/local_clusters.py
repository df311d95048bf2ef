"""Temporary clusters for benchmarks, which are stopped whatever happens."""

import atexit
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Final, Protocol

import click

from kvstore.cli.local.local_cluster import HOST, LocalCluster
from tests.support.network_namespaces import host_network

NODES: Final = 3
READY_TIMEOUT_S: Final = 120.0
CLIENT_TIMEOUT_S: Final = 30.0
BLOCK_PORTS: Final = 400
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

_unused_ports = range(0)


class Stoppable(Protocol):
    """Something with processes: our cluster, or another store."""

    def stop(self) -> None:
        """Stop all processes."""


def new_cluster(directory: Path, *settings: str, nodes: int = NODES, more: int = 0) -> LocalCluster:
    """Prepare a cluster on free ports; up to ``more`` nodes may join it."""
    ports = nodes + more
    first = free_ports(2 * ports)
    return LocalCluster(directory, nodes, first, first + ports, [*settings])


@contextmanager
def running(cluster: LocalCluster) -> Iterator[LocalCluster]:
    """Start a cluster, wait until it serves, and stop it at the end of the block."""
    try:
        cluster.start()
        cluster.wait_ready(READY_TIMEOUT_S)
        yield cluster
    finally:
        stop(cluster)


def stop(cluster: Stoppable) -> None:
    """Stop a cluster, and ignore signals until that is done."""
    before = [signal.signal(number, signal.SIG_IGN) for number in STOP_SIGNALS]
    try:
        cluster.stop()
    finally:
        for number, handler in zip(STOP_SIGNALS, before, strict=True):
            signal.signal(number, handler)


def exit_on_signals() -> None:
    """Let signals end this program through its `finally` blocks, so that its nodes are stopped."""
    for number in STOP_SIGNALS:
        signal.signal(number, _exit)


def _exit(number: int, frame: FrameType | None) -> None:
    sys.exit(128 + number)


def free_ports(count: int) -> int:
    """Return the first of some neighbouring free ports, which no later call returns again.

    The ports stay free for these nodes while they are down: each process that calls this has a
    block of ports for itself.
    """
    global _unused_ports
    while True:
        if len(_unused_ports) < count:
            _unused_ports = _take_block()
        first, _unused_ports = _unused_ports[0], _unused_ports[count:]
        if all(map(_is_free, range(first, first + count))):
            return first


def _take_block() -> range:
    """Take a block of ports for this process by holding the first one.

    All blocks lie below the ports of outgoing connections.
    """
    for first in range(20_000, 32_000, BLOCK_PORTS):
        with host_network():  # other processes look for a free block there
            holder = socket.socket()
        try:
            holder.bind((HOST, first))
        except OSError:
            holder.close()
            continue
        atexit.register(holder.close)
        return range(first + 1, first + BLOCK_PORTS)
    raise click.ClickException("all blocks of ports are in use")


def _is_free(port: int) -> bool:
    try:
        socket.create_server((HOST, port)).close()
    except OSError:
        return False
    return True
