"""Do all that operators do to a cluster, and all that happens to it: `make check PARTS=routines`.

The load of `tests.bench.faults.load` writes to all slots all the time. Each routine ends when
all slots are back on their nodes. `docs/benchmarks/faults.md` has the table. At the end, every
acknowledged write must be there, and no call may have failed unless that page announces it.
"""

import shutil
import signal
import ssl
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from kvstore.cli.local.local_cluster import LocalNode
from kvstore.cluster.limits import FOUNDING_SLOT_COUNT_DEFAULT
from kvstore.errors import OutcomeUnknown, Unavailable
from tests.bench.common.page import page_option, publish, table
from tests.bench.common.runner import measuring
from tests.bench.faults.load import FailedCall, Load
from tests.bench.faults.pauses import Observation
from tests.bench.faults.scenarios import (
    AFTER_S,
    POLL_S,
    QUIET_S,
    WATCHED_S,
    restart,
    wait_back,
)
from tests.bench.faults.site import RESERVE_BYTES, Site
from tests.support import network_namespaces, secure_cluster
from tests.support.earlier_release import LAST_RELEASE, source_of
from tests.support.local_clusters import READY_TIMEOUT_S

REST_S: Final = 0.02
"""Ten writers with this rest leave the nodes time for their work, and still notice each pause."""

CLOCK_MS_BEHIND: Final = -300_000

LONG_CUT_S: Final = 57.0
"""TCP sends a lost packet again after about 52 s, and the next time after 104 s."""

ERRORS_SHOWN_MAX: Final = 10

UNDER_WAY: Final = "an upgrade is under way"


def restart_all(site: Site, release: Path | None = None) -> str:
    """Restart one node after the other, as `docs/operate/upgrading.md` says."""
    said = ""
    for node in site.cluster.nodes:
        site.until("yes", "can-stop", node.name)
        node.signal(signal.SIGTERM)
        site.install(node, release)
        restart(site.cluster, node)
        site.cluster.wait_ready(READY_TIMEOUT_S)
        _wait_until_any_can_stop(site)
        if UNDER_WAY in site.until(node.address, "status"):
            said = UNDER_WAY
    return said


def set_zones(site: Site) -> None:
    """Put each node into a zone of its own."""
    site.kvstore("rebalance", *(f"--zone={node.name}=z{node.name}" for node in site.cluster.nodes))


def add(site: Site) -> None:
    """Add a fourth node in a zone of its own, and wait until it has its share."""
    site.cluster.zones = ["new"]
    site.cluster.add_node(site.install)
    site.cluster.zones = []
    site.cluster.wait_ready(READY_TIMEOUT_S)
    site.kvstore("rebalance", "--wait")
    assert site.places()["n4"] == ("new", 1)


def remove(site: Site) -> None:
    """Remove the fourth node, without telling the bootstrap script."""
    node, noted = site.cluster.nodes[-1], site.hosts()
    site.kvstore("leave", node.name)
    node.stop()
    site.cluster.nodes.remove(node)
    site.check_script(noted)


def replace(site: Site) -> None:
    """Lose a disk; with an empty one, the machine gets its old place, zone and weight."""
    node = site.cluster.nodes[1]
    site.kvstore("rebalance", f"--weight={node.name}=1.05")
    _kill(node)
    _empty(node.directory)
    site.cluster.start_node(node)
    site.cluster.wait_ready(READY_TIMEOUT_S)
    site.kvstore("rebalance", "--wait")
    assert site.places()["n2"] == ("zn2", 1.05)


def move_one(site: Site) -> None:
    """Start the third node at a new address, without telling the bootstrap script."""
    node, noted = site.cluster.nodes[2], site.hosts()
    node.stop()
    site.network.move(3)
    site.install(node)
    site.cluster.start_node(node)
    site.until(node.address, "status")
    _wait_until_any_can_stop(site)
    site.check_script(noted)


def renew_certificates(site: Site) -> None:
    """Renew the certificate of all nodes while they run."""
    addresses = [(node.host, node.http_port) for node in site.cluster.nodes]
    before = list(map(ssl.get_server_certificate, addresses))
    secure_cluster.run("certs", "renew", "node", "--certs", str(site.certs))
    while any(map(str.__eq__, map(ssl.get_server_certificate, addresses), before)):
        time.sleep(POLL_S)


def change_token(site: Site) -> None:
    """Give the clients another token, and revoke the old one."""
    token = site.kvstore("tokens", "create", "next", "--admin")
    file = site.cluster.nodes[0].credentials.token_file
    assert file is not None
    new = file.with_suffix(".new")
    new.write_text(token)
    new.replace(file)
    site.kvstore("tokens", "revoke", "bench")


def fill_disk(site: Site) -> str:
    """Fill the disk of one node, and make room again."""
    ballast = site.fill_disk(RESERVE_BYTES // 2)
    said = site.wait_problem("full-disk")
    time.sleep(WATCHED_S)
    ballast.unlink()
    return said


def cut_one_way(site: Site) -> str:
    """Lose what the first node sends to the third, but nothing in the other direction."""
    site.network.drop(1, 3)
    said = site.wait_problem("cut-links")
    time.sleep(WATCHED_S)
    site.network.stop_dropping(1, 3)
    return said


def cut_off(site: Site) -> str:
    """Cut the first node off from the others, and from its clients."""
    site.network.cut(1)
    said = site.wait_problem("dead-nodes")
    time.sleep(WATCHED_S)
    site.network.heal(1)
    return said


def cut_for_long(site: Site) -> str:
    """Cut the third node off from the others, while somebody watches the status."""
    links = [(1, 3), (3, 1), (2, 3), (3, 2)]
    for link in links:
        site.network.drop(*link)
    end = time.monotonic() + LONG_CUT_S
    said = site.wait_problem("dead-nodes")
    while time.monotonic() < end:
        site.wait_problem("dead-nodes")
        time.sleep(POLL_S)
    for link in links:
        site.network.stop_dropping(*link)
    _wait_until_any_can_stop(site)
    return f"{said}; can-stop says yes {time.monotonic() - end:.0f} s after the cut"


def wrong_clock(site: Site) -> str:
    """Put the clock of one node back by five minutes, and correct it."""
    site.set_clock(CLOCK_MS_BEHIND)
    said = site.wait_problem("clocks")
    time.sleep(WATCHED_S)
    site.set_clock(0)
    return said


def all_off_and_on(site: Site) -> None:
    """Cut the power of all machines at once, and switch them on again."""
    for node in site.cluster.nodes:
        node.signal(signal.SIGKILL)
    site.until("Start them on their machines", "status")
    for node in site.cluster.nodes:
        site.install(node)
        restart(site.cluster, node)


def new_addresses(site: Site) -> None:
    """Stop all nodes, and start them at new addresses."""
    for node in site.cluster.nodes:
        node.signal(signal.SIGTERM)
    for number, node in enumerate(site.cluster.nodes, 1):
        node.stop()
        site.network.move(number)
        site.install(node)
    for node in site.cluster.nodes:
        site.cluster.start_node(node)
    site.cluster.wait_ready(READY_TIMEOUT_S)


def _wait_until_any_can_stop(site: Site) -> None:
    """Wait until all nodes have caught up. The status may list a slow disk as a problem forever."""
    for node in site.cluster.nodes:
        site.until("yes", "can-stop", node.name)


def _empty(directory: Path) -> None:
    """Remove all that a directory has; it may be a disk of its own."""
    for entry in directory.iterdir():
        if entry.is_dir():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def _kill(node: LocalNode) -> None:
    node.signal(signal.SIGKILL)
    assert node.process is not None
    node.process.wait()


ROUTINES: Final[dict[str, Callable[[Site], str | None]]] = {
    "renew certificates": renew_certificates,
    "change the token": change_token,
    "full disk": fill_disk,
    "link cut in one direction": cut_one_way,
    "node cut off": cut_off,
    "clock 5 minutes behind": wrong_clock,
    "all off and on": all_off_and_on,
    "all at new addresses": new_addresses,
}


OUTAGES: Final = (all_off_and_on, new_addresses)
"""The routines in which no node runs for a while."""


def with_other_releases(old: Path) -> dict[str, Callable[[Site], str | None]]:
    """Return all routines, for a cluster that begins with the last release and ends with it."""
    return {
        "upgrade": restart_all,
        "restart all, one by one": restart_all,
        "put nodes into zones": set_zones,
        "add a node": add,
        "remove a node": remove,
        "replace a lost disk": replace,
        "node cut off for a minute": cut_for_long,
        **ROUTINES,
        "one at a new address": move_one,
        "downgrade": lambda site: restart_all(site, old),
    }


@dataclass(frozen=True)
class Row:
    """What the load measured during a routine, and the cause that the status named."""

    what: str
    load: Observation
    said: str


@dataclass(frozen=True)
class Findings:
    """The result of all routines.

    Attributes:
        rows: One for each routine.
        writes: The number of acknowledged writes.
        lost: The keys whose acknowledged writes were lost.
        unannounced: A line for each error that the manual does not announce, with its routine.
    """

    rows: list[Row]
    writes: int
    lost: list[str]
    unannounced: list[str]


@dataclass(frozen=True)
class Period:
    """A routine from its begin until all slots were back, on the monotonic clock."""

    what: str
    begin: float
    end: float
    is_outage: bool

    def explains(self, call: FailedCall) -> bool:
        """Whether the manual announces this error: the call found no node, as all were off."""
        overlaps = self.begin <= call.end and call.begin <= self.end
        return self.is_outage and overlaps and isinstance(call.error, Unavailable | OutcomeUnknown)


def unannounced(errors: list[FailedCall], periods: list[Period]) -> list[str]:
    """Describe the errors that no routine explains, each with the last routine that had begun."""
    lines = []
    for call in errors:
        if not any(period.explains(call) for period in periods):
            begun = [period.what for period in periods if period.begin <= call.end]
            lines.append(f"{begun[-1] if begun else 'before the first routine'}: {call}")
    return lines


def run(
    directory: Path, slot_count: int, say: Callable[[str], None], *, short: bool = False
) -> Findings:
    """Run the routines on a new cluster.

    Args:
        directory: An empty one.
        slot_count: The number of slots.
        say: Called with a line for each routine.
        short: Run only `ROUTINES`, which no other test does with processes.
    """
    old = None if short else source_of(LAST_RELEASE, directory / "old")
    chosen, rows = ROUTINES if old is None else with_other_releases(old), []
    periods = []
    with Site(directory, slot_count, old) as site:
        with Load(site.url, slot_count, REST_S) as load:
            for name, routine in chosen.items():
                time.sleep(QUIET_S)
                begin = time.monotonic()
                said = routine(site) or ""
                wait_back(site.cluster)
                periods.append(Period(name, begin, time.monotonic(), routine in OUTAGES))
                say(f"{name}: {time.monotonic() - begin:.0f} s")
                time.sleep(AFTER_S)
                rows.append(Row(name, load.observe(begin, time.monotonic()), said))
                assert rows[-1].load.calls, f"{name}: no call succeeded: {load.errors[-1:]}"
        lost = load.lost()
        say(load.summary(lost))
    return Findings(rows, len(load.acknowledged), lost, unannounced(load.errors, periods))


def pauses_table(rows: list[Row]) -> str:
    """Format the pauses."""
    lines = []
    for row in rows:
        figures = (f"{row.load.gap_ms:,.0f}", f"{row.load.longest_ms:,.0f}", str(row.load.errors))
        lines.append([row.what, *figures, row.said])
    return table(["event", "gap, ms", "longest write, ms", "errors", "`kvstore status`"], lines)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--slots", default=FOUNDING_SLOT_COUNT_DEFAULT, show_default=True, help="Number of slots."
)
@page_option
def main(slots: int, page: Path | None) -> None:
    """Run all routines of an operator on a cluster under load, and show the pauses."""
    if not network_namespaces.available():
        raise click.ClickException("this needs root and iproute2, to make a network of its own")
    with measuring() as directory:
        found = run(directory, slots, lambda line: click.echo(line, err=True))
    said = [pauses_table(found.rows)]
    if found.unannounced:
        said.append(f"{len(found.unannounced)} errors that the manual does not announce, such as:")
        commonest = Counter(found.unannounced).most_common(ERRORS_SHOWN_MAX)
        said += [f"    {count} x {line}" for line, count in commonest]
    has_failed = bool(found.lost or found.unannounced)
    lost = f"{len(found.lost):,} of {found.writes:,} acknowledged writes were lost."
    publish(None if has_failed else page, "routines", "\n".join(said), lost)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
