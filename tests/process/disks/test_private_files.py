"""Users of a machine who do not run the node cannot read its data."""

from kvstore.cli.local.local_cluster import LocalCluster
from kvstore.client import Client


def test_only_the_owner_may_read_what_a_node_writes(cluster: LocalCluster, db: Client) -> None:
    db.put("large", bytes(3_000_000))
    data = cluster.nodes[0].directory
    written = [data, *data.rglob("*")]
    assert len(written) > 10
    assert [each for each in written if each.stat().st_mode & 0o077] == []
