"""Read the operator's list of machines, as people, MPI, DeepSpeed, Slurm and Ansible write it.

Hosts are separated by lines, spaces or commas. What only matters to another program, such as
``slots=8``, is skipped. What has two meanings, or would change how a machine is reached, is refused
with its line: a wrong guess would install ringkv on the wrong machine.
"""

from __future__ import annotations

import re
import shlex
import socket
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvstore.text_files import marked_encoding
from scripts.bootstrap.options import UsageError, check_host, is_ip_address, node_at

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

_SECTION: Final = re.compile(r"\[([\w.-]+)(:vars|:children)?\]")
_RANGE: Final = re.compile(r"(?<=.)\[([0-9]+)[:-]([0-9]+)\]")
_RANGE_MAX: Final = 1_000
_PROCESSES_MAX: Final = 400
"""Up to this, the N of HOST:N may be MPICH's number of processes. 443 is a port."""
_MPI_SETTING: Final = re.compile(
    r"(slots|max[_-]slots|cpu|count)=[0-9]+,?|(ifhn|binding)=.*", re.IGNORECASE
)


def read_hosts(file: str, known: Collection[str], ssh_user: str) -> list[str]:
    """Return the hosts in a file. `known` has the addresses that the cluster is known to use.

    Raises:
        UsageError: the file cannot be read, or one of its lines is not understood.
    """
    try:
        data = Path(file).read_bytes()
    except OSError as error:
        raise UsageError(f"cannot read the hosts file '{file}': {error.strerror}") from error
    # Comments may be in any code page. A host with a replaced byte is refused.
    text = data.decode(marked_encoding(data) or "utf-8", errors="replace")
    reader = _Reader(known, ssh_user)
    for number, line in enumerate(text.splitlines(), 1):
        try:
            reader.read(" ".join(line.partition("#")[0].split()))
        except UsageError as error:
            raise UsageError(f"{file}, line {number}: {error}") from None
    return reader.hosts


@dataclass
class _Reader:
    """Collects the hosts, line by line."""

    known: Collection[str]
    ssh_user: str
    hosts: list[str] = field(default_factory=list)
    group: str = ""
    """The Ansible group of the current line."""
    kind: str = ""
    """``:vars`` or ``:children`` in the sections of a group that have no hosts."""
    first_group: str | None = None
    """The group of the first host."""
    aliases: dict[str, str] = field(default_factory=dict)
    """The ``ansible_host`` of each name that has one. Other lines need not repeat it."""

    def read(self, line: str) -> None:
        if (section := _SECTION.fullmatch(line)) and not is_ip_address(section[1]):
            self.group, self.kind = section[1], section[2] or ""
            return
        if line in ("", "---") or line.startswith(";") or self.kind == ":children":
            return
        if self.kind == ":vars":
            self._check_setting(re.sub(r" ?= ?", "=", line).replace('"', "").replace("'", ""))
            return
        try:
            words = shlex.split(re.sub(r" ?= ?", "=", line.removeprefix("- ")))
        except ValueError:
            raise UsageError(f"a quote is not closed in {line!r}") from None
        names = [name for word in words if "=" not in word for name in word.split(",") if name]
        hosts = [self._host(host) for name in names for host in _expand(name)]
        for setting in (word for word in words if "=" in word):
            if not hosts:
                raise UsageError(f"{setting!r} needs a host before it")
            self._check_setting(setting)
            name, _, value = setting.partition("=")
            if name in ("ansible_host", "ansible_ssh_host"):
                if len(hosts) > 1:
                    raise UsageError(f"several hosts have {setting}: write one on each line")
                self._add_alias(hosts[0], self._host(f"[{value}]" if ":" in value else value))
        hosts = [self.aliases.get(host, host) for host in hosts]
        _check_different_machines(hosts)
        self._add(hosts)

    def _add_alias(self, name: str, host: str) -> None:
        if name != host and name in self.hosts:
            raise UsageError(f"{name} stands in an earlier line: move its ansible_host there")
        self.aliases[name] = host

    def _add(self, hosts: Sequence[str]) -> None:
        if hosts and self.first_group is None:
            self.first_group = self.group
        if self.group != self.first_group and not set(hosts) <= set(self.hosts):
            raise UsageError(
                f"[{self.group}] is a second group of machines: give a file with only those "
                "that are to be nodes, in one group"
            )
        self.hosts += hosts

    def _host(self, word: str) -> str:
        if word.startswith("-"):  # a node that has left, in a copy of DIR/hosts
            if word != "-":
                check_host(word[1:])
            return word
        user, at, host = word.rpartition("@")
        if at:
            self._check_user(user)
        check_host(host)
        node = node_at(host)
        if host != node.address:  # it has no port, or both
            return host
        if self.group:
            other = "Ansible's port for ssh"
        elif node.port <= _PROCESSES_MAX and host not in self.known:
            other = "MPI's number of processes"
        else:
            return host
        raise UsageError(
            f"{node.port} in {host!r} may be {other}: remove it, "
            f"or write {host}:{node.http_port} if it is the node's port"
        )

    def _check_setting(self, setting: str) -> None:
        name, _, value = setting.partition("=")
        if name in ("ansible_user", "ansible_ssh_user", "user", "username"):
            self._check_user(value)
        elif name in ("ansible_port", "ansible_ssh_port", "port"):
            if value != "22":
                raise UsageError(
                    f"remove {setting!r}: a port for ssh belongs into ~/.ssh/config, "
                    "and a node's port is written HOST:PORT:HTTP_PORT"
                )
        elif not (self.group or name.startswith("ansible_") or _MPI_SETTING.fullmatch(setting)):
            raise UsageError(f"{setting!r} is neither a host nor a setting of MPI or Ansible")

    def _check_user(self, user: str) -> None:
        if user != self.ssh_user:
            raise UsageError(
                f"this logs in as {user!r}: add --ssh-user {shlex.quote(user)}. If the machines "
                "have different users, name them in ~/.ssh/config instead"
            )


def _expand(word: str) -> list[str]:
    """Return the hosts of a range: Ansible's ``db[01:03]``, or Slurm's ``db[01-03]``."""
    found = _RANGE.search(word)
    if found is None:
        return [word]
    numbers = range(int(found[1]), int(found[2]) + 1)
    if not numbers or numbers.stop - numbers.start > _RANGE_MAX:
        raise UsageError(f"the range in {word!r} must count upwards, and to {_RANGE_MAX} at most")
    before, after = word[: found.start()], word[found.end() :]
    return [f"{before}{number:0{len(found[1])}}{after}" for number in numbers]


def _check_different_machines(hosts: Sequence[str]) -> None:
    """Refuse an address with its names, as in /etc/hosts, unless the names are other machines."""
    addresses = [host for host in hosts if is_ip_address(host)]
    names = [host for host in hosts if host not in addresses]
    if len(addresses) != 1 or any(":" in name for name in names):
        return
    for name in names:
        try:
            found = {info[4][0] for info in socket.getaddrinfo(name, None)}
        except OSError:
            found = set()
        if not found or addresses[0] in found:
            raise UsageError(
                f"{addresses[0]} and {name} look like one machine, as in /etc/hosts: keep one of "
                "them, or write each on its own line if they are two machines"
            )
