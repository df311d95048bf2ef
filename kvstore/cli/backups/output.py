"""Messages that `kvstore backup` and `kvstore restore` share."""

from typing import Final

import click

from kvstore.backup.formats.metadata import Backup
from kvstore.cli.output import ExitStatus
from kvstore.errors import CorruptValue

ERRORS_SHOWN_MAX: Final = 20
PART_OF_A_TRANSACTION: Final = "only a part of a transaction across slots"


def warn(message: str) -> None:
    """Print a warning."""
    click.echo(f"kvstore: {message}", err=True)


def report_damage(damage: list[CorruptValue], found: Backup) -> ExitStatus:
    """Print the errors of a backup's damaged files, and return the exit status."""
    for error in damage[:ERRORS_SHOWN_MAX]:
        click.echo(f"kvstore: {error}", err=True)
    if damage and found.point:
        click.echo(
            f"{found.name} is damaged: {len(damage):,} of its files. `kvstore backup --check` "
            "shows which other points are affected.",
            err=True,
        )
    elif damage:
        click.echo(
            f"{found.name} is damaged: {len(damage):,} of its files. The next backup writes them "
            "again if the cluster still has their content. In a bucket, delete them first.",
            err=True,
        )
    return ExitStatus.USAGE if damage else ExitStatus.OK
