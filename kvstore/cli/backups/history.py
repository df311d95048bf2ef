"""`kvstore history`: when keys changed, according to a continuous backup."""

import sys
from contextlib import closing
from typing import Any, Final

import click

from kvstore.backup import timeline
from kvstore.backup.folders.opening import open_folder
from kvstore.backup.formats.deltas import time_text
from kvstore.backup.history import History
from kvstore.backup.timeline import PointChanges
from kvstore.cli.backups.output import ERRORS_SHOWN_MAX, warn
from kvstore.cli.backups.points import LATEST, AtOption, PointType
from kvstore.cli.formats import entry_object
from kvstore.cli.help_layout import Command
from kvstore.cli.key_options import PrefixOption
from kvstore.cli.output import ExitStatus, output_option
from kvstore.cli.progress import Display
from kvstore.cli.text import key_argument, preview, shown, write_line
from kvstore.client import Key
from kvstore.errors import CorruptValue
from kvstore.values.json import dump_json

PROGRESS_EVERY_S: Final = 10.0
TERMINAL_PROGRESS_EVERY_S: Final = 0.5

_KINDS: Final = ("created", "changed", "deleted", "expired")
_WIDTHS: Final = {"time": 24, "expires_at": 24, "gap": 3}
_WIDTH_DEFAULT: Final = 7
"""Widths are fixed, because each line is printed as soon as its point has been read."""


@click.command(
    cls=Command,
    examples=[
        "kvstore history ./continuous --prefix user: --since 2h",
        "kvstore history ./continuous --prefix user: --keys --since 5641 --until 5641",
        "kvstore history ./continuous price:42",
    ],
)
@click.argument("folder")
@click.argument("key", required=False)
@click.option("--prefix", cls=PrefixOption, help="Count the changes of the keys with this prefix.")
@click.option(
    "--keys", is_flag=True, help="With --prefix: list each changed key instead of counts."
)
@click.option(
    "--since",
    type=PointType(),
    help="Leave out earlier points: a time such as 2026-12-30T14:05Z, an age such as 2h, or a "
    "point's number.",
)
@click.option("--until", type=PointType(), help="Leave out later points.")
@output_option
def history(
    folder: str,
    key: str | None,
    prefix: str | None,
    keys: bool,
    since: AtOption | None,
    until: AtOption | None,
    output: str,
) -> ExitStatus:
    """List the values of KEY over time, or the points at which keys with a prefix changed.

    FOLDER has a continuous backup. To read or restore the state before a change, pass the line's
    BEFORE as --at. A change that was undone before the next point is not listed.

    The exit status is 1 if nothing is listed, and 2 if files of the period are missing.
    """
    if (key is None) == (prefix is None):
        raise click.UsageError("give either KEY or --prefix. --prefix '' selects all keys")
    if keys and prefix is None:
        raise click.UsageError("--keys requires --prefix instead of KEY")
    missing: list[CorruptValue] = []

    def report_missing(error: CorruptValue) -> None:
        missing.append(error)
        if len(missing) <= ERRORS_SHOWN_MAX:
            warn(str(error))

    name = None if key is None else key_argument(key)
    is_live = sys.stderr.isatty()
    every_s = TERMINAL_PROGRESS_EVERY_S if is_live else PROGRESS_EVERY_S
    progress = Display("reading points: ", is_live=is_live, every_s=every_s, after_s=every_s)
    points = timeline.history(
        folder,
        name,
        prefix=None if prefix is None else key_argument(prefix),
        keys=keys,
        since=_newest_number(folder) if since == LATEST else since,
        until=None if until == LATEST else until,
        progress=lambda fraction: progress.show(f"{fraction:.0%}"),
        on_missing=report_missing,
    )
    is_empty = True
    with closing(progress), closing(points):
        for changes in points:
            progress.close()
            _print(changes, name, output, head=is_empty)
            is_empty = False
    if missing:
        warn("points are missing, so this history is incomplete")
        return ExitStatus.USAGE
    if is_empty and key is None:
        warn(f"no key that begins with {prefix!r} changed between the points of this period")
    elif is_empty:
        warn(f"no point of this period has the key {key!r}. To select a prefix, use --prefix")
    return ExitStatus.NOT_FOUND if is_empty else ExitStatus.OK


def _newest_number(place: str) -> int | None:
    with closing(open_folder(place, warn)) as folder:
        return History(folder).choose(None, warn).number


def _fields(changes: PointChanges, key: Key | None, output: str) -> dict[str, Any]:
    """Return the fields of a line, by the names of their columns."""
    fields = {
        "point": changes.point,
        "time": time_text(changes.time),
        "before": changes.before,
        "gap": changes.gap,
    }
    if changes.key is not None:
        name = changes.key if output == "json" else shown(changes.key)
        return fields | {"change": changes.change, "key": name}
    counts = {kind: getattr(changes, kind) for kind in _KINDS}
    if key is None:
        return fields | counts
    fields["change"] = next(filter(counts.get, _KINDS), "existed")
    entry = changes.entry
    if output == "json":
        return fields | (entry_object(key, entry) if entry else {"key": key})
    return fields | {
        "expires_at": entry and entry.expires_at and time_text(entry.expires_at),
        "value": entry and preview(entry.value, whole=output == "wide"),
    }


def _print(changes: PointChanges, key: Key | None, output: str, *, head: bool) -> None:
    fields = _fields(changes, key, output)
    if output == "json":
        write_line(dump_json(fields))
    elif output == "name":
        name = changes.key or str(changes.point)
        write_line(name if isinstance(name, bytes) else name.encode())
    else:
        widths = [_WIDTHS.get(name, _WIDTH_DEFAULT) for name in fields]
        widths[-1] = 0
        cells = (fields | {"gap": "gap" if fields["gap"] else None}).values()
        rows = [[name.upper().replace("_", "-") for name in fields]] if head else []
        rows.append(["-" if cell in (None, "") else str(cell) for cell in cells])
        for row in rows:
            write_line("  ".join(map(str.ljust, row, widths)).encode())
    sys.stdout.buffer.flush()
