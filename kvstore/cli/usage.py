"""`kvstore top` and `kvstore du`: what causes load, and what takes space."""

import asyncio
import logging
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Iterable, Sequence
from math import inf
from typing import Final

import click
from rich.live import Live
from rich.text import Text

from kvstore.cli.console import TextConsole
from kvstore.cli.help_layout import Command
from kvstore.cli.local.keyboard import Keyboard, can_press_keys
from kvstore.cli.output import (
    cluster_options,
    connect,
    format_columns,
    is_terminal,
    output_option,
    stderr_console,
)
from kvstore.cli.progress import Bar
from kvstore.cli.text import key_argument, shown, write_line
from kvstore.client import connect_async
from kvstore.client.lowlevel import async_run_flow, run_flow
from kvstore.client.scanning.walk import checked_prefix
from kvstore.client.usage.load import (
    ORDERS,
    Load,
    LoadReport,
    Owners,
    Rates,
    Round,
    find_owners,
    sample_nodes,
)
from kvstore.client.usage.reports import (
    GROUPS_MAX,
    ROWS_DEFAULT,
    ROWS_MAX,
    MissingNode,
    report_json,
)
from kvstore.client.usage.sizes import Size, SizeReport, measure
from kvstore.common.tasks import start_awaited
from kvstore.common.units import counted, human_bytes
from kvstore.errors import Unavailable
from kvstore.wire.samples import SAMPLE_S

ROUNDS_DEFAULT: Final = 3
"""Seconds that the live table averages over, and that a report without --seconds covers."""

_KEYBOARD_POLL_S: Final = 0.05

_LIVE_OTHER_LINES: Final = 9
"""Lines of the live screen that are not rows of its three tables."""

_limit_option: Final = click.option(
    "--limit",
    type=click.IntRange(1, ROWS_MAX),
    default=ROWS_DEFAULT,
    show_default=True,
    metavar="N",
    help="Rows in each table.",
)


@click.command(cls=Command, examples=["kvstore top user:"])
@click.argument("prefix", default="")
@click.option(
    "--seconds",
    type=click.IntRange(1),
    metavar="N",
    help="Sample for N seconds, and print one report.",
)
@click.option(
    "--sort",
    type=click.Choice(list(ORDERS)),
    default="operations",
    show_default=True,
    help="The figure to sort by.",
)
@_limit_option
@output_option
@cluster_options
def top(
    *,
    prefix: str,
    seconds: int | None,
    sort: str,
    limit: int,
    output: str,
    url: str,
    timeout: float,
) -> None:
    """Show the busiest keys, prefixes and clients of all nodes, or only those under PREFIX.

    On a terminal, the table is updated until q or Ctrl-C. Otherwise one 3-second report is printed.
    The rates are estimates from a random sample. A secure cluster requires an admin token.

    `kvstore top` overestimates rarely used keys. While it runs, each node samples up to 512
    operations a second. Each key of a batch counts once; watches and requests refused on arrival
    are not counted.
    """
    raw_prefix = checked_prefix(key_argument(prefix))
    # The report names the nodes that fail, so the client's log would only disturb the screen.
    logging.getLogger("kvstore.client").addHandler(logging.NullHandler())
    if seconds is None and output in ("table", "wide") and is_terminal():
        showing = _show_live(_rounds(url, timeout, inf), raw_prefix, sort, limit)
        asyncio.run(_until_q(showing) if can_press_keys() else showing)
        return
    load = Load(raw_prefix, sort)
    asyncio.run(_collect(_rounds(url, timeout, seconds or ROUNDS_DEFAULT), load))
    report = load.report(limit)
    if not load.sample_counts:
        raise Unavailable("; ".join(["no node sent a sample", *_missing_lines(report.missing)]))
    _print(output, report, _load_lines(report), [row.name for row in report.keys])


async def _rounds(url: str, timeout: float, seconds: float) -> AsyncIterator[tuple[Round, Owners]]:
    """Yield a round of samples each second, for that many seconds."""
    async with connect_async(url, timeout=timeout) as client:
        end = time.monotonic() + seconds - SAMPLE_S / 2
        while True:
            next_at = time.monotonic() + SAMPLE_S
            samples = await async_run_flow(client, sample_nodes)
            yield samples, await async_run_flow(client, find_owners, samples)
            await asyncio.sleep(next_at - time.monotonic())  # all nodes may have failed at once
            if time.monotonic() > end:
                return


async def _collect(rounds: AsyncIterator[tuple[Round, Owners]], load: Load) -> None:
    async for samples, owners in rounds:
        load.add(samples, owners)


async def _until_q(work: Coroutine[None, None, None]) -> None:
    """Run ``work``, and cancel it when the user presses q."""
    with Keyboard() as keyboard:
        task = start_awaited(work)
        while not task.done():
            if keyboard.read(timeout_s=0).lower() == "q":
                task.cancel()
            await asyncio.wait([task], timeout=_KEYBOARD_POLL_S)
    if not task.cancelled():
        task.result()


async def _show_live(
    rounds: AsyncIterator[tuple[Round, Owners]], prefix: bytes, sort: str, limit: int
) -> None:
    """Show the load of the last seconds, until the user interrupts."""
    console = TextConsole(sys.stdout)
    recent: deque[tuple[Round, Owners]] = deque(maxlen=ROUNDS_DEFAULT)
    with Live(Text("Sampling ..."), console=console, auto_refresh=False) as live:
        async for samples in rounds:
            recent.append(samples)
            load = Load(prefix, sort)
            for each in recent:
                load.add(*each)
            rows_that_fit = max(1, (console.height - _LIVE_OTHER_LINES) // 3)
            report = load.report(min(limit, rows_that_fit))
            lines = [*_missing_lines(report.missing), *_load_lines(report)]
            live.update(Text("\n".join(lines), no_wrap=True, overflow="ellipsis"), refresh=True)


def _load_lines(report: LoadReport) -> list[str]:
    columns = ("reads/s", "writes/s", "bytes/s", "conflicts/s")
    totals = zip(_rate_cells(report.total), columns, strict=True)
    keys = [(*_rate_cells(row), shown(row.name)) for row in report.keys]
    prefixes = [(*_rate_cells(row), shown(row.name)) for row in report.prefixes]
    clients = [(*_rate_cells(row), row.address, shown(row.token)) for row in report.clients]
    return [
        "total: " + ", ".join(f"{cell} {name}".replace(" bytes", "") for cell, name in totals),
        *_table((*columns, "key"), keys),
        *_table((*columns, "prefix"), prefixes),
        *_table((*columns, "client", "token"), clients),
    ]


def _rate_cells(rates: Rates) -> tuple[str, ...]:
    reads, writes, conflicts = (
        f"{rate:.1f}" if 0 < rate < 10 else f"{rate:,.0f}"
        for rate in (rates.reads_per_s, rates.writes_per_s, rates.conflicts_per_s)
    )
    return reads, writes, human_bytes(rates.bytes_per_s), conflicts


@click.command(cls=Command, examples=["kvstore du user:"])
@click.argument("prefix", default="")
@_limit_option
@output_option
@cluster_options
def du(*, prefix: str, limit: int, output: str, url: str, timeout: float) -> None:
    """Show the keys and bytes under PREFIX, and the largest keys and slots.

    Keys are grouped by their next part, up to a : or /. Groups beyond --limit are summed as
    "other". Sizes are those of one uncompressed copy of the keys and values. Only keys that your
    token may read are counted.
    """
    raw_prefix = checked_prefix(key_argument(prefix))
    with connect(url, timeout) as client, Bar(stderr_console(), "du", total=1.0) as bar:
        report = run_flow(client, measure, raw_prefix, limit, bar.advance)
    _print(output, report, _size_lines(report), [row.name for row in report.groups])
    if not report.groups_are_exact:
        click.echo(
            f'kvstore: there are over {GROUPS_MAX:,} groups, so "other" may include keys of the '
            "listed groups. Run `kvstore du GROUP` for a group's exact size",
            err=True,
        )


def _size_lines(report: SizeReport) -> list[str]:
    def cells(size: Size, name: object) -> tuple[object, ...]:
        return human_bytes(size.bytes), f"{size.keys:,}", name

    groups = [cells(row, shown(row.name)) for row in report.groups]
    if report.other.keys:
        groups.append(cells(report.other, "(other)"))
    keys = [(human_bytes(row.bytes), shown(row.name)) for row in report.largest_keys]
    return [
        f"total: {human_bytes(report.total.bytes)} in {counted(report.total.keys, 'key')}",
        *_table(("size", "keys", "prefix"), groups),
        *_table(("size", "key"), keys),
        *_table(("size", "keys", "slot"), [cells(row, row.slot) for row in report.largest_slots]),
    ]


def _table(columns: tuple[str, ...], rows: Sequence[Sequence[object]]) -> list[str]:
    return ["", *format_columns(columns, rows)] if rows else []


def _missing_lines(missing: Iterable[MissingNode]) -> list[str]:
    return [f"{each.node} is missing from the report: {each.reason}" for each in missing]


def _print(
    output: str, report: LoadReport | SizeReport, table: list[str], names: list[str | bytes]
) -> None:
    """Print a report in the format of ``--output``, and name the missing nodes on stderr."""
    if output == "json":
        write_line(report_json(report))
    else:
        for line in map(shown, names) if output == "name" else table:
            click.echo(line)
    for line in _missing_lines(report.missing):
        click.echo(f"kvstore: {line}", err=True)
