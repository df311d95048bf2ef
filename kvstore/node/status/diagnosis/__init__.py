"""What is wrong with a cluster, why, and what to do about it.

Every rule is a pure function from the report (`status.cluster_report`) to the problems that it
finds. A problem names one cause once: what follows from it is its effect, and not another problem.
So two dead nodes are one problem, although their slots have no quorum, other slots lack copies,
and the remaining nodes have lost connections.

Advice is what an operator should do in time although the cluster works as it should, such as
replacing a token that is still valid. Procedures wait for "no problems", and alerts count problems,
so advice is a list of its own. It changes no level, headline, exit status or metric of problems.

A command in a remedy is complete and stands in backticks. The dashboard offers to copy it.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from kvstore.common.units import counted
from kvstore.node.status.cluster_report import ClusterReport, Diagnosis, MachineRow
from kvstore.node.status.diagnosis.advice import find_advice
from kvstore.node.status.diagnosis.few_copies import one_copy, two_copies
from kvstore.node.status.diagnosis.other_clusters import displaced_nodes, stray_nodes
from kvstore.node.status.diagnosis.reachability import (
    absent_nodes,
    congested_links,
    cut_links,
    silent_nodes,
)
from kvstore.node.status.diagnosis.running_nodes import (
    full_disks,
    mixed_releases,
    reported_problems,
    skewed_clocks,
    slow_disks,
    unready_nodes,
)
from kvstore.node.status.diagnosis.slots import (
    blocked_keys,
    damaged_slots,
    lagging_copies,
    mostly_damaged_slots,
    slots_without_copy,
    stalled_slots,
    stopped_slots,
    under_replicated_slots,
)
from kvstore.node.status.diagnosis.stopping import must_stay

KINDS: Final = (
    "dead-nodes",
    "away-nodes",
    "silent-nodes",
    "cut-links",
    "not-ready",
    "no-quorum",
    "few-copies",
    "full-disk",
    "slow-disks",
    "clocks",
    "releases",
    "node",
    "catching-up",
    "damaged-slots",
    "blocked-keys",
    "other-cluster",
    "congested-links",
    "one-copy",
    "two-copies",
)
"""All kinds of problems. Each has a metric, also while there is none."""


def diagnosed(report: ClusterReport) -> ClusterReport:
    """Return a copy of the report with problems, advice and a one-line summary filled in."""
    diagnosis = find_problems(report)
    advice = find_advice(report)
    level = "good"
    headline = _healthy_headline(report)
    if diagnosis:
        level = diagnosis[0].level
        headline = diagnosis[0].cause
    else:  # a link may be full without harm, for example while slots move
        advice += congested_links(report, "advice")
    return msgspec.structs.replace(
        report,
        nodes=[
            msgspec.structs.replace(
                node, must_stay=must_stay(node.name, [node], node.stops_slots, report, diagnosis)
            )
            for node in report.nodes
        ],
        machines=[_with_must_stay(machine, report, diagnosis) for machine in report.machines],
        level=level,
        headline=headline,
        diagnosis=diagnosis,
        problems=[problem.text for problem in diagnosis],
        advice=advice,
    )


def _with_must_stay(
    machine: MachineRow, report: ClusterReport, diagnosis: Sequence[Diagnosis]
) -> MachineRow:
    """Return a machine's report entry with ``must_stay`` set: why it must not be stopped now.

    The entry is returned unchanged if the effect of stopping the machine is unknown.
    """
    if machine.stops_slots is None:
        return machine
    nodes = [node for node in report.nodes if node.name in machine.nodes]
    why = must_stay(machine.name, nodes, machine.stops_slots, report, diagnosis)
    return msgspec.structs.replace(machine, must_stay=why)


def find_problems(report: ClusterReport) -> list[Diagnosis]:
    """Return all problems that the cluster report shows, the worst first."""
    damaged = damaged_slots(report)
    found = [
        *damaged,
        *slots_without_copy(report),
        *displaced_nodes(report),
        *absent_nodes(report),
        *silent_nodes(report),
        *cut_links(report),
    ]
    if not found:  # otherwise the next three are only consequences of the problems above
        found += [*unready_nodes(report), *stopped_slots(report), *under_replicated_slots(report)]
    found = [*stalled_slots(report), *found]
    if not damaged:
        found += lagging_copies(report)
    found += [
        *stray_nodes(report),
        *blocked_keys(report),
        *full_disks(report),
        *slow_disks(report),
        *skewed_clocks(report),
    ]
    found += [*mixed_releases(report), *mostly_damaged_slots(report), *reported_problems(report)]
    if found:  # a congested link may be their cause
        found = [*congested_links(report, "warning"), *found]
    found += [*one_copy(report, "problem"), *two_copies(report)]
    return sorted(found, key=lambda problem: problem.level != "problem")


def _healthy_headline(report: ClusterReport) -> str:
    nodes = counted(len(report.nodes), "node", commas=False)
    keys = counted(report.keys, "key")
    if not report.keys_exact:
        keys = f"about {keys}"
    replicas = min(report.replicas, len(report.nodes))
    copies = "one copy" if replicas == 1 else f"{replicas} copies"
    return f"Healthy: {nodes}, {keys}, {copies} of each"
