"""Lists, checks and chooses the points of a continuous backup, for `backup` and `restore`."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, Literal

import click

from kvstore.backup.continuous.verifying import verify
from kvstore.backup.folders.protocol import BackupFolder
from kvstore.backup.formats.deltas import Point, read_marker, time_text, unix_time_advice
from kvstore.backup.formats.metadata import Backup
from kvstore.backup.history import Base, History
from kvstore.backup.overlay import merge
from kvstore.cli.backups.output import ERRORS_SHOWN_MAX, warn
from kvstore.cli.backups.restore_output import keys_text
from kvstore.cli.output import Duration, ExitStatus, print_json, stderr_console
from kvstore.cli.progress import Bar
from kvstore.client import Client
from kvstore.client.lowlevel import Target, cluster_id_of, cluster_time, datetime_of, run_flow
from kvstore.errors import BadRequest, SetupError, Unavailable

LATEST: Final = "latest"
AtOption = datetime | timedelta | int | Literal["latest"]


class PointType(click.ParamType):  # type: ignore[type-arg]
    """The option ``--at``."""

    name = "point"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> AtOption:
        """Parse a time with a zone, an age, a number or ``latest``."""
        text = str(value)
        if text == LATEST:
            return LATEST
        if text.isdecimal():
            return int(text)
        with suppress(ValueError):
            time = datetime.fromisoformat(text)
            if time.tzinfo is None:
                self.fail(
                    f"{text} has no time zone: write {time.isoformat()}Z for UTC, or "
                    f"{time.astimezone().isoformat()} for this machine's zone"
                )
            return time
        if text[-1:].isalpha():
            with suppress(click.BadParameter, OverflowError):
                age = timedelta(seconds=Duration().convert(text, param, ctx))
                if age < datetime.now(UTC) - datetime.min.replace(tzinfo=UTC):
                    return age
        with suppress(ValueError):
            if advice := unix_time_advice(float(text)):
                self.fail(f"{text} is not a point's number. {advice}")
        self.fail(
            f"{text!r} is not a time such as 2026-12-30T14:05Z, an age such as 10m, a point's "
            f"number, or {LATEST}"
        )


def list_points(folder: BackupFolder, output: str) -> None:
    """Print the ranges of time that can be restored, in the format of ``--output``."""
    history = History(folder)
    for error in history.damage()[:ERRORS_SHOWN_MAX]:
        warn(str(error))
    if output == "json":
        print_json(_ranges_document(history))
    elif output == "name":
        for name in history.backups:
            click.echo(name)
    else:
        click.echo(_ranges_text(history))


def check_points(folder: BackupFolder) -> ExitStatus:
    """Verify all points, and print the result."""
    history = History(folder)
    with Bar(stderr_console(), f"checking {folder}", 1.0, "file") as bar:
        errors = verify(history, partial(bar.advance, 1))
    if not errors:
        click.echo(f"intact:\n{_ranges_text(history)}")
        return ExitStatus.OK
    for error in errors[:ERRORS_SHOWN_MAX]:
        warn(error)
    if read_marker(folder) != history.marker:
        warn("old points were deleted during this check: run it again")
    else:
        warn(
            f"{folder} is damaged. To get intact points from now on, delete the damaged files "
            "and restart the backup"
        )
    return ExitStatus.USAGE


def _ranges(history: History) -> list[tuple[Sequence[Point], list[Base]]]:
    """Return the ranges of restorable points, each with its bases."""
    if not history.restorable:
        raise SetupError(f"{history.folder} has no point that can be restored")
    return [
        (points, [base for base in history.bases.values() if points[0] <= base.point <= points[-1]])
        for points in history.ranges()
    ]


def _only_by_name(history: History) -> list[str]:
    """Return the names of the backups that are not the base of a current point."""
    backups = history.backups.items()
    return [name for name, point in backups if point is None or point.id not in history.bases]


def _ranges_document(history: History) -> dict[str, object]:
    def described(point: Point) -> dict[str, object]:
        return {"point": point.number, "taken_at": time_text(point.taken_at)}

    ranges = [
        {
            "first": described(points[0]),
            "last": described(points[-1]),
            "bases": [
                {**described(base.point), "name": base.name, "keys": base.keys} for base in bases
            ],
        }
        for points, bases in _ranges(history)
    ]
    return {"ranges": ranges, "only_by_name": _only_by_name(history)}


def _ranges_text(history: History) -> str:
    lines: list[str] = []
    for points, bases in _ranges(history):
        first = points[0]
        last = points[-1]
        if lines:
            lines.append("(gap)")
        times = f"{time_text(first.taken_at)} to {time_text(last.taken_at)}"
        lines.append(f"{times}  points {first.number} to {last.number}")
        lines += [
            f"  base at point {base.point.number}: {keys_text(base.keys)}, {base.name}"
            for base in bases
        ]
    if (newest := history.points[-1]) not in history.restorable:
        lines.append(f"(the later points, up to {newest.number}, lack their base or a delta)")
    else:
        lines.append(
            f"(no changes have been saved since point {newest.number}: `kvstore status` shows "
            "whether the backup is running)"
        )
    lines += [f"only with --name: {name}" for name in _only_by_name(history)]
    return "\n".join(lines)


def read_point(
    folder: BackupFolder, at: AtOption | None, client: Client, store: Target
) -> tuple[int, Backup]:
    """Choose the point to restore into the store of ``client``, and print it.

    Return its number, and its base with the deltas merged.
    """
    history = History(folder)
    is_same_store = cluster_id_of(client) == history.cluster_id
    if at is None:
        raise BadRequest(
            "the newest point may already contain the mistake, so choose one with --at: a time, "
            f"an age such as 10m, a number, or `latest` for a new store\n{_ranges_text(history)}"
        )
    if at == LATEST and is_same_store:
        raise BadRequest(
            "--at latest is only for restoring into another store: here, the newest point may "
            "contain the mistake, or half of an interrupted restore. Choose a time or a number\n"
            + _ranges_text(history)
        )
    now_ms = run_flow(client, cluster_time)  # the points are dated by it, and not by this machine
    now = datetime_of(now_ms) if now_ms else datetime.now(UTC)
    if isinstance(at, timedelta):
        if not now_ms:
            raise Unavailable(
                "--at cannot be an age, because the cluster does not know the time: its clocks "
                "disagree, or most machines are down. Choose a time or a number\n"
                + _ranges_text(history)
            )
        at = now - at
    point = history.choose(None if isinstance(at, str) else at, warn, now)
    age_s = round((now - point.taken_at).total_seconds())
    age = f"{timedelta(seconds=abs(age_s))} {'ago' if age_s >= 0 else 'in the future'}"
    click.echo(f"using {point}, taken {age}. To choose it again: --at {point.number}", err=True)
    if not is_same_store:
        click.echo("advice: this is another store, so its backups need a new folder", err=True)
    merged = _merged(history, point)
    is_newest = point == history.points[-1]
    if is_same_store and is_newest and isinstance(at, datetime) and at > point.taken_at:
        from kvstore.cli.backups.activity import check_later_time  # slow to import

        check_later_time(at, history, merged, client, store)
    return point.number, merged


def _merged(history: History, point: Point) -> Backup:
    base, deltas = history.chain_to(point)
    if not deltas:  # no progress bar
        return merge(history, base, deltas)
    with Bar(stderr_console(), "merging changes", 1.0, "point") as bar:
        return merge(history, base, deltas, partial(bar.advance, 1))
