"""`kvstore restore`: writes the keys of a backup into a store."""

from __future__ import annotations

from contextlib import ExitStack, closing
from functools import partial
from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource
from msgspec import UNSET

from kvstore.backup.catalog import check_confirmed, check_date, read_backup
from kvstore.backup.folders.opening import open_folder
from kvstore.backup.history import is_continuous
from kvstore.backup.reader import Reader
from kvstore.backup.restoring import Choice, Restoring
from kvstore.cli.backups.output import PART_OF_A_TRANSACTION, report_damage, warn
from kvstore.cli.backups.points import AtOption, PointType, read_point
from kvstore.cli.backups.restore_output import (
    keys_text,
    print_preview,
    quoted,
    report_skipped,
    warn_of_no_keys,
    warn_of_redis,
)
from kvstore.cli.confirmation import confirm, target_of
from kvstore.cli.files.bulk import slot_count_of
from kvstore.cli.help_layout import Command
from kvstore.cli.key_options import PrefixOption
from kvstore.cli.output import ExitStatus, cluster_options, connect, output_option, stderr_console
from kvstore.cli.progress import Bar
from kvstore.cli.text import key_argument
from kvstore.client.address import parse_url
from kvstore.client.scanning.walk import checked_prefix
from kvstore.errors import BadRequest, KVError

if TYPE_CHECKING:
    from kvstore.backup.folders.protocol import BackupFolder
    from kvstore.backup.formats.metadata import Backup
    from kvstore.backup.preview import Preview
    from kvstore.backup.surplus import Surplus
    from kvstore.client import Client

KEYS_SHOWN_MAX: Final = 5


@click.command(
    cls=Command,
    examples=[
        "kvstore restore ./backups",
        "kvstore restore ./backups --prefix user: --dry-run",
        "kvstore restore ./backups --prefix user: --replace",
        "kvstore restore ./continuous --at 10m --prefix user:",
    ],
)
@cluster_options
@click.argument("folder")
@click.option("--name", default="", help="The backup to restore.  [default: the newest]")
@click.option(
    "--at",
    type=PointType(),
    help="The point of a continuous backup: a time such as 2026-12-30T14:05Z, an age such as 10m, "
    "a point's number, or (into another store) latest.",
)
@click.option("--prefix", cls=PrefixOption, default="", help="Restore only keys with this prefix.")
@click.option("--into", default="", metavar="PREFIX", help="Add this prefix to each restored key.")
@click.option("--replace", is_flag=True, help="Overwrite existing keys.")
@click.option(
    "--exact", is_flag=True, help="Like --replace, and also delete keys that are not in the backup."
)
@click.option("--yes", is_flag=True, help="With --exact: do not ask for confirmation.")
@click.option(
    "--dry-run",
    is_flag=True,
    help="Write nothing. Count the keys that would be created, overwritten and deleted.",
)
@output_option
def restore(
    url: str,
    timeout: float,
    folder: str,
    name: str,
    at: AtOption | None,
    prefix: str,
    into: str,
    replace: bool,
    exact: bool,
    yes: bool,
    dry_run: bool,
    output: str,
) -> ExitStatus:
    """Restore the keys of a backup into a cluster of any size, or a directory.

    Existing keys are left alone by default. Every other key of the backup returns, also if it was
    deleted on purpose: revoked sessions, erased customers, finished jobs. To undo a mistaken
    delete, select its keys with --prefix, and check the effect with --dry-run first.

    To resume an interrupted restore, run the same command again. Replace an age in --at with the
    number of the point that it selected.

    For locks, queues and the keys that --exact keeps, see docs/reference/backups.md.
    """
    if yes and not exact:
        raise click.UsageError("--yes requires --exact")
    if name and at is not None:
        raise click.UsageError("--name and --at cannot be combined")
    output_source = click.get_current_context().get_parameter_source("output")
    if output_source is ParameterSource.COMMANDLINE and not dry_run:
        raise click.UsageError("--output requires --dry-run")
    only, before = (checked_prefix(key_argument(text)) for text in (prefix, into))
    choice = Choice(only, before, replace=replace or exact)
    with ExitStack() as stack:
        place = stack.enter_context(closing(open_folder(folder, warn)))
        if at is not None or (not name and is_continuous(place)):
            client = stack.enter_context(connect(url, timeout))
            slot_count = slot_count_of(client)  # also fetches the cluster's id
            found = read_point(place, at, client, parse_url(url, timeout=timeout))
        else:
            found = read_backup(place, name, warn)
            check_date(found, warn)
            check_confirmed(found, warn, name)
            client = stack.enter_context(connect(url, timeout))
            slot_count = slot_count_of(client)
        surplus = _find_surplus(stack, place, found, client, choice) if exact else None
        job: Preview | Restoring
        if dry_run:
            job = _dry_run(Reader(place, found), client, choice, surplus, output)
        elif surplus is None or _confirm(surplus, client, choice.target, is_sure=yes):
            job = Restoring(place, found, client, choice, surplus.now_ms if surplus else None)
            _restore(job, found)
            if surplus is not None and job.damage:
                warn("nothing was deleted, because the backup is damaged")
            elif surplus is not None:
                _delete(surplus)
        else:
            return ExitStatus.OK
    if slot_count != found.slot_count:
        slots = "one slot" if found.slot_count == 1 else f"{found.slot_count:,} slots"
        click.echo(
            f"the backup is of a cluster with {slots}, and this cluster has "
            f"{slot_count:,}. Scans list the keys in a different order here, so restart them "
            "without their saved cursors. To keep the order, restore into a cluster that was "
            f"created with --slot-count {found.slot_count}",
            err=True,
        )
    if not exact and not job.counts.total() and not job.damage:
        warn_of_no_keys(found.name, choice.prefix)
    report_skipped(job.counts, choice)
    warn_of_redis(job.redis_databases, choice, is_exact=exact)
    return report_damage([*job.damage.values()], found)


def _find_surplus(
    stack: ExitStack, place: BackupFolder, found: Backup, client: Client, choice: Choice
) -> Surplus:
    """Find the keys that ``--exact`` deletes. Their list exists until ``stack`` is closed."""
    # Imported here, so that a Python without SQLite can do a plain restore.
    from kvstore.backup.surplus import Surplus, temporary_database

    surplus = Surplus(stack.enter_context(temporary_database()), place, client, choice)
    _compare(surplus, found, slot_count_of(client))
    if not surplus.selected:
        warn_of_no_keys(found.name, choice.prefix)
    return surplus


def _dry_run(
    reader: Reader, client: Client, choice: Choice, surplus: Surplus | None, output: str
) -> Preview:
    """Print what the restore would change."""
    from kvstore.backup.preview import Preview
    from kvstore.backup.surplus import temporary_database

    name = reader.backup.name
    with temporary_database() as database:
        preview = Preview(database, reader, client, choice, surplus.now_ms if surplus else None)
        with Bar(stderr_console(), "finding existing keys", 1.0, "slot") as bar:
            preview.list_cluster(slot_count_of(client), partial(bar.advance, 1))
        with Bar(stderr_console(), f"reading {name}", 1.0) as bar:
            preview.compare(surplus.keys() if surplus else (), bar.advance)
        print_preview(preview, name, output)
    return preview


def _restore(job: Restoring, found: Backup) -> None:
    """Restore the keys, and warn if a transaction may have been restored only partially."""

    def note_split(cause: str) -> None:
        if found.transactions is not UNSET:
            click.echo(f"kvstore: {cause}, the cluster may have {PART_OF_A_TRANSACTION}", err=True)

    try:
        with Bar(stderr_console(), f"restoring {found.name}", 1.0) as bar:
            job.run(bar.advance)
    except (KVError, KeyboardInterrupt):
        note_split("until the same command has completed this restore")
        raise
    if job.damage:
        note_split("because the backup is damaged")
    elif found.is_partial:
        note_split("because the backup is partial")


def _compare(surplus: Surplus, found: Backup, slot_count: int) -> None:
    """Find the keys that ``restore --exact`` must delete, and record them in ``surplus``.

    These are the keys that the cluster has and the backup lacks. ``found`` is the backup, and
    ``slot_count`` is the cluster's number of slots. Nothing is deleted yet.

    Raises:
        BadRequest: the backup is partial or damaged, so these keys cannot be determined.
    """
    refusal = (
        "nothing was deleted or restored. Without --exact, the keys that the backup still has can "
        "be restored"
    )
    if found.is_partial:
        raise BadRequest(f"--exact needs a complete backup, and {found.name} is partial: {refusal}")
    with Bar(stderr_console(), "listing the cluster's keys", 1.0, "slot") as bar:
        surplus.list_cluster(slot_count, partial(bar.advance, 1))
    with Bar(stderr_console(), f"checking {found.name}", 1.0, "file") as bar:
        damage = surplus.subtract(found, partial(bar.advance, 1))
    if damage:
        report_damage(damage, found)
        raise BadRequest(f"--exact needs an intact backup: {refusal}")


def _confirm(surplus: Surplus, client: Client, prefix: bytes, *, is_sure: bool) -> bool:
    """Print how many keys will be deleted, and return whether the user confirms.

    Raises:
        BadRequest: confirmation is needed, but stdin is not a terminal.
    """
    below = f" with the prefix {quoted(prefix)}" if prefix else ""
    examples = [quoted(key) for key in surplus.examples(KEYS_SHOWN_MAX)]
    if surplus.count > len(examples):
        examples.append("...")
    listed = f": {', '.join(examples)}" if examples else ""
    click.echo(
        f"the backup lacks {keys_text(surplus.count)} of the cluster{below}{listed}", err=True
    )
    if is_sure:
        return True
    refusal = "nothing was deleted or restored: add --yes to proceed without confirmation"
    question = (
        f"Delete {keys_text(surplus.count)}, and replace the others{below} with the backup's?"
    )
    return confirm(question, target_of(client), refusal=refusal)


def _delete(surplus: Surplus) -> None:
    with Bar(stderr_console(), "deleting", 1.0) as bar:
        deleted = surplus.delete(bar.advance)
    click.echo(f"deleted {keys_text(deleted)}", err=True)
    if changed := surplus.count - deleted:
        click.echo(f"kept {keys_text(changed)} that changed after being counted", err=True)
