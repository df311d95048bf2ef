"""Problems of slots: damaged, lagging or missing copies, no quorum, and blocked keys."""

from collections.abc import Sequence
from typing import Final

from kvstore.common.units import counted, human_bytes
from kvstore.node.status.cluster_report import AwaitedCopy, ClusterReport, Diagnosis
from kvstore.node.status.diagnosis.wording import (
    join_names,
    share_of_keys,
    slots_named,
    unusable_keys,
)
from kvstore.node.status.status_records import BlockedKeys, name_order

COPIES_LISTED_MAX: Final = 3

BLOCKED_MS: Final = 10_000
"""A lock of this age is a problem even if its home has a quorum. A contended transaction of
hundreds of slots holds its first locks for some seconds."""

_START_OR_GIVE_UP: Final = "start these nodes; if they are lost for good, run `kvstore accept-loss`"


def damaged_slots(report: ClusterReport) -> list[Diagnosis]:
    """Report the slots whose copies are all damaged, which the nodes cannot repair."""
    if not report.damaged:
        return []
    slots = slots_named([one.slot for one in report.damaged])
    names = sorted({name for one in report.damaged for name in one.nodes}, key=name_order)
    remedy = "follow docs/operate/disaster-recovery.md#all-copies-of-a-slot-are-damaged"
    if report.replicas == 1:
        remedy = f"write the damaged keys again, or {remedy}"
    elif missing := [node.name for node in report.nodes if node.figures is None]:
        remedy = f"{join_names(missing)} may have a good copy. If not, {remedy}"
    return [
        Diagnosis(
            "damaged-slots",
            "problem" if report.replicas > 1 else "warning",
            f"All remaining copies of {slots} are damaged, on {join_names(names)}",
            "The nodes cannot repair that, and some keys cannot be used",
            remedy,
            names,
        )
    ]


def mostly_damaged_slots(report: ClusterReport) -> list[Diagnosis]:
    """Report the slots that have no primary and a majority of damaged copies.

    Such a slot cannot elect a primary if its intact copies lack writes that the damaged ones have
    (rule 18 of `protocol.md`).
    """
    if not report.mostly_damaged:
        return []
    slots = slots_named(sorted({one.slot for one in report.mostly_damaged}))
    names = sorted({name for one in report.mostly_damaged for name in one.nodes}, key=name_order)
    return [
        Diagnosis(
            "damaged-slots",
            "warning",
            f"No node serves {slots}, and the copies on {join_names(names)} are damaged",
            "If this persists, the good copies lack the newest writes, so no repair is possible",
            "follow docs/operate/disaster-recovery.md#the-good-copy-of-a-slot-is-behind",
            names,
        )
    ]


def slots_without_copy(report: ClusterReport) -> list[Diagnosis]:
    """Report the slots that have no copy left, because their nodes were replaced or removed."""
    slots = report.without_copy
    if not slots:
        return []
    return [
        Diagnosis(
            "no-quorum",
            "problem",
            f"No node has a copy of {slots_named(slots)}",
            f"{share_of_keys(len(slots), report.slot_count)} cannot be used",
            "`kvstore accept-loss` recreates these slots empty",
        )
    ]


def blocked_keys(report: ClusterReport) -> list[Diagnosis]:
    """Report keys in healthy slots that are locked by stalled transactions of another slot."""
    reported = [
        each for node in report.nodes if node.figures for each in node.figures.transactions.blocked
    ]
    stopped = [each for each in reported if 2 * len(each.unreachable) >= each.members]
    slow = [each for each in reported if each not in stopped and each.age_ms >= BLOCKED_MS]
    found = []
    if stopped:
        names = sorted({name for each in stopped for name in each.unreachable}, key=name_order)
        why = f"which cannot reach a quorum without {join_names(names)}"
        remedy = _START_OR_GIVE_UP
        found.append(_blocked(stopped, why, remedy, names))
    if slow:
        remedy = (
            "look for full disks, damaged copies and broken connections that affect these slots"
        )
        found.append(_blocked(slow, "which should have finished long ago", remedy, []))
    return found


def _blocked(blocked: Sequence[BlockedKeys], why: str, remedy: str, names: list[str]) -> Diagnosis:
    keys = sum(each.keys for each in blocked)
    slots = slots_named(sorted({slot for each in blocked for slot in each.slots}))
    homes = slots_named(sorted({each.home for each in blocked}))
    verb = "waits" if keys == 1 else "wait"
    return Diagnosis(
        "blocked-keys",
        "problem",
        f"{counted(keys, 'key')} in {slots} {verb} for a transaction of {homes}, {why}",
        "Calls for these keys fail, and so do scans that cover them",
        remedy,
        names,
        max(each.age_ms for each in blocked),
    )


def lagging_copies(report: ClusterReport) -> list[Diagnosis]:
    """Report nodes whose replicas lag behind their primaries.

    Such a replica cannot acknowledge new writes until it has caught up, so it cannot stand in for a
    node that fails.
    """
    return [
        Diagnosis(
            "catching-up",
            "warning",
            f"{node.name} is behind in {counted(node.slots_behind, 'slot')}",
            "These copies do not count until they have caught up",
            "wait before you stop another node; if the number does not fall, check the disk and "
            f"the network of {node.name}",
            [node.name],
        )
        for node in report.nodes
        if node.slots_behind
    ]


def stopped_slots(report: ClusterReport) -> list[Diagnosis]:
    """Report slots that have no quorum, and name the nodes that hold their replicas.

    This check runs only if no node is known to be down. So the missing replicas are on nodes that
    have left the cluster or are still restarting.
    """
    if not report.slots.without_quorum:
        return []
    names = sorted({name for group in report.stopped for one in group.sets for name in one})
    return [
        Diagnosis(
            "no-quorum",
            "problem",
            unusable_keys(report),
            f"They wait for a majority of {join_names(names)}",
            _START_OR_GIVE_UP,
            names,
        )
    ]


def stalled_slots(report: ClusterReport) -> list[Diagnosis]:
    """Report slots that have a quorum of running members, but have long been without a primary."""
    explained = {one.slot for one in (*report.damaged, *report.mostly_damaged)}
    copies = report.awaited_copies
    if not report.slots.stalled or (report.slots.stalled <= len(explained) and not copies):
        return []
    share = share_of_keys(report.slots.stalled, report.slot_count)
    verb = "has" if report.slots.stalled == 1 else "have"
    cause = f"{share} cannot be used: {counted(report.slots.stalled, 'slot')} {verb} no primary"
    effect = "Enough members are running, but one may be behind, or cut off from the others"
    remedy = (
        "start any missing node; if this persists, look for full disks and slow or broken links"
    )
    if copies:
        effect = "; ".join(map(_progress, copies[:COPIES_LISTED_MAX]))
        if len(copies) > COPIES_LISTED_MAX:
            more = len(copies) - COPIES_LISTED_MAX
            effect += (
                f"; {counted(more, 'more copy is', 'more copies are', commas=False)} under way"
            )
        effect = f"A full copy must finish first. So far, {effect}"
        remedy = "wait for the copy, or start a missing node that is up to date"
    names = sorted({copy.node for copy in copies}, key=name_order)
    return [Diagnosis("no-quorum", "problem", cause, effect, remedy, names)]


def _progress(copy: AwaitedCopy) -> str:
    received = f"{copy.node} has received {human_bytes(copy.received_bytes)} of slot {copy.slot}"
    left_bytes = copy.size_bytes - copy.received_bytes
    return (
        f"{received}, and about {human_bytes(left_bytes)} are left" if left_bytes > 0 else received
    )


def under_replicated_slots(report: ClusterReport) -> list[Diagnosis]:
    if not report.slots.short:
        return []
    share = share_of_keys(report.slots.short, report.slot_count)
    cause = f"{share} have fewer than {report.replicas} copies"
    effect = ""
    remedy = "`kvstore rebalance` shows what they are waiting for"
    if report.moves.slots and not report.moves.paused:
        effect = "The missing copies are being made"
        remedy = "`kvstore rebalance` shows the progress"
    elif len(report.nodes) < report.replicas:
        effect = "The cluster has too few nodes"
        remedy = f"add one with `kvstore join {report.nodes[0].address} --name NAME`"
    return [Diagnosis("few-copies", "warning", cause, effect, remedy)]
