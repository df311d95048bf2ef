"""Which node is on which host: nK is the K-th of the list.

The cluster knows its members and their addresses, so it is asked first. DIR/hosts has what it said
last, for the time when all nodes are off. A "-" before a host means that its node has left: no
other machine gets its name, because the certificate would not fit.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvstore.system.paths import exists
from scripts.bootstrap.host_files import read_hosts
from scripts.bootstrap.options import Node, UsageError, node_at

_DEFAULT_HOSTS: Final = ("127.0.0.1:7401:8401", "127.0.0.1:7402:8402", "127.0.0.1:7403:8403")


@dataclass
class Hosts:
    """The list, and what is new in it."""

    lines: list[str]
    newcomers: set[int] = field(default_factory=set)
    """Numbers of the nodes that have to join."""
    gone: list[Node] = field(default_factory=list)
    """Nodes that have left the cluster since the last run."""
    refused: list[Node] = field(default_factory=list)
    """Nodes that left earlier. A list from that time still names them."""

    @property
    def nodes(self) -> list[Node]:
        """The nodes that have not left."""
        return [
            node_at(line, number)
            for number, line in enumerate(self.lines, 1)
            if not line.startswith("-")
        ]


def settle_hosts(
    saved: Sequence[str], given: Sequence[str], join: str, members: Mapping[int, str]
) -> Hosts:
    """Bring the last run's list, the command line and the members of the cluster together.

    Without members no node runs: then the hosts that are given are all that there are.
    """
    hosts = Hosts(list(saved))
    given = _without_repeats(given)
    wanted = {node_at(host).address for host in given}
    if members:
        _follow_cluster(hosts, members)
    elif not wanted <= _numbers(saved).keys():
        hosts.lines = list(given)
    elif wanted:
        hosts.lines = [
            line if line.startswith("-") or node_at(line).address in wanted else f"-{line}"
            for line in saved
        ]
    elif not saved:
        hosts.lines = list(_DEFAULT_HOSTS)
    for host in given:
        number = _numbers(hosts.lines).get(node_at(host).address)
        if number is None:
            hosts.lines.append(host)
            hosts.newcomers.add(len(hosts.lines))
        elif hosts.lines[number - 1].startswith("-") and host != join:
            hosts.refused.append(node_at(host, number))
    if join:
        number = _numbers(hosts.lines).get(node_at(join).address)
        if number is None:
            hosts.lines.append(join)
        else:
            hosts.lines[number - 1] = join
        hosts.newcomers.add(number or len(hosts.lines))
    return hosts


def _without_repeats(hosts: Sequence[str]) -> list[str]:
    """Keep the first of each address: lists for MPI name a machine once for each process."""
    first: dict[str | int, str] = {}
    for place, host in enumerate(hosts):
        first.setdefault(place if host == "-" else node_at(host).address, host)
    return list(first.values())


def _follow_cluster(hosts: Hosts, members: Mapping[int, str]) -> None:
    hosts.lines += ["-"] * (max(members) - len(hosts.lines))
    for number, line in enumerate(hosts.lines, 1):
        if number in members:
            hosts.lines[number - 1] = members[number]
        elif not line.startswith("-"):
            hosts.lines[number - 1] = f"-{line}"
            hosts.gone.append(node_at(line, number))


def _numbers(lines: Sequence[str]) -> dict[str, int]:
    """Return the number of each address: that of a node that has left only if no other is there."""
    numbered = [(line, number) for number, line in enumerate(lines, 1) if line != "-"]
    numbered.sort(key=lambda each: not each[0].startswith("-"))
    return {node_at(line.removeprefix("-")).address: number for line, number in numbered}


def saved_hosts(folder: Path) -> list[str]:
    """Return the list of the last run; empty before the first."""
    file = folder / "hosts"
    lines = file.read_text(encoding="utf-8-sig").splitlines() if exists(file) else []
    return [host for line in lines for host in line.partition("#")[0].split()]


def given_hosts(
    file: str, others: Sequence[str] = (), ssh_user: str = "", group: str = ""
) -> list[str]:
    """Return the hosts of the operator's file. It may be empty only if there are `others`."""
    hosts = read_hosts(file, _numbers(others), ssh_user, group)
    if not hosts and group:
        raise UsageError(f"the group [{group}] of '{file}' has no machine")
    if not hosts and not others:
        raise UsageError(f"the hosts file '{file}' names no machine: write one on each line")
    return hosts
