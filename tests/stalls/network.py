"""Machines on one loopback device, and the firewall rules that break the links between them.

A machine is a group id for its processes, and an address on which they listen. The firewall marks
each new connection with the links that it uses, and a fault applies to the marked connections.
Programs on one machine reach each other without a link, as they do through 127.0.0.1.

All this happens in a network namespace of its own, so the host's network never changes.
"""

import re
import shutil
import subprocess
from contextlib import contextmanager
from enum import Enum, IntFlag
from pathlib import Path

from tests.support import network_namespaces

SLOW_BYTES_PER_S = 200_000
BREAKS_AFTER_BYTES = 300_000
BREAKS_AFTER_S = 10

PORT_MAPPING = "127.0.0.100"
"""The only address that `Machine.OUTSIDE` reaches. It leads to `Machine.N1`."""


class Machine(Enum):
    N1 = 1
    N2 = 2
    N3 = 3
    """The machine that fails."""
    USER = 4
    """Runs the rows."""
    OUTSIDE = 5
    """Runs the rows that reach the cluster only through `PORT_MAPPING`."""
    HEALTHY = 6
    """Runs the other side of a row, such as the writer for a watch. Its link stays healthy."""

    @property
    def group(self):
        return 2_000 + self.value

    @property
    def host(self):
        return f"127.0.0.{10 + self.value}"


class Mark(IntFlag):
    """What the firewall knows of a connection."""

    FROM_N3 = 1
    TO_N3 = 2
    OF_N3 = FROM_N3 | TO_N3
    OF_USER = 4
    TO_BUCKET = 8
    BETWEEN_MACHINES = 16
    IS_NEW = 32
    """The connection was opened after `Network.forget_connections`."""


_MARKS_BY_ORIGIN = {
    Machine.N3: Mark.FROM_N3,
    Machine.USER: Mark.OF_USER,
    Machine.OUTSIDE: Mark.OF_USER,
}


def available():
    return network_namespaces.available() and all(map(shutil.which, ("nft", "tc")))


@contextmanager
def private_network():
    """Move this thread into a new network namespace, and yield its `Network`."""
    with network_namespaces.Namespaces(0) as namespaces:
        yield Network(namespaces)


class Network:
    def __init__(self, namespaces):
        self._namespaces = namespaces
        # Packets of the usual size, so that a slow link delivers them evenly.
        namespaces.run("ip link set lo mtu 1500 gso_max_size 8000")
        Path("/proc/sys/net/netfilter/nf_conntrack_acct").write_text("1")  # for `ct bytes`
        outside = Machine.OUTSIDE
        self._run(
            "nft -f -",
            f"""
            table ip machines {{
                set young {{ typeof ct id; timeout {BREAKS_AFTER_S}s; flags dynamic; }}
                chain firewall_of_outside {{
                    type filter hook output priority -150
                    meta skgid {outside.group} ct state new ip daddr {_hosts_except(outside)} reject
                }}
                chain port_mapping {{
                    type nat hook output priority -100
                    ip daddr {PORT_MAPPING} dnat to {Machine.N1.host}
                }}
                chain marking {{
                    type filter hook output priority 0
                    ct state != new accept
                }}
                chain leaving {{ type filter hook output priority 10; }}
                chain arriving {{ type filter hook input priority 0; }}
            }}""",
        )
        for machine in Machine:
            marks = Mark.BETWEEN_MACHINES | _MARKS_BY_ORIGIN.get(machine, 0)
            is_leaving = f"meta skgid {machine.group} ip daddr {_hosts_except(machine)}"
            self._add_rule("marking", f"{is_leaving} {_add(marks)}")
        is_to_n3 = f"{_has(Mark.BETWEEN_MACHINES)} ip daddr {Machine.N3.host}"
        self._add_rule("marking", f"{is_to_n3} {_add(Mark.TO_N3)}")

    def mark_bucket(self, port):
        """Mark the user's connections to the S3 server, which listens on 127.0.0.1."""
        match = f"meta skgid {Machine.USER.group} tcp dport {port}"
        self._add_rule("marking", f"{match} {_add(Mark.TO_BUCKET)}")

    def drop(self, marks):
        """Lose all packets of the connections that have one of these marks."""
        self._add_rule("arriving", f"{_has(marks)} counter drop")

    def forget_connections(self):
        """Lose the packets of all open connections, and allow new ones, as a restarted NAT does."""
        self._add_rule("leaving", f"ct state new {_add(Mark.IS_NEW)}")
        is_old = f"ct mark & {Mark.IS_NEW:d} == 0"
        self._add_rule("arriving", f"{_has(Mark.BETWEEN_MACHINES)} {is_old} counter drop")

    def break_often(self, marks):
        """Lose all packets of each connection once it has carried `BREAKS_AFTER_BYTES`."""
        self._add_rule("arriving", f"{_has(marks)} ct bytes > {BREAKS_AFTER_BYTES} counter drop")

    def break_by_age(self, marks):
        """Lose all packets of the open connections, and of each new one after `BREAKS_AFTER_S`."""
        self._add_rule("leaving", f"{_has(marks)} ct state new add @young {{ ct id }}")
        self._add_rule("arriving", f"{_has(marks)} ct id != @young counter drop")

    def slow_down(self, marks, *, queues):
        """Spread connections over this many queues, each with a rate of `SLOW_BYTES_PER_S`."""
        classes = [f"1:{number + 1:x}" for number in range(queues)]
        lines = ["qdisc add dev lo root handle 1: htb"]
        for name in classes:
            lines.append(
                f"class add dev lo parent 1: classid {name} htb rate {SLOW_BYTES_PER_S}bps"
            )
            lines.append(f"qdisc add dev lo parent {name} bfifo limit {SLOW_BYTES_PER_S // 5}")
        self._run("tc -batch -", "\n".join(lines))
        class_of = _set_of(f"{number} : {name}" for number, name in enumerate(classes))
        choice = f"meta priority set symhash mod {queues} map {class_of}"
        self._add_rule("leaving", f"{_has(marks)} counter {choice}")

    def has_hit_packets(self):
        """Whether the current fault has dropped or delayed a packet."""
        rules = self._run("nft -f -", "list table ip machines")
        return re.search(r"counter packets [1-9]", rules) is not None

    def repair(self):
        self._run("nft -f -", "flush chain ip machines leaving; flush chain ip machines arriving")
        self._namespaces.run("tc qdisc del dev lo root", check=False)

    def _add_rule(self, chain, rule):
        self._run("nft -f -", f"add rule ip machines {chain} meta l4proto tcp {rule}")

    def _run(self, command, script):
        words = [*self._namespaces.prefix(None), *command.split()]
        done = subprocess.run(words, input=f"{script}\n", capture_output=True, text=True)
        assert done.returncode == 0, f"`{command}` failed: {done.stderr}"
        return done.stdout


def _set_of(items):
    return "{ " + ", ".join(map(str, items)) + " }"


def _hosts_except(machine):
    return _set_of(other.host for other in Machine if other is not machine)


def _add(mark):
    return f"ct mark set ct mark | {mark:d}"


def _has(marks):
    return f"ct mark & {marks:d} != 0"
