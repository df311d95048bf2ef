"""A secure cluster whose nodes are known by names, while the addresses behind the names change.

`test_addresses` runs this program in a network namespace and a mount namespace of its own. There,
every address of `SUBNETS` can be given to the loopback device, and packets to addresses that nobody
has vanish, as on the way to a machine that is gone. ``/etc/hosts`` is a file of this program, and
the name server never answers. The machine itself notices nothing of all this.
"""

import os
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import click

import kvstore
from kvstore.cli.local.local_cluster import LocalNode
from kvstore.security.certificates import create_authority, create_node_certificate
from tests.support.cluster_processes import command, kill
from tests.support.waiting import WAIT_S, wait_for

SUBNETS = ("198.18.0.0/15", "2001:db8::/32")
"""Reserved for benchmarks (RFC 2544) and for documentation (RFC 3849)."""

NAME_SERVER = "198.18.255.53"
NODES = ("n1", "n2", "n3")
URL = "kv://" + ",".join(f"{name}.ring" for name in NODES) + "/?certs=certs"


class Network:
    """The names and addresses that exist now."""

    def __init__(self) -> None:
        self._addresses: set[str] = set()
        self._hosts, resolver = Path("hosts"), Path("resolver")
        self._hosts.touch()
        resolver.write_text(f"nameserver {NAME_SERVER}\n")
        run("mount", "--bind", str(self._hosts), "/etc/hosts")
        run("mount", "--bind", str(resolver), "/etc/resolv.conf")
        run("ip", "link", "set", "lo", "up")
        for subnet in SUBNETS:
            run("ip", "route", "add", subnet, "dev", "lo")

    def set(self, places: dict[str, str]) -> None:
        """Give nodes these addresses; all other names and addresses disappear."""
        self.add(places)
        self.name(places)

    def add(self, places: dict[str, str]) -> None:
        """Let these addresses exist, and no others."""
        wanted = set(places.values())
        for address in self._addresses - wanted:
            run(
                "ip", "address", "delete", f"{address}/{128 if ':' in address else 32}", "dev", "lo"
            )
        for address in wanted - self._addresses:
            run("ip", "address", "add", address, "dev", "lo", *["nodad"] * (":" in address))
        self._addresses = wanted

    def name(self, places: dict[str, str]) -> None:
        """Let the names of the nodes lead to these addresses."""
        lines = [f"{address} {name}.ring\n" for name, address in places.items()]
        self._hosts.write_text("".join(["127.0.0.1 localhost\n", *lines]))  # the mounted file stays


class Writer:
    """Counts in the cluster without a pause, through one client, which nothing tells of changes."""

    def __init__(self) -> None:
        self.confirmed = 0
        self.slowest_s = 0.0
        self._stopping = False
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        with kvstore.connect(URL, timeout=WAIT_S) as db:
            while not self._stopping:
                began = time.monotonic()
                db.put(f"k{self.confirmed % 100}", self.confirmed + 1)
                self.confirmed += 1
                self.slowest_s = max(self.slowest_s, time.monotonic() - began)

    def goes_on(self) -> None:
        """Wait until this client has written to many slots again."""
        goal = self.confirmed + 200
        wait_for(lambda: self.confirmed >= goal, "a client that was running goes on")

    def stop(self) -> None:
        self._stopping = True
        self._thread.join()


def run(*command: str) -> None:
    subprocess.run(command, check=True)


def start(node: LocalNode, address: str) -> None:
    """Start a node that listens at an address, and is known by its name."""
    node.host = address
    founders = ",".join(f"{name}.ring:7401" for name in NODES)
    entry = ["--founders", founders, "--advertised-address", f"{node.name}.ring:7401"]
    node.start(entry, ["--certs", f"certs/{node.name}", "--slot-count", "64"])


def serves(node: LocalNode) -> bool:
    """Whether a client that knows only the name of this node can use the cluster."""
    with kvstore.connect(f"kv://{node.name}.ring/?certs=certs", timeout=WAIT_S) as db:
        return db.get("k1") is not None


def main() -> None:
    os.chdir(sys.argv[1])
    network = Network()
    create_authority(Path("certs"))
    nodes = [LocalNode(name, 7401, 8401, Path(name)) for name in NODES]
    for name in NODES:
        create_node_certificate(Path("certs"), Path("certs", name), [f"{name}.ring"])
    with ExitStack() as stack:
        for node in nodes:
            stack.callback(node.stop)
        story(network, nodes, stack)


def story(network: Network, nodes: list[LocalNode], stack: ExitStack) -> None:
    first, second, third = nodes
    places = {"n1": "198.18.1.1", "n2": "198.18.1.2", "n3": "198.18.1.3"}

    click.echo("nodes wait for names that are not known yet")
    network.set({"n1": places["n1"]})
    start(first, places["n1"])
    wait_for(lambda: "waiting for founders" in first.log_path.read_text(), "n1 waits")
    network.set(places)
    start(second, places["n2"])
    start(third, places["n3"])
    writer = Writer()
    stack.callback(writer.stop)
    writer.goes_on()

    click.echo("all nodes get new addresses at once")
    places = {"n1": "198.18.2.1", "n2": "198.18.2.2", "n3": "198.18.2.3"}
    network.set(places)  # first, so that no connection is closed
    for node in nodes:
        kill(node)
    for node in nodes:
        start(node, places[node.name])
    writer.goes_on()

    click.echo("one node is gone, and the name server does not answer for it")
    del places["n1"]
    network.set(places)
    kill(first)
    writer.goes_on()

    click.echo("it comes back at an address of IPv6")
    places["n1"] = "2001:db8::1"
    network.set(places)
    start(first, places["n1"])
    assert serves(first)

    click.echo("two nodes swap their addresses")
    kill(second)
    kill(third)
    places["n2"], places["n3"] = places["n3"], places["n2"]
    start(second, places["n2"])
    start(third, places["n3"])
    refused = "its certificate does not name n2.ring"  # so far, that name leads to n3
    wait_for(lambda: refused in first.log_path.read_text(), "n1 does not take n3 for n2")
    network.name(places)
    assert serves(second)
    assert serves(third)
    writer.goes_on()

    writer.stop()
    click.echo(f"{writer.confirmed} writes, the slowest took {writer.slowest_s:.1f} s")
    token = command("tokens", "create", "story", "--admin", url=URL).stdout.strip()
    url = URL.replace("kv://", f"kv://{token}@")
    wait_for(lambda: "no problems" in command("status", url=url).stdout, "the status is good")
    with kvstore.connect(URL, timeout=WAIT_S) as db:
        newest = range(writer.confirmed - 99, writer.confirmed + 1)
        assert sorted(db.get_many([f"k{n}" for n in range(100)]).values()) == [*newest]


if __name__ == "__main__":
    main()
