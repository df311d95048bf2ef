"""Decides whether a node or a machine can be stopped safely."""

from collections.abc import Sequence
from typing import Final

from kvstore.node.routing.route_table import ABSENT
from kvstore.node.status.cluster_report import ClusterReport, Diagnosis, NodeRow
from kvstore.node.status.diagnosis.wording import (
    join_names,
    names_with_is_or_are,
    share_of_keys,
    unusable_keys,
)

FEWER_COPIES: Final = (
    "dead-nodes",
    "silent-nodes",
    "cut-links",
    "not-ready",
    "full-disk",
    "catching-up",
    "damaged-slots",
)
"""Kinds of problems because of which fewer nodes than usual can serve a slot."""


def must_stay(
    name: str,
    nodes: Sequence[NodeRow],
    stops_slots: int | None,
    report: ClusterReport,
    diagnosis: Sequence[Diagnosis],
) -> str:
    """Return why a node or a machine must not be stopped now, or "" if stopping it is safe.

    Args:
        name: The name of the node or machine, for the message.
        nodes: The nodes that would stop.
        stops_slots: How many slots would become unavailable without these nodes; None if unknown.
        report: The cluster report.
        diagnosis: The cluster's problems. Those that reduce the number of usable copies are quoted
            in the message.
    """
    causes = [problem.cause for problem in diagnosis if problem.kind in FEWER_COPIES]
    if stopping := [one.name for one in report.nodes if one.figures and one.figures.stopping]:
        causes.append(f"{names_with_is_or_are(stopping)} stopping")
    if report.slots.stopped:
        return ". ".join([*causes, unusable_keys(report)])
    if not stops_slots:
        unknown = [one.name for one in report.nodes if is_unknown(one)]
        if unknown and any(node.state not in ABSENT for node in nodes):
            return f"no report from {join_names(unknown)}, so it is unknown which copies are needed"
        return ""
    lost = "no key could be used"
    if stops_slots < report.slot_count:
        share = share_of_keys(stops_slots, report.slot_count)
        lost = f"{share[0].lower()}{share[1:]} could not be used"
    return ". ".join([f"without {name}, {lost}", *causes])


def is_unknown(node: NodeRow) -> bool:
    """Return whether a node sent no report, yet is not known to be down.

    Such a node might still be running and leading slots.
    """
    return node.figures is None and node.state not in ABSENT
