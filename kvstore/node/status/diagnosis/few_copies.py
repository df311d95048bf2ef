"""Fewer than three copies of each key, although the operator has not chosen that."""

from typing import Final

from kvstore.cluster.limits import REPLICAS_DEFAULT
from kvstore.node.status.cluster_report import ClusterReport, Diagnosis, nodes_by_machine

_MAKE_THREE: Final = (
    "check that each disk has room for its share of three copies, and run "
    f"`kvstore rebalance --copies {REPLICAS_DEFAULT}`"
)


def one_copy(report: ClusterReport, level: str) -> list[Diagnosis]:
    """Return the finding if it has this ``level``: "problem" on several machines, else "advice".

    During an upgrade it is only advice, because the operator's choice cannot be recorded yet.
    """
    nodes = [node for node in report.nodes if not node.leaving]
    if report.replicas != 1 or report.copies_confirmed or len(nodes) < 2:
        return []
    machines = len(nodes_by_machine(nodes))
    if level != ("problem" if machines > 1 and not _is_upgrading(report) else "advice"):
        return []
    remedy = f"run `kvstore rebalance --copies {REPLICAS_DEFAULT}`"
    if machines == 2:
        remedy = "add a third machine"
    elif len(nodes) == 2:
        remedy = f"add a third node, then {remedy}"
    elif machines > 2:
        remedy = _MAKE_THREE
    return [
        Diagnosis(
            "one-copy",
            level,
            f"The {len(nodes)} nodes keep only one copy of each key",
            "Keys are unavailable while their node is down, and are lost if its disk fails",
            f"{remedy}. To keep one copy, run `kvstore rebalance --copies 1`",
        )
    ]


def two_copies(report: ClusterReport) -> list[Diagnosis]:
    """Return the problem of a cluster that has the machines for three copies, but keeps two."""
    if report.replicas != 2 or report.copies_confirmed or _is_upgrading(report):
        return []
    machines = len(nodes_by_machine([node for node in report.nodes if not node.leaving]))
    if machines < REPLICAS_DEFAULT:
        return []
    return [
        Diagnosis(
            "two-copies",
            "problem",
            f"The {machines} machines keep only two copies of each key",
            "A key needs both of its copies, so the loss of any one machine makes keys unavailable",
            f"{_MAKE_THREE}. To keep two copies, run `kvstore rebalance --copies 2`",
        )
    ]


def _is_upgrading(report: ClusterReport) -> bool:
    return len({node.figures.version for node in report.nodes if node.figures}) > 1
