"""`kvstore status`, `members` and `slots`: show the state of the cluster.

`status` and `members` show the cluster report that a node builds, as the dashboard does. A node
that does not answer has dashes in its row. ``-o json`` is for programs: it has plain bytes and
milliseconds where the table has human-readable units.
"""

import asyncio
import contextlib
import io
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from struct import unpack
from typing import Final
from urllib.parse import quote

import click

from kvstore.cli.admin import (
    ASK_TIMEOUT_S,
    ask_http,
    ask_report,
    ballot_order,
    by_name,
    find_node,
    learn_routes,
    report_of,
)
from kvstore.cli.directory_report import ask_directory_report
from kvstore.cli.help_layout import Command
from kvstore.cli.output import (
    Duration,
    cluster_options,
    format_columns,
    output_option,
    print_json,
    print_rows,
)
from kvstore.client.address import parse_url
from kvstore.common.shared_directory import SCHEME as DIRECTORY_SCHEME
from kvstore.common.units import counted, human_bytes, human_time
from kvstore.errors import BadRequest, Unavailable
from kvstore.node.status.cluster_report import ClusterReport, MachineRow, NodeRow
from kvstore.node.status.status_records import SlotStatus
from kvstore.wire.protocol import Routes

WATCH_INTERVAL_S: Final = 1.0
WAIT_INTERVAL_S: Final = 0.2
SLOTS_PER_NODE_MIN: Final = 10
"""Fewest slots per node for an even balance. With fewer, a node may lead 10% above its share."""
SLOT_BYTES_MAX: Final = 1_000_000_000
"""Slot size above which `status` recommends more slots.

This is the largest size that was measured. Moving such a slot takes 30 s at the default rate.
"""
_STATUS_COLUMNS: Final = (
    *("name", "state", "zone", "address"),
    *("led", "held", "keys", "disk", "memory", "fsync", "uptime"),
)
"""Default columns of `kvstore status`. They fit into 120 characters, even with long addresses."""
_STATUS_WIDE: Final = (*_STATUS_COLUMNS, "http", "in_flight", "reads", "writes", "version", "id")
_MEMBER_COLUMNS: Final = (
    *("name", "id", "state", "since", "address", "http_address", "zone", "led", "held"),
)


@click.command(
    cls=Command, examples=["kvstore status --url kv://db1,db2", "kvstore status --wait 2m"]
)
@cluster_options
@output_option
@click.option("--watch", is_flag=True, help="Refresh every second, until Ctrl-C.")
@click.option(
    "--wait",
    type=Duration(),
    is_flag=False,
    flag_value="60",
    metavar="[TIME]",
    help="First wait up to TIME (default: 60s) until all keys are available. Exit with status 3 "
    "on timeout.",
)
def status(url: str, timeout: float, output: str, watch: bool, wait: float | None) -> None:
    """Show the cluster on one screen, with its problems and advice.

    The column KEYS is the number of keys that a node stores. A key with three copies is counted on
    three nodes. FSYNC is the time of the node's last or running fsync, which makes writes durable.

    Key counts marked with `~` or "about" are estimates, and may differ between identical copies.
    Nodes count when they are asked. `kvstore status` waits only 0.3 s for them, so ask again later
    for an exact count. The key count of a large slot can be minutes old after a few writes.

    The command waits up to --timeout for the first node's answer. If that answer is an error or
    reports an outage, the other nodes get about two more seconds. --wait polls with a timeout of
    two seconds.
    """

    def show() -> None:
        report = _status_report(url, timeout)
        if output == "json":
            print_json(report)
        elif output == "name":
            for node in report.nodes:
                click.echo(node.name)
        else:
            _print_status(report, output, _moves_summary(report, timeout))

    if wait is not None:
        _wait_until_served(url, timeout, wait)
    if watch:
        _repeat(show)
    else:
        show()


def _status_report(url: str, timeout: float) -> ClusterReport:
    if url.startswith(DIRECTORY_SCHEME):
        return asyncio.run(ask_directory_report(parse_url(url, timeout=timeout)))
    return asyncio.run(ask_report(url, timeout))


def _wait_until_served(url: str, timeout: float, seconds: float) -> None:
    """Wait until every slot is served.

    Raises:
        Unavailable: Some slots are still not served after ``seconds``. The message says why.
    """
    until = time.monotonic() + seconds
    if not url.startswith(DIRECTORY_SCHEME):  # a silent node must not delay the next poll
        timeout = min(timeout, ASK_TIMEOUT_S)
    while True:
        try:
            report = _status_report(url, timeout)
        except Unavailable as error:
            why = str(error)
        else:
            if not report.slots.stopped and not report.slots.changing:
                return
            why = report.headline
        if time.monotonic() >= until:
            raise Unavailable(f"not all keys can be used after {seconds:g} s: {why}")
        time.sleep(WAIT_INTERVAL_S)


@click.command(cls=Command, examples=["kvstore members -o wide"])
@cluster_options
@output_option
@click.option("--from", "viewer", metavar="NODE", help="Get the report from this node.")
def members(url: str, timeout: float, output: str, viewer: str | None) -> None:
    """List the nodes of the cluster and their states.

    A node that answers is shown as alive. For a node that does not answer, STATE is the state that
    most other nodes report for it. SINCE is how long the node has been in its state.
    """
    if viewer:
        found = asyncio.run(_report_by(url, timeout, viewer)).nodes
    else:
        found = asyncio.run(ask_report(url, timeout)).nodes
    if output == "json":
        print_json(found)
        return
    print_rows(output, _MEMBER_COLUMNS, [_member_row(member) for member in found])


@click.command(cls=Command, examples=["kvstore slots user:42"])
@cluster_options
@output_option
@click.argument("key", required=False)
def slots(url: str, timeout: float, output: str, key: str | None) -> None:
    """Show which nodes store KEY. Without KEY, show how many slots each node leads as primary."""
    if key is not None:
        found = asyncio.run(_slot_of(url, timeout, key))
        if output == "json":
            print_json(found)
            return
        columns = ["slot", "primary", "members", "ballot", "sequence", "role", "committed"]
        names = ",".join(found.members + [f"{name}(learning)" for name in found.learners])
        row = [found.slot, found.primary, names, found.ballot, found.sequence, found.role]
        print_rows(output, columns, [[*row, found.committed]], wide=columns[-2:])
        return
    routes = asyncio.run(learn_routes(url, timeout))
    where = {node.name: (node.address, node.http_address) for node in routes.nodes}
    rows = [
        (name, count, f"{100 * count / routes.slot_count:.1f}%", *where.get(name, ("", "")))
        for name, count in slots_by_primary(routes).items()
    ]
    columns = ["primary", "slots", "share", "address", "http_address"]
    print_rows(output, columns, rows, wide=columns[-2:])


def slots_by_primary(routes: Routes) -> dict[str, int]:
    """Count the slots by the name of their primary; ``""`` counts those without a known one."""
    counts = Counter(unpack(f">{routes.slot_count}H", routes.primaries))
    index = {node.id: at for at, node in enumerate(routes.nodes)}
    found = {node.name: counts[index[node.id]] for node in by_name(routes.nodes)}
    missing = routes.slot_count - sum(found.values())
    return found | {"": missing} if missing else found


def _moves_summary(report: ClusterReport, timeout: float) -> str:
    """Summarise which slots are moving, with the time left; empty if none is."""
    if not report.moves.slots:
        return ""
    from kvstore.cli.moves import moves_of  # imported here because it is rarely needed

    found = asyncio.run(moves_of(report.nodes, min(timeout, ASK_TIMEOUT_S)))
    # The moves may have finished since the report was made.
    is_moving = found.total.slots or found.waits_for_nodes
    return found.summary if is_moving else ""


def _print_status(report: ClusterReport, output: str, moving: str) -> None:
    about = "" if report.keys_exact else "about "
    click.echo(
        f"cluster {report.cluster}  id {report.cluster_id}  epoch {report.epoch}  "
        f"slots {report.slot_count}  keys {about}{report.keys}"
    )
    click.echo()
    _print_nodes(report, _STATUS_WIDE if output == "wide" else _STATUS_COLUMNS)
    click.echo()
    if moving:
        click.echo(f"moves: {moving} (more with kvstore rebalance)")
    insecure = [node.name for node in report.nodes if node.figures and node.figures.insecure]
    if insecure:
        click.echo(f"insecure (open to anyone who can reach the ports): {', '.join(insecure)}")
    if index := _index_summary(report.nodes):
        click.echo(f"ordered index: {index}")
    now_ms = report.unix_ms
    if report.backup_ms:
        click.echo(f"last backup: {human_time(now_ms - report.backup_ms)} ago")
    if point := report.backup_point:
        click.echo(
            f"continuous backup: every {human_time(point.every_ms)}, "
            f"newest point {human_time(point.age_ms)} ago"
        )
    if report.backup_begun_ms > report.backup_ms:
        begun = human_time(now_ms - report.backup_begun_ms)
        click.echo(f"a backup began {begun} ago and is not complete")
    if why := _why_more_slots(report):
        its_slots = "single slot" if report.slot_count == 1 else f"{report.slot_count:,} slots"
        click.echo(
            f"the cluster has outgrown its {its_slots}: {why}. For more slots, "
            "restore a backup into a new cluster with a larger --slot-count"
        )
    for advice in report.advice:
        click.echo(f"advice: {advice.text}")
    # Mixed releases are expected during an upgrade, when the operator uses this command to wait for
    # a restarted node. So they are not listed as a problem.
    upgrade = [finding for finding in report.diagnosis if finding.kind == "releases"]
    for finding in upgrade:
        click.echo(f"an upgrade is under way. {finding.cause}")
    expected = {finding.text for finding in upgrade}
    problems = [problem for problem in report.problems if problem not in expected]
    click.echo("problems:" if problems else "no problems")
    with_steps = {finding.text: finding for finding in report.diagnosis if finding.steps}
    for problem in problems:
        if found := with_steps.get(problem):
            click.echo(f"  {found.statement}.")
            for step in found.steps:
                click.echo(f"    - {step}")
        else:
            click.echo(f"  {problem}")


def _index_summary(nodes: Sequence[NodeRow]) -> str:
    """Describe the ordered indexes of the nodes; empty if no node reports on its index."""
    names_by_state: dict[str, list[str]] = {}
    for node in nodes:
        if (figures := node.figures) and (state := figures.ordered_index):
            if state in ("building", "waiting"):
                state += f" ({int(100 * figures.ordered_index_share)}% built)"
            names_by_state.setdefault(state, []).append(node.name)
    return "; ".join(
        state if len(names) == len(nodes) else f"{state} on {', '.join(names)}"
        for state, names in names_by_state.items()
    )


def _print_nodes(report: ClusterReport, columns: Sequence[str]) -> None:
    """Print the table of nodes, with a heading for each machine if nodes share machines."""
    rows = [[row.get(name) for name in columns] for row in map(_status_row, report.nodes)]
    head, *lines = format_columns(columns, rows)
    if not report.is_grouped:
        click.echo("\n".join([head, *lines]))
        return
    line_of = {node.name: line for node, line in zip(report.nodes, lines, strict=True)}
    click.echo(head)
    for machine in report.machines:
        click.echo(f"\n{_machine_heading(machine, report)}")
        for name in machine.nodes:
            click.echo(line_of[name])


def _machine_heading(machine: MachineRow, report: ClusterReport) -> str:
    nodes = [node for node in report.nodes if node.name in machine.nodes]
    alive = sum(node.state == "alive" for node in nodes)
    count = counted(len(nodes), "node")
    facts = [count if alive == len(nodes) else f"{alive} of {count} alive"]
    if alive and machine.must_stay is not None:
        facts.append("must not stop" if machine.must_stay else "can stop")
    return f"machine {machine.name}: {', '.join(facts)}"


def _why_more_slots(report: ClusterReport) -> str:
    """Return the reason why the cluster needs more slots, or an empty string if it has enough."""
    if len(report.nodes) > max(report.replicas, report.slot_count // SLOTS_PER_NODE_MIN):
        if report.slot_count == 1:
            return f"it is stored on only {report.replicas} of {len(report.nodes):,} nodes"
        return f"{len(report.nodes):,} nodes cannot share them evenly"
    slot_bytes = report.disk_bytes_per_slot
    if slot_bytes > SLOT_BYTES_MAX:
        subject = "it" if report.slot_count == 1 else "each"
        return f"{subject} has {human_bytes(slot_bytes)}, which a move copies as a whole"
    return ""


def _state(member: NodeRow) -> str:
    if member.away:
        return "away"
    return "leaving" if member.leaving and member.state == "alive" else member.state


def _member_row(member: NodeRow) -> list[object]:
    return [
        member.name,
        _hex(member.id),
        _state(member),
        human_time(member.since_ms),
        member.address,
        member.http_address,
        member.zone,
        member.slots_led,
        member.slots_held,
    ]


def _status_row(node: NodeRow) -> dict[str, object]:
    """Return a node's table cells by column name, without statistics if it did not answer."""
    row: dict[str, object] = {
        "name": node.name,
        "state": _state(node),
        "zone": node.zone,
        "address": node.address,
        "http": node.http_address,
        "id": _hex(node.id),
    }
    figures = node.figures
    if figures is not None:
        row |= {
            "led": node.slots_led,
            "held": node.slots_held,
            "keys": f"{'' if figures.keys_exact else '~'}{figures.keys_estimate}",
            "disk": human_bytes(figures.disk_bytes),
            "memory": human_bytes(figures.memory_bytes),
            "fsync": f"{figures.sync_ms_recent:.1f}ms",
            "uptime": human_time(figures.uptime_ms),
            "in_flight": figures.requests_in_flight,
            "reads": figures.reads_total,
            "writes": figures.writes_total,
            "version": figures.version,
        }
    return row


def _repeat(show: Callable[[], None]) -> None:
    """Call `show` every second. Redraw the output on a terminal, and append it otherwise."""
    with contextlib.suppress(KeyboardInterrupt):
        if not sys.stdout.isatty():
            while True:
                click.echo(_captured(show))
                time.sleep(WATCH_INTERVAL_S)
        from rich.live import Live
        from rich.text import Text

        from kvstore.cli.console import TextConsole

        with Live(console=TextConsole(sys.stdout), auto_refresh=False, screen=True) as live:
            while True:
                live.update(Text(_captured(show), no_wrap=True, overflow="crop"), refresh=True)
                time.sleep(WATCH_INTERVAL_S)


def _captured(show: Callable[[], None]) -> str:
    """Call ``show``, and return the text that it prints to stdout.

    If ``show`` raises `Unavailable`, return the error's text instead. This keeps ``--watch``
    running while the cluster is down.
    """
    screen = io.StringIO()
    try:
        with contextlib.redirect_stdout(screen):
            show()
    except Unavailable as error:
        return f"{error}\n"
    return screen.getvalue()


async def _report_by(url: str, timeout: float, maker: str) -> ClusterReport:
    routes = await learn_routes(url, timeout)
    return await report_of([find_node(routes.nodes, maker)], timeout)


async def _slot_of(url: str, timeout: float, key: str) -> SlotStatus:
    """Ask all nodes for the status of a key's slot, and return the primary's report.

    If no primary answers, return the report with the newest ballot (election round).
    """
    if not key:
        raise BadRequest("the key is empty: a key must have at least one byte")
    routes = await learn_routes(url, timeout)
    addresses = [node.http_address for node in routes.nodes]
    target = f"/v1/cluster/slots?key={quote(key, safe='')}"
    answers = await ask_http(addresses, target, timeout)
    reports = [slot for answer in answers for slot in answer.read(list[SlotStatus], "slots") or []]
    if reports:
        return max(reports, key=ballot_order)
    for answer in answers:
        if answer.status == 400:
            raise BadRequest(answer.error)
    raise Unavailable(
        "no node answers over HTTP; tried " + "; ".join(answer.error for answer in answers)
    )


def _hex(node: int) -> str:
    return f"{node:012x}"
