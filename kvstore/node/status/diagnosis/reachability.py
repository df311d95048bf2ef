"""Problems of nodes that are down, do not respond, or have bad links to each other."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from kvstore.node.routing.route_table import ABSENT
from kvstore.node.status.cluster_report import (
    SILENT,
    ClusterReport,
    Diagnosis,
    NodeRow,
    StoppedSlots,
)
from kvstore.node.status.diagnosis.wording import (
    join_names,
    names_with_is_or_are,
    share_of_keys,
    unusable_keys,
)
from kvstore.node.status.status_records import name_order

SEE_CERTIFICATES: Final = "the lines about certificates say what is wrong with them"


def absent_nodes(report: ClusterReport) -> list[Diagnosis]:
    """Report dead and stopped nodes, and how many keys are unavailable without them."""
    down = [node for node in report.nodes if node.state in ABSENT]
    if (
        report.slots.without_quorum
    ):  # `accept-loss` has not finished, or more nodes have failed since
        given_up = []
    else:
        given_up = [node for node in down if node.given_up]
        down = [node for node in down if not node.given_up]
    away = [node for node in down if node.away]
    missing = [node for node in down if not node.away or _is_awaited(node, report.stopped)]
    found = []
    if missing:
        needed = returns_needed(report.stopped, {node.name for node in missing})
        names = [node.name for node in missing]
        one = len(missing) == 1
        if report.slots.disconnected:
            effect = (
                f"{unusable_keys(report)}, because connections between other nodes are missing too"
            )
        elif report.slots.without_quorum:
            back = "it is back" if one else "they are back"
            if needed < len(missing):
                back = "one of them is back" if needed == 1 else f"{needed} of them are back"
            effect = f"{unusable_keys(report)} until {back}"
        elif report.damaged:
            effect = "The other nodes serve the slots that have a good copy"
        elif report.slots.stalled:
            effect = "Some keys wait for a new primary"
        else:
            spare = any(node.stops_slots == 0 for node in report.nodes if node.slots_held)
            effect = "The other nodes serve all keys" + ("" if spare else ", but none may fail now")
        cause = _states(missing, report) + _or_cut_off(report)
        steps = [
            *_start_steps(missing, report),
            *_port_steps(missing, report),
            *_loss_steps(missing, report),
        ]
        remedy = " ".join(steps)
        if all(any(_refuses(other, node) for other in report.nodes) for node in missing):
            cause = f"{names_with_is_or_are(names)} refused because of certificates"
            remedy = SEE_CERTIFICATES
            steps = []
        found.append(
            Diagnosis(
                "dead-nodes",
                "problem" if report.slots.without_quorum else "warning",
                cause,
                effect,
                remedy,
                names,
                max(node.since_ms for node in missing),
                steps,
            )
        )
    away = [node for node in away if node not in missing]
    if away:
        one = len(away) == 1
        first = away[0].name
        steps = [
            *_start_steps(away, report),
            f"If {first} is gone for good, run `kvstore leave {first}`.",
        ]
        found.append(
            Diagnosis(
                "away-nodes",
                "warning",
                _states(away, report),
                f"Other nodes have taken over {'its' if one else 'their'} copies",
                " ".join(steps),
                [node.name for node in away],
                max(node.since_ms for node in away),
                steps,
            )
        )
    return [*found, _given_up(given_up, report)] if given_up else found


def _given_up(nodes: Sequence[NodeRow], report: ClusterReport) -> Diagnosis:
    """Warn that the nodes which an operator has declared permanently lost must stay switched off.

    If enough of them started again, they could form a quorum among themselves. They could then
    accept writes that the real cluster never sees (rule 19 of `protocol.md`).
    """
    names = [node.name for node in nodes]
    some = "Some keys" if report.slots.stopped else "All keys are served, but some"
    force = " --force" if len(report.nodes) <= report.replicas else ""
    steps = [
        f"Keep {join_names(names)} switched off.",
        f"Run {_replacement(nodes[0], report)}.",
        f"If there is no machine for {names[0]}, run `kvstore leave {names[0]}{force}` instead.",
    ]
    return Diagnosis(
        "dead-nodes",
        "warning",
        f"{names_with_is_or_are(names)} given up",
        f"{some} may have only one copy until each such node is replaced",
        " ".join(steps),
        names,
        max(node.since_ms for node in nodes),
        steps,
    )


def _start_steps(nodes: Sequence[NodeRow], report: ClusterReport) -> list[str]:
    """Return the first steps for dead nodes: start them, or check their network and certificates.

    Peers cannot tell a dead node from one that is cut off, or that refuses their certificates.
    """
    figures = [node.figures for node in report.nodes if node.figures is not None]
    has_tls = any(one.certificate_days is not None for one in figures)
    if len(nodes) == 1:
        suspects = "network and certificate" if has_tls else "network"
        return [f"Start {nodes[0].name}.", f"If it is already running, check its {suspects}."]
    suspects = "network and certificates" if has_tls else "network"
    return [
        "Start the nodes that are down.",
        f"If they are already running, check their {suspects}.",
    ]


def _port_steps(absent: Sequence[NodeRow], report: ClusterReport) -> list[str]:
    """Name the ports of absent nodes that await their first copies: a firewall may hide them."""
    have_copies = report.slots.short or report.slots.stopped
    if have_copies or not report.moves.slots:
        return []
    return [f"Check that all nodes can connect to {join_names([n.address for n in absent])}."]


def _loss_steps(missing: Sequence[NodeRow], report: ClusterReport) -> list[str]:
    """Say what to do if the missing nodes cannot come back with their data."""
    if report.slots.without_quorum > report.slots.disconnected:
        subject = "it is" if len(missing) == 1 else "they are"
        names = " ".join(node.name for node in missing)
        return [f"If {subject} lost for good, run `kvstore accept-loss {names}`."]
    if len(missing) == 1:
        return [f"If its disk is lost, run {_replacement(missing[0], report)}."]
    return []


def _replacement(lost: NodeRow, report: ClusterReport) -> str:
    """Say how to start a node with an empty disk in the place of a lost one."""
    living = (node.address for node in report.nodes if node.state not in ABSENT)
    command = f"kvstore replace {lost.name} --name {lost.name} --join {next(living, 'HOST:PORT')}"
    return (
        f"`{command}` with its --host, ports and any --certs, and an empty --data-dir "
        "(or `bootstrap_cluster.sh --replace`, if that script installed it)"
    )


def _refuses(node: NodeRow, other: NodeRow) -> bool:
    """Return whether ``node`` reports that it cannot connect to ``other`` due to TLS certificates.

    The certificate at fault can be that of either node.
    """
    return node.figures is not None and other.address in node.figures.refused_certificates


def _or_cut_off(report: ClusterReport) -> str:
    """Return a clause saying that the reporting node may itself be cut off, or else "".

    The clause applies if there are at least two other nodes, and none of them answers.
    """
    others = [node for node in report.nodes if node.name != report.node]
    if len(others) < 2 or any(node.figures is not None for node in others):
        return ""
    return f", or {report.node} is cut off from them"


def returns_needed(stopped: Sequence[StoppedSlots], missing: set[str]) -> int:
    """Return how many ``missing`` nodes must come back so that every slot has a quorum again.

    This is the worst case: the number is enough whichever of the nodes come back.

    In the examples, 7 slots are on n1, n2 and n3, so they need n2 or n3 back. If n4 is missing too,
    two nodes must come back, because the first one might be n4, which does not help.

    >>> from kvstore.node.status.cluster_report import StoppedSlots
    >>> returns_needed([StoppedSlots([["n1", "n2", "n3"]], 7)], {"n2", "n3"})
    1
    >>> returns_needed([StoppedSlots([["n1", "n2", "n3"]], 7)], {"n2", "n3", "n4"})
    2
    """
    needed = 0
    for group in stopped:
        for members in group.sets:
            lost = missing.intersection(members)
            lacking = len(members) // 2 + 1 - (len(members) - len(lost))
            if lacking > 0:
                needed = max(needed, len(missing) - len(lost) + lacking)
    return min(needed, len(missing))


def _is_awaited(node: NodeRow, stopped: Iterable[StoppedSlots]) -> bool:
    return any(node.name in members for group in stopped for members in group.sets)


def silent_nodes(report: ClusterReport) -> list[Diagnosis]:
    """Report nodes that do not answer, but that gossip has not declared dead.

    Such a node may stay alive for ever: gossip's probes are smaller than a report.
    """
    silent = [node.name for node in report.nodes if node.state in (SILENT, "suspect")]
    if not silent:
        return []
    verb = "does" if len(silent) == 1 else "do"
    addresses = [node.address for node in report.nodes if node.name in silent]
    return [
        Diagnosis(
            "silent-nodes",
            "warning",
            f"{join_names(silent)} {verb} not answer",
            "A node keeps its slots as long as it answers the others' probes, unless its fsyncs or "
            "most of its links are slow",
            f"check the link from {report.node} to {join_names(addresses)} for congestion, and "
            f"look at {'its machine' if len(silent) == 1 else 'their machines'}: is the process "
            "frozen, or the machine overloaded?",
            silent,
        )
    ]


def congested_links(report: ClusterReport, level: str) -> list[Diagnosis]:
    """Report, for each node that is not down, the links to it in which data waits."""
    found = []
    for node in report.nodes:
        senders = [
            one.name
            for one in report.nodes
            if one.figures is not None and node.name in one.figures.congested_peers
        ]
        if not senders or node.state in ABSENT:
            continue
        ends = f"from {join_names(senders)} to {node.name}"
        found.append(
            Diagnosis(
                "congested-links",
                level,
                f"The link {ends} is congested"
                if len(senders) == 1
                else f"The links {ends} are congested",
                "Data waits there for over a second, so requests may time out",
                f"check the bandwidth to {node.address} and the load of that machine, or send less",
                [node.name, *senders],
            )
        )
    # If one node's link is full in both directions, the others each have a single such sender.
    return sorted(found, key=lambda each: -len(each.nodes))


def cut_links(report: ClusterReport) -> list[Diagnosis]:
    """Report pairs of live nodes that have no connection to each other."""
    alive = {node.name: node for node in report.nodes if node.state == "alive"}
    cut: defaultdict[str, set[str]] = defaultdict(set)
    kept_out: defaultdict[str, list[str]] = defaultdict(list)  # who cannot connect to each node
    for node in report.nodes:
        for other in alive.keys() & set(node.unlinked) - {node.name}:
            if node.name in alive:
                cut[node.name].add(other)
                cut[other].add(node.name)
                kept_out[other].append(node.name)
    if not cut:
        return []
    pairs = [(alive[name], alive[other]) for name in cut for other in cut[name]]
    is_refused = all(_refuses(one, other) or _refuses(other, one) for one, other in pairs)
    names = sorted(cut, key=lambda name: (-len(cut[name]), name))
    targets = sorted(kept_out, key=name_order)
    where = f"in front of {join_names([alive[name].address for name in targets])}"
    if len(names) == 2:
        cause = f"{names[0]} and {names[1]} cannot reach each other"
        where = f"between {alive[names[0]].address} and {alive[names[1]].address}"
    elif not any(one.name in other.unlinked and other.name in one.unlinked for one, other in pairs):
        cause = "; ".join(f"{join_names(kept_out[n])} cannot connect to {n}" for n in targets)
    else:
        parts = []
        for name in names:
            if others := sorted(cut.pop(name)):
                parts.append(f"{name} cannot reach {join_names(others)}")
            for other in others:
                cut[other].discard(name)
        cause = ", and ".join(parts)
    remedy = (
        f"check the network and the firewalls {where}; do not stop any node until this is fixed"
    )
    if is_refused:
        cause = f"{cause} because of certificates"
        remedy = SEE_CERTIFICATES
    level = "problem" if report.slots.disconnected else "warning"
    return [Diagnosis("cut-links", level, cause, _effect_of_cut_links(report), remedy, names)]


def _effect_of_cut_links(report: ClusterReport) -> str:
    if report.slots.disconnected:
        return f"{share_of_keys(report.slots.disconnected, report.slot_count)} cannot be used"
    if report.slots.stalled:
        return "This may be why some slots have no primary"
    if report.moves.slots:
        return "Slots do not move to a node until their other nodes can connect to it"
    return "Requests take a longer route, and some writes wait"


def _states(nodes: Sequence[NodeRow], report: ClusterReport) -> str:
    """Return a sentence for a diagnosis, such as "n2 is dead", saying that ``nodes`` are down."""
    if len(nodes) == 1:
        return f"{nodes[0].name} is {nodes[0].state}"
    down = {node.name for node in nodes}
    names = join_names([node.name for node in nodes])
    machines = [machine for machine in report.machines if down.issuperset(machine.nodes)]
    if report.is_grouped and sum(len(machine.nodes) for machine in machines) == len(down):
        names = f"all nodes of {join_names([machine.name for machine in machines])}"
    return f"{len(nodes)} of {len(report.nodes)} nodes are down: {names}"
