"""A made-up report of a node."""

from kvstore.node.status.cluster_report import ClusterReport, NodeRow

REPORT = ClusterReport(
    cluster="c",
    cluster_id="c1",
    epoch=1,
    slot_count=64,
    node="n1",
    level="warning",
    headline="",
    problems=["n2 is dead"],
    nodes=[NodeRow(1, "n1", "", "", "", "alive", 0, 64, 64)],
)
