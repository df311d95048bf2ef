"""The options with which `get`, `scan` and `dump` read a backup instead of a store."""

from typing import TYPE_CHECKING, Any

import click

from kvstore.errors import BadRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.backup.opened import BackupClient


def backup_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options ``--backup``, ``--name`` and ``--at``, for `chosen_backup`."""
    command = click.option(
        "--at",
        metavar="POINT",
        help="With --backup: a time such as 2026-12-30T14:05Z, an age such as 10m, or a point's "
        "number.  [default: the newest]",
    )(command)
    command = click.option(
        "--name",
        default="",
        help="With --backup: one of the backups that `kvstore backup --list` shows.  "
        "[default: the newest]",
    )(command)
    return click.option(
        "--backup", metavar="FOLDER", help="Read the backup in FOLDER instead of --url."
    )(command)


def chosen_backup(
    folder: str | None, name: str, at: str | None, timeout: float
) -> BackupClient | None:
    """Open the backup that the options select, and print which it is. Return None without one."""
    if folder is None:
        if name or at is not None:
            option = "--name" if name else "--at"
            raise BadRequest(
                f"{option} needs --backup FOLDER, because the store keeps no old values"
            )
        return None
    if name and at is not None:
        raise BadRequest("--name cannot be combined with --at: each selects a backup")
    # Imported here, because they take longer than a whole `kvstore get`.
    from kvstore.backup.formats.deltas import time_text
    from kvstore.backup.opened import open_backup
    from kvstore.cli.backups.points import LATEST, PointType

    point = PointType().convert(LATEST if at is None else at, None, None)
    client = open_backup(
        folder, name=name, at=None if isinstance(point, str) else point, timeout=timeout
    )
    what = "the backup" if client.point is None else f"point {client.point}"
    click.echo(f"reading {what} ({time_text(client.taken_at)})", err=True)
    return client
