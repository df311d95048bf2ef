"""A temporary cluster of three nodes that holds the keys of the phases."""

from contextlib import contextmanager
from typing import TYPE_CHECKING

import kvstore
from kvstore.cli.local.local_cluster import HOST
from tests.bench.speed.phases import Target, shuffled_keys, store_all
from tests.support.local_clusters import CLIENT_TIMEOUT_S, new_cluster, running

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from rich.console import Console
    from rich.status import Status


@contextmanager
def loaded_cluster(
    directory: Path, key_count: int, durability: str, console: Console
) -> Iterator[tuple[Target, list[int], Status]]:
    """Start a cluster of three nodes and store the keys; stop it at the end.

    Yields the target for the phases, the process ids of the nodes, and a status line.
    """
    cluster = new_cluster(directory, "--durability", durability)
    with (
        console.status("starting nodes") as status,
        running(cluster),
        kvstore.connect(cluster.url, timeout=CLIENT_TIMEOUT_S) as client,
    ):
        pids = [node.process.pid for node in cluster.nodes if node.process is not None]
        http_url = f"http://{HOST}:{cluster.nodes[0].http_port}"
        target = Target(client, cluster.url, http_url, directory, shuffled_keys(key_count))
        status.update("storing the keys")
        store_all(target)
        yield target, pids, status
