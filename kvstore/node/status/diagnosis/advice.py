"""Advice: what an operator should do in time, although the cluster works."""

from collections import defaultdict
from typing import Final

from kvstore.common.units import human_time
from kvstore.node.status.cluster_report import ClusterReport, Diagnosis
from kvstore.node.status.diagnosis.few_copies import one_copy
from kvstore.node.status.diagnosis.other_clusters import reused_addresses
from kvstore.node.status.diagnosis.running_nodes import reported_advice
from kvstore.node.status.diagnosis.wording import join_names, share_of_keys
from kvstore.node.status.status_records import name_order

COPIES_MIN: Final = 3
"""The fewest copies, nodes and machines with which the loss of one stops no key."""

POINT_DELAY_MS_MAX: Final = 300_000
"""A point is too old after two intervals and this time, as in the alert RingkvBackupPointOld."""

_MORE_COPIES: Final = f"`kvstore rebalance --copies {COPIES_MIN}`"
_BY_MACHINE: Final = "`kvstore rebalance --by-machine`"


def find_advice(report: ClusterReport) -> list[Diagnosis]:
    """Return all advice that follows from the cluster report."""
    return [
        *_slow_nodes(report),
        *_old_point(report),
        *one_copy(report, "advice"),
        *_one_machine(report),
        *_missing_zones(report),
        *_authorities(report),
        *reused_addresses(report),
        *reported_advice(report),
    ]


def _slow_nodes(report: ClusterReport) -> list[Diagnosis]:
    """Say why a node leads few slots or none (rule 38 of `protocol.md`)."""
    opinions = [slow for node in report.nodes if node.figures for slow in node.figures.slow_nodes]
    longest = {slow.name: slow for slow in sorted(opinions, key=lambda slow: slow.left_ms)}
    return [
        Diagnosis(
            "slow-node",
            "advice",
            f"{name} has been much slower than the other nodes, because of its {slow.cause}",
            "They lead its slots where they can, until it has been fast for another "
            + human_time(slow.left_ms),
            f"check the {slow.cause} of {name}, or replace the node",
            [name],
        )
        for name, slow in sorted(longest.items())
    ]


def _old_point(report: ClusterReport) -> list[Diagnosis]:
    """Give advice if continuous backups have stopped storing points."""
    point = report.backup_point
    if point is None or point.age_ms <= 2 * point.every_ms + POINT_DELAY_MS_MAX:
        return []
    return [
        Diagnosis(
            "old-backup-point",
            "advice",
            f"The newest point of the continuous backup is {human_time(point.age_ms)} old",
            "Later writes cannot be restored",
            "check the log of `kvstore backup --every`. If you stopped it on purpose, run "
            "`kvstore backup --stopped`",
        )
    ]


def _one_machine(report: ClusterReport) -> list[Diagnosis]:
    """Give advice if losing one machine would make slots unavailable.

    This applies only to clusters in which some machines run several nodes.
    """
    slots = report.slots_needing_one_machine
    if not slots or not report.is_grouped or report.replicas == 1:
        return []
    if len(report.machines) < COPIES_MIN:
        remedy = "add a node on a third machine"
        if not report.spread_by_machine:
            remedy += f", then run {_BY_MACHINE}"
    elif not report.spread_by_machine:
        remedy = f"run {_BY_MACHINE}"
    elif report.replicas < COPIES_MIN:
        remedy = f"run {_MORE_COPIES}"
    elif slots == 1 and report.slot_count > 1:
        return []  # only the system slot, which moves to its voters soon after the founding
    elif report.moves.slots:
        remedy = "let the slots finish moving (`kvstore rebalance --wait`)"
    else:
        remedy = "check the zones and the number of copies (docs/operate/placement.md#machines)"
    return [
        Diagnosis(
            "one-machine",
            "advice",
            f"{share_of_keys(slots, report.slot_count)} can be stopped by the loss of one machine",
            "Too many of their copies are on that machine",
            remedy,
        )
    ]


def _missing_zones(report: ClusterReport) -> list[Diagnosis]:
    """Give advice if only some nodes have a zone, unless each node holds all slots anyway."""
    nodes = [node for node in report.nodes if not node.leaving]
    names = [node.name for node in nodes if not node.zone]
    if len(names) in (0, len(nodes)) or not 1 < report.replicas < len(nodes):
        return []
    options = " ".join(f"--zone {name}=ZONE" for name in names)
    return [
        Diagnosis(
            "missing-zones",
            "advice",
            f"All nodes have a zone except {join_names(names)}",
            "Copies go to different zones, so some nodes may hold far more than their share",
            f"assign the missing zones: kvstore rebalance {options}",
            names,
        )
    ]


def _authorities(report: ClusterReport) -> list[Diagnosis]:
    """Warn if the nodes disagree about which certificate authorities (CAs) they trust.

    This happens when new certificate files were copied to only some of the nodes. If a node does
    not trust the CA that signed another node's certificate, new connections between them fail. Open
    connections keep working, so the problem may go unnoticed until a restart.

    If all nodes still accept each other, the warning only says to finish copying the files.
    """
    trusting: defaultdict[frozenset[str], list[str]] = defaultdict(list)
    signed: defaultdict[frozenset[str], list[str]] = defaultdict(list)
    for node in report.nodes:
        if node.figures is not None and node.figures.trusted_authorities:
            trusting[frozenset(node.figures.trusted_authorities)].append(node.name)
            signed[frozenset(node.figures.signing_authorities)].append(node.name)
    remedy = "copy the new certificate files to all nodes (docs/operate/security.md)"
    refusals = [
        Diagnosis(
            "certificates",
            "advice",
            f"The ca.crt of {join_names(refusing)} lacks the CA that signed the certificate of "
            f"{join_names(refused)}",
            "Open connections still work, but a new one fails, for example after a restart",
            f"{remedy} before you restart any node",
            sorted({*refusing, *refused}, key=name_order),
        )
        for trusted, refusing in trusting.items()
        for signers, refused in signed.items()
        if trusted.isdisjoint(signers)
    ]
    if refusals or len(trusting) < 2:
        return refusals
    groups = "; ".join(map(join_names, trusting.values()))
    return [
        Diagnosis(
            "certificates",
            "advice",
            f"The nodes trust different certificate authorities, in these groups: {groups}",
            "All nodes still accept each other",
            f"{remedy} before the next step of the rotation",
            [name for names in trusting.values() for name in names],
        )
    ]
