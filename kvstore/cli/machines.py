"""Turn ``--machine HOST`` of `leave`, `rebalance` and `replace` into the nodes of that machine."""

import asyncio
from typing import TYPE_CHECKING, Final

from kvstore.cli.admin import ask_newest_report, find_machine, learn_newest_routes
from kvstore.common.units import counted
from kvstore.errors import BadRequest, SetupError, Unavailable
from kvstore.node.status.cluster_report import nodes_by_machine
from kvstore.node.status.diagnosis.wording import join_names

if TYPE_CHECKING:
    from collections.abc import Sequence

    from kvstore.server.settings import NodeSettings
    from kvstore.wire.protocol import RouteNode

ROUTES_TIMEOUT_S: Final = 10.0


def leaving_nodes(url: str, host: str, timeout: float, *, check: bool) -> list[str]:
    """Return the names of the nodes on the machine ``host``, which is to leave the cluster.

    With ``check``, raise `BadRequest` if the number of remaining machines would be less than the
    number of copies of each key.
    """
    report = asyncio.run(ask_newest_report(url, timeout))
    leavers = find_machine(report.nodes, host)
    staying = [n for n in report.nodes if n not in leavers and not n.leaving and not n.away]
    left = len(nodes_by_machine(staying))
    if check and left < report.replicas and not all(node.leaving for node in leavers):
        raise BadRequest(
            f"if machine {host} leaves, {counted(left, 'machine is', 'machines are')} left for "
            f"{counted(report.replicas, 'copy', 'copies')} of each key. "
            "Add a machine first, or use --force"
        )
    return [node.name for node in leavers]


def zones_of_nodes(
    nodes: Sequence[RouteNode], hosts: Sequence[str], zones: Sequence[str]
) -> list[str]:
    """Expand each ``--machine HOST --zone ZONE`` into ``NODE_ID=ZONE`` for each node on that host.

    ``hosts`` and ``zones`` are paired by position.
    """
    if len(hosts) != len(zones) or any("=" in zone for zone in zones):
        raise BadRequest("each --machine HOST needs one --zone ZONE, without a node's name")
    return [
        f"{node.id:012x}={zone}"
        for host, zone in zip(hosts, zones, strict=True)
        for node in find_machine(nodes, host)
    ]


def replacing_settings(host: str, settings: NodeSettings) -> dict[str, str]:
    """Return the extra settings with which this machine replaces the old machine ``host``.

    The old machine's nodes must be named NAME, NAME.1, NAME.2 and so on. The result contains
    ``{"replace": NAME}``, which makes the first process here replace NAME, the second NAME.1, and
    so on. It also sets "processes" if several are needed and ``settings`` gives no number.

    If this machine has already joined the cluster in an earlier run, "replace" is left out.

    Raises:
        BadRequest: The cluster has no machine ``host``.
        SetupError: The settings do not allow one process here for each node on ``host``.
        Unavailable: None of the addresses in ``settings.join`` answers.
    """
    from kvstore.server.supervisor.plan import has_joined, process_count, process_name, sole_founder
    from kvstore.storage.process_dirs import read_record  # these take long to import

    if not settings.join:
        raise SetupError("to take a machine's place, join its cluster (--join)")
    if has_joined(settings.data_dir):  # in an earlier run of this command
        record = read_record(settings.data_dir) if settings.processes is None else None
        more = {} if record is None else {"processes": str(record.count)}
        if name := sole_founder(settings.data_dir):
            more["replace"] = name  # the node then checks that its cluster is the one at --join
        return more
    try:
        url = f"kv://{','.join(settings.join)}"
        routes, _ = asyncio.run(learn_newest_routes(url, ROUTES_TIMEOUT_S))
    except Unavailable as error:
        if not error.of_credentials:
            raise
        raise Unavailable(
            f"{error}. --machine needs KVSTORE_CERTS and KVSTORE_TOKEN to list the nodes of "
            f"{host}. With --certs alone, name the first of them and their number: "
            "kvstore replace NODE --processes N",
            of_credentials=True,
        ) from error
    names = [node.name for node in find_machine(routes.nodes, host)]
    first = names[0]
    if names != [process_name(first, number) for number in range(len(names))]:
        raise SetupError(
            f"{join_names(names)} on {host} are not the processes of one `kvstore serve "
            "--processes`: name the node to replace instead of the machine"
        )
    needed = len(names)
    if settings.processes is None and needed > 1:
        return {"replace": first, "processes": str(needed)}
    if process_count(settings) < needed:
        raise SetupError(
            f"no process would replace {names[-1]}: start with --processes {needed}, or first "
            f"remove the extra nodes of {host} with `kvstore leave`"
        )
    return {"replace": first}
