"""The groups and variables of an Ansible inventory, and which of its machines are to be nodes.

An inventory often describes a whole site, of which ringkv gets one group. ``--group`` names that
group. Without the option all machines become nodes, but only if the inventory does not divide them
into separate groups. A plain list of hosts is an inventory without groups.
"""

import re
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import combinations
from typing import Final, NamedTuple

from scripts.bootstrap.options import UsageError

_IMPLICIT_GROUPS: Final = ("all", "ungrouped")
_OWN_GROUPS: Final = ("ringkv", "kvstore")
"""A group with such a name leaves no doubt about which machines are meant."""
_OWN_NAME: Final = re.compile(r"\{\{ *inventory_hostname *\}\}")


class LineError(UsageError):
    """A line of the file cannot be used."""

    def __init__(self, number: int, reason: object) -> None:
        super().__init__(f"line {number}: {reason}")


class Entry(NamedTuple):
    """One mention of a machine."""

    line: int
    word: str
    """The machine as it is written, with its user and ports."""
    name: str
    """The name by which other lines refer to the machine."""
    group: str
    """Empty above the first section."""


class Setting(NamedTuple):
    """A variable of a machine or of a group."""

    line: int
    name: str
    value: str

    def __str__(self) -> str:
        return f"{self.name}={self.value}"

    def for_machine(self, name: str) -> Setting:
        """Return the setting with a machine's name in place of ``{{ inventory_hostname }}``."""
        return self._replace(value=name.join(_OWN_NAME.split(self.value)))


@dataclass
class Inventory:
    """What a file says about machines and groups, before any of it is checked."""

    entries: list[Entry] = field(default_factory=list)
    sections: dict[str, int] = field(default_factory=dict)
    """The line in which each group is declared."""
    children: dict[str, dict[str, int]] = field(default_factory=lambda: defaultdict(dict))
    """The child groups of each group, with their lines."""
    host_settings: dict[str, list[Setting]] = field(default_factory=lambda: defaultdict(list))
    group_settings: dict[str, list[Setting]] = field(default_factory=lambda: defaultdict(list))

    def members(self, group: str) -> set[str]:
        """Return the names of the machines in a group and in the groups below it."""
        if group == "all":
            return {entry.name for entry in self.entries}
        if group == "ungrouped":
            grouped = {e.name for e in self.entries if e.group not in ("", *_IMPLICIT_GROUPS)}
            return self.members("all") - grouped
        groups = self._with_descendants(group)
        return {entry.name for entry in self.entries if entry.group in groups}

    def settings(self) -> dict[str, dict[str, Setting]]:
        """Return the variables that apply to each machine, with Ansible's precedence.

        A machine's own variable overrides that of a group, and a child group overrides its parent.
        ``ansible_ssh_user`` and similar old names are found under their new names.
        """
        found: dict[str, list[Setting]] = defaultdict(list)
        for group in sorted(self.group_settings, key=lambda group: (self._depth(group), group)):
            for name in self.members(group):
                found[name] += self.group_settings[group]
        return {
            name: {
                setting.name.replace("ansible_ssh_", "ansible_"): setting.for_machine(name)
                for setting in (*found[name], *self.host_settings[name])
            }
            for name in self.members("all")
        }

    def entries_of(self, group: str) -> list[Entry]:
        """Return the mentions of a group's machines, in the order of the file.

        Raises:
            UsageError: The group, or one below it, does not exist.
        """
        if group not in (*self.sections, *_IMPLICIT_GROUPS):
            raise UsageError(f"--group: there is no group [{group}]; {self._choices()}")
        for parent in self._with_descendants(group):
            for child, line in self.children[parent].items():
                if child not in (*self.sections, *_IMPLICIT_GROUPS):
                    raise LineError(line, f"there is no group [{child}]")
        names = self.members(group)
        return [entry for entry in self.entries if entry.name in names]

    def check_all_are_meant(
        self, hosts: dict[str, str], warn: Callable[[str], None], *, are_nodes: bool
    ) -> None:
        """Refuse to make nodes of all machines if the groups suggest that only some are meant.

        Args:
            hosts: The host for each name. Several names may stand for one host.
            warn: Called if some group has only a part of the machines.
            are_nodes: Whether all machines are nodes already, so that the run adds none.
        """
        advice = f"add --group NAME to choose the machines that become nodes; {self._choices()}"
        listed: dict[str, set[str]] = defaultdict(set)
        first = self.entries[0].group if self.entries else ""
        for entry in self.entries:
            if entry.group != first and hosts[entry.name] not in listed[first]:
                raise LineError(
                    entry.line, f"[{entry.group}] is a second group of machines: {advice}"
                )
            listed[entry.group].add(hosts[entry.name])
        everything = listed[first]
        groups = {
            group: {hosts[name] for name in self.members(group)}
            for group in self.sections
            if group not in _IMPLICIT_GROUPS
        }
        parts = [group for group in groups if set() < groups[group] < everything]
        if not parts or any(groups.get(own) == everything for own in _OWN_GROUPS):
            return
        doubtful = [group for group in parts if group in _OWN_GROUPS]
        if not any(listed[group] == everything for group in groups):
            doubtful += [b for a, b in combinations(parts, 2) if groups[a].isdisjoint(groups[b])]
        group = (doubtful or parts)[0]
        fact = f"[{group}] has only {len(groups[group])} of the {len(everything)} machines"
        if doubtful and not are_nodes:
            raise LineError(self.sections[group], f"{fact}: {advice}")
        warn(f"line {self.sections[group]}: {fact}, but all are used. To choose, {advice}")

    def _choices(self) -> str:
        return f"the groups are {', '.join(dict.fromkeys([*self.sections, 'all']))}"

    def _with_descendants(self, group: str) -> list[str]:
        groups = [group]
        for parent in groups:
            groups.extend([child for child in self.children[parent] if child not in groups])
        return groups

    def _depth(self, group: str, below: tuple[str, ...] = ()) -> int:
        """Return the length of the longest path from ``all``. `below` ends a cycle of groups."""
        if group == "all" or group in below:
            return 0
        parents = [parent for parent, children in self.children.items() if group in children]
        return 1 + max((self._depth(parent, (*below, group)) for parent in parents), default=0)
