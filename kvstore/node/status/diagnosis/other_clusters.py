"""Addresses that two clusters use for one of their nodes (`membership.other_clusters`)."""

from collections.abc import Iterator

from kvstore.node.status.cluster_report import ClusterReport, Diagnosis, NodeRow
from kvstore.node.status.diagnosis.wording import join_names


def stray_nodes(report: ClusterReport) -> Iterator[Diagnosis]:
    """Report the nodes that may have founded this cluster because they had lost their disk."""
    for node in report.nodes:
        if node.figures is not None and node.figures.may_be_stray:
            yield Diagnosis(
                "other-cluster",
                "problem",
                _expected_at(node, node.figures.expected_by),
                "Its clients may be reading and writing here instead",
                f"if {node.name} was that member and started without its disk, stop it, and save "
                "its keys with `kvstore dump FILE --data-dir DIR`. Then mount the disk, or replace "
                "the member (docs/operate/membership.md#replace-a-dead-node). Otherwise, remove "
                "the member from the other cluster, or stop that cluster",
                [node.name],
            )


def reused_addresses(report: ClusterReport) -> Iterator[Diagnosis]:
    """Give advice about the other nodes whose address another cluster still lists."""
    for node in report.nodes:
        if node.figures is not None and node.figures.expected_by and not node.figures.may_be_stray:
            yield Diagnosis(
                "other-cluster",
                "advice",
                _expected_at(node, node.figures.expected_by),
                "Its clients may connect here",
                "remove the member from the other cluster, or stop that cluster",
                [node.name],
            )


def _expected_at(node: NodeRow, callers: list[str]) -> str:
    return (
        f"Another cluster, with {join_names(callers)}, expects one of its members at "
        f"{node.address}, the address of {node.name}"
    )


def displaced_nodes(report: ClusterReport) -> Iterator[Diagnosis]:
    """Report the members that are down, and at whose address another cluster answers."""
    names = {name for one in report.nodes if one.figures for name in one.figures.displaced_peers}
    for node in report.nodes:
        if node.name in names and node.figures is None:
            yield Diagnosis(
                "other-cluster",
                "warning",
                f"Another cluster answers at {node.address}, the address of {node.name}",
                "Clients that connect there may be reading and writing in that cluster instead",
                f"stop the node there. If it is {node.name} without its disk, mount the disk, or "
                f"move the new directory away and replace {node.name}",
                [node.name],
            )
