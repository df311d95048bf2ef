"""Problems of running nodes: readiness, disks, clocks, releases, and what they report."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from statistics import median_high, median_low
from typing import Final

from kvstore.cluster.clock_vote import CONFLICT_MS, DISAGREEMENT_MS, TRUSTED_MS, votes
from kvstore.cluster.replication.slow_nodes import OUTLIER_SYNC_MS
from kvstore.cluster.topology.machines import machine_of
from kvstore.common.units import human_bytes, human_time
from kvstore.node.status.cluster_report import ClusterReport, Diagnosis
from kvstore.node.status.diagnosis.wording import join_names, names_with_is_or_are
from kvstore.node.status.status_records import ARRIVAL_MS, SPENT, NodeStatus

SLOW_SYNC_MS: Final = 20.0
"""Threshold for a slow disk. Each write waits for a sync on two nodes."""


def unready_nodes(report: ClusterReport) -> list[Diagnosis]:
    reasons: defaultdict[str, list[str]] = defaultdict(list)
    for node in report.nodes:
        arrives = node.since_ms < ARRIVAL_MS
        if node.figures is not None and not node.figures.ready and not arrives:
            reasons[node.figures.not_ready_reason or "starting"].append(node.name)
    return [
        Diagnosis(
            "not-ready",
            "problem",
            f"{names_with_is_or_are(names)} not ready: {reason}",
            remedy=f"if this persists, see {'its log' if len(names) == 1 else 'their logs'}",
            nodes=names,
        )
        for reason, names in reasons.items()
    ]


def full_disks(report: ClusterReport) -> Iterator[Diagnosis]:
    """Report each full disk, and how much of it is used by the store and by other files."""
    for node in report.nodes:
        disk = node.figures
        if disk is None or not disk.disk_state:
            continue
        others = max(0, disk.disk_total_bytes - disk.disk_free_bytes - disk.disk_bytes)
        mine = f"{human_bytes(disk.disk_bytes)} are ringkv's, in {disk.disk_path}"
        if others > disk.disk_bytes:
            remedy = f"delete other files ({human_bytes(others)}; {mine}), or enlarge the disk"
        else:
            remedy = (
                f"delete keys, add a node, or enlarge the disk ({mine}; {human_bytes(others)} are "
                "other files)"
            )
        effect = (
            "It refuses all writes except deletes; nodes with free space take its place where "
            "they can"
        )
        if disk.disk_state == SPENT:
            effect = "It does not catch up on writes that it missed, and slots that need it wait"
        free = human_bytes(disk.disk_free_bytes)
        total = human_bytes(disk.disk_total_bytes)
        yield Diagnosis(
            "full-disk",
            "warning",
            f"The disk of {node.name} is full: {free} of {total} are free",
            effect,
            remedy,
            [node.name],
        )


def _has_slow_disk(figures: NodeStatus) -> bool:
    # A healthy disk also has single syncs above `SLOW_SYNC_MS`, so the mean must confirm those.
    is_usual = figures.sync_ms_mean > SLOW_SYNC_MS
    return figures.sync_ms_recent > (SLOW_SYNC_MS if is_usual else OUTLIER_SYNC_MS)


def slow_disks(report: ClusterReport) -> list[Diagnosis]:
    syncs_ms = {
        n.name: n.figures.sync_ms_recent
        for n in report.nodes
        if n.figures is not None and _has_slow_disk(n.figures)
    }
    slow = [*syncs_ms]
    if not slow:
        return []
    whose = "The disk of" if len(slow) == 1 else "The disks of"
    remedy = "use a local SSD, and do not share it with other write-heavy programs"
    if all(n.figures and n.figures.lacks_cpu for n in report.nodes if n.name in syncs_ms):
        remedy = "add CPU time first, because a lack of it also makes syncs seem long"
    return [
        Diagnosis(
            "slow-disks",
            "warning",
            f"{whose} {join_names(slow)} {'needs' if len(slow) == 1 else 'need'} "
            f"{max(syncs_ms.values()):.0f} ms for a sync",
            "Writes take that long, unless faster nodes lead and form a quorum",
            remedy,
            slow,
        )
    ]


def skewed_clocks(report: ClusterReport) -> list[Diagnosis]:
    """Report nodes whose clocks differ too much from the median of all machines (rule 50)."""
    clocks = {n.name: n.clock_offset_ms for n in report.nodes if n.clock_offset_ms is not None}
    if not clocks:
        return []
    cast, _ = votes(clocks, {n.name: machine_of(n.address) for n in report.nodes})
    median = median_low(cast)
    wrong = {n: ms - median for n, ms in clocks.items() if abs(ms - median) > TRUSTED_MS}
    if not wrong:
        return []
    if 2 * sum(abs(ms - median) > TRUSTED_MS for ms in cast) < len(cast):
        each = [
            f"{n} is {human_time(ms)} {'ahead' if ms > 0 else 'behind'}" for n, ms in wrong.items()
        ]
        cause = f"The clock of {', and that of '.join(each)}"
    else:  # no majority of clocks agrees, so the correct time is unknown
        slow = min(clocks, key=clocks.__getitem__)
        fast = max(clocks, key=clocks.__getitem__)
        apart = human_time(clocks[fast] - clocks[slow])
        cause = f"The clocks of {join_names(sorted([slow, fast]))} are {apart} apart"
    apart_ms = median_high(cast) - median
    if apart_ms > CONFLICT_MS:
        effect = "No key expires, and writes with a time to live are refused"
    elif apart_ms > DISAGREEMENT_MS:
        effect = "No key expires, and new keys can expire that much too late"
    else:
        effect = "Keys expire by the median of the clocks, which another wrong clock can move"
    return [
        Diagnosis(
            "clocks",
            "problem",
            cause,
            effect,
            "correct the time, and run a time service (chrony, systemd-timesyncd) on all nodes",
            sorted(wrong),
        )
    ]


def mixed_releases(report: ClusterReport) -> list[Diagnosis]:
    releases: defaultdict[str, list[str]] = defaultdict(list)
    for node in report.nodes:
        if node.figures is not None:
            releases[node.figures.version].append(node.name)
    if len(releases) < 2:
        return []
    each = "; ".join(f"{release} on {join_names(names)}" for release, names in releases.items())
    return [
        Diagnosis(
            "releases",
            "warning",
            f"The nodes run different releases: {each}",
            "This is expected only during an upgrade",
            "finish the upgrade",
        )
    ]


def reported_problems(report: ClusterReport) -> list[Diagnosis]:
    """Collect the problems that nodes report themselves: disk, damaged copies, certificates."""
    return _merged(report, "warning", lambda figures: figures.problems)


def reported_advice(report: ClusterReport) -> list[Diagnosis]:
    """Collect the advice that nodes report: tokens and CA certificates that expire soon."""
    return _merged(report, "advice", lambda figures: figures.advice)


def _merged(
    report: ClusterReport, level: str, texts_of: Callable[[NodeStatus], list[str]]
) -> list[Diagnosis]:
    """Return one diagnosis per distinct message, naming all nodes that report that message.

    ``texts_of`` extracts the messages from a node's status.
    """
    reporters: defaultdict[str, list[str]] = defaultdict(list)
    for node in report.nodes:
        for text in texts_of(node.figures) if node.figures is not None else ():
            reporters[text].append(node.name)
    return [
        Diagnosis("node", level, f"{join_names(names)}: {text}", nodes=names)
        for text, names in reporters.items()
    ]
