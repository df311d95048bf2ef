"""Bring the ordered index into use before a measurement, so that it cannot start during one.

These functions do what a user does: they read short sorted pages until the nodes start the index.
They also run with earlier releases, so they import nothing of the index.
"""

import re
import time
from collections.abc import Callable, Collection
from operator import attrgetter
from typing import Final

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from kvstore.client import Client
from tests.bench.common.loops import PhaseFailed
from tests.support.local_clusters import CLIENT_TIMEOUT_S
from tests.support.secure_cluster import run

NO_INDEX: Final = "--no-ordered-index"
EMPTY_PREFIX: Final = "no-keys:"
"""Pages of this prefix start the index without bringing any record into a cache."""
PAGES_PER_CHECK: Final = 100
POLL_S: Final = 0.1
TIMEOUT_S: Final = 600.0


def states_of(cluster: LocalCluster) -> set[str]:
    """Return the states of the nodes' indexes; none for a release without the index."""
    statuses = [node.fetch("/v1/cluster/node", CLIENT_TIMEOUT_S) for node in cluster.nodes]
    return {status["ordered_index"] for status in statuses if "ordered_index" in status}


def make_index_ready(cluster: LocalCluster) -> None:
    """Read pages until every node has a ready index, if its release has one."""
    with kvstore.connect(cluster.url, timeout=CLIENT_TIMEOUT_S) as client:
        read_pages_until(client, lambda: states_of(cluster), {"ready"})


def make_embedded_index_ready(db: Client) -> None:
    """Read pages until a store that runs in this process has a ready index."""
    indexer = attrgetter("_driver.transport.store.node.indexer")(db)
    read_pages_until(db, lambda: {indexer.status().state}, {"ready"})


def make_shared_index_ready(db: Client, url: str) -> None:
    """Read pages until a shared store has a ready index."""

    def read_states() -> set[str]:
        [state] = re.findall(r"ordered index: (\w+)", run("status", "--url", url))
        return {state}

    read_pages_until(db, read_states, {"ready"})


def read_pages_until(
    client: Client, read_states: Callable[[], set[str]], wanted: Collection[str]
) -> None:
    """Read pages while an index is unused, and wait until each has one of the wanted states.

    Raises:
        PhaseFailed: An index is disabled, or the time is over.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while others := read_states().difference(wanted):
        if "disabled" in others or time.monotonic() > deadline:
            raise PhaseFailed(f"the ordered index is still {' or '.join(sorted(others))}")
        if "unused" in others:
            for _ in range(PAGES_PER_CHECK):
                client.scan_page(EMPTY_PREFIX, ordered=True, limit=1)
        else:
            time.sleep(POLL_S)
