"""Whether a node with an empty disk may found a cluster alone (rule 16 of `protocol.md`).

Such a node cannot tell its first start from a start after its disk was wiped or not mounted. If it
founded again, clients would find an empty cluster at the old address, and write to it. So it needs
evidence that is lost with the disk: a file that `kvstore init` leaves in the data directory, and
that the node deletes once it has a cluster. A setting would outlast the disk.

A node that only its own machine can reach needs no such step. Several founders ask each other.
"""

import os
import shlex
from pathlib import Path

from kvstore.common.setting_values import is_loopback, split_address
from kvstore.errors import SetupError
from kvstore.node.recovery import stored_topology
from kvstore.server.settings import NEW_CLUSTER_VARIABLE, NodeSettings
from kvstore.storage.datadir import DataDir, has_store, mark_new_cluster
from kvstore.storage.opening import read_store


def allow_new_cluster(data_dir: Path) -> None:
    """Let the next node that starts in this directory found a cluster alone.

    Raises:
        SetupError: the directory belongs to a cluster, or cannot be used.
    """
    if has_store(data_dir):
        with read_store(data_dir) as engine:
            topology = stored_topology(engine)
        if topology is not None:
            raise SetupError(
                f"{data_dir} already belongs to cluster {topology.cluster_name!r}, so just start "
                "its node. Run `kvstore init` only once, and never as part of a service's start"
            )
    mark_new_cluster(data_dir)


def is_forced(settings: NodeSettings) -> bool:
    """Return whether the node is told to found a cluster without any check."""
    return settings.new_cluster or os.environ.get(NEW_CLUSTER_VARIABLE) == "1"


def check_founding(settings: NodeSettings, directory: DataDir) -> None:
    """Refuse to start a node without data that might found a cluster by accident.

    Raises:
        SetupError: the node would found a cluster alone, other machines can reach it, and the
            operator has not asked for a new cluster.
    """
    if settings.join or len(settings.founders) > 1:
        return
    hosts = settings.host, settings.http_host, split_address(settings.advertised_address)[0]
    if all(map(is_loopback, hosts)) or is_forced(settings) or directory.is_for_new_cluster:
        return
    raise SetupError(
        f"cannot determine which cluster this node belongs to: {settings.data_dir} has no data. "
        "If the disk is not mounted, mount it. If it is lost, bring the node back as a new one: "
        "kvstore replace NODE --join HOST:PORT. To add a new node, use --join HOST:PORT. To create "
        "a new, empty cluster, run this once: kvstore init --data-dir "
        + shlex.quote(str(settings.data_dir))
    )
