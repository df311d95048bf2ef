"""`kvstore cp`: copies files and folders to keys, and back."""

from collections.abc import Iterator
from functools import cache
from pathlib import Path, PurePosixPath

import click

from kvstore.cli.files.transfer import OldParts, download, upload
from kvstore.cli.help_layout import Command
from kvstore.cli.output import ExitStatus, cluster_options, connect
from kvstore.cli.progress import TransferBar
from kvstore.cli.text import key_argument
from kvstore.client import Client
from kvstore.client.small_files import SmallWrites, open_ahead
from kvstore.common.store_paths import PREFIX, check_names_no_cluster, key_of
from kvstore.errors import BadRequest
from kvstore.models.files import files_below
from kvstore.system.files import can_be_path, ignores_case
from kvstore.system.paths import is_dir


@click.command(
    cls=Command,
    examples=["kvstore cp logo.png kv://logo", "kvstore cp -r ./checkpoints kv://runs/7/"],
)
@cluster_options
@click.option("-r", "recursive", is_flag=True, help="Copy folders, or all keys under a prefix.")
@click.option(
    "--all", "all_keys", is_flag=True, help="Let a folder be copied to kv://, without a prefix."
)
@click.argument("source")
@click.argument("target")
def cp(
    url: str, timeout: float, recursive: bool, all_keys: bool, source: str, target: str
) -> ExitStatus:
    """Copy a file to a key, or a key to a file. Keys are written as kv://KEY or kv:KEY.

    With -r, copy a folder to kv://PREFIX/, or kv://PREFIX/ to a folder. Each file corresponds to
    one key that begins with PREFIX/.

    If you repeat an interrupted command, a partly copied large file is resumed. Files that were
    already complete are copied again.
    """
    keys = [key for key in map(key_of, (source, target)) if key is not None]
    if len(keys) != 1:
        raise BadRequest(
            "one of SOURCE and TARGET must be a key, written as kv://KEY, and the other a file"
        )
    [named] = keys
    to_key = key_of(target) is not None
    if to_key and is_dir(Path(source)):
        _check_folder_upload(source, named, recursive=recursive, all_keys=all_keys)
    count = 0
    left_out = list[str]()
    written: dict[str, str] = {}
    with connect(url, timeout) as client, TransferBar() as bar:
        if to_key:
            if target.startswith(PREFIX):  # kv:KEY cannot be mistaken for an address
                check_names_no_cluster(named, client._core.table.seeds)
            small = SmallWrites(client)
            for path, key in _files(Path(source), named, left_out):
                if (size := small.add_file(key_argument(key), path)) is None:
                    upload(client, path, key_argument(key), bar)
                else:
                    bar.begin(path.name, size, size)
                count += 1
            small.flush()
        else:
            old_parts = OldParts()
            is_caseless = cache(ignores_case)  # it creates a file
            files = _keys(client, named, Path(target), recursive=recursive)
            for key, path, opened in open_ahead(client, files):
                _make_folder(path.parent, key)
                if recursive and is_caseless(path.parent):
                    other = written.setdefault(str(path).casefold(), key)
                    if other != key:
                        raise BadRequest(
                            f"{other!r} and {key!r} would be the same file on this disk"
                        )
                try:
                    download(client, key_argument(key), path, bar, old_parts, opened)
                except FileNotFoundError:
                    click.echo(f"kvstore: there is no key {key!r}", err=True)
                    return ExitStatus.NOT_FOUND
                count += 1
    for why in left_out:
        click.echo(f"left out: {why}", err=True)
    if not count:
        click.echo(f"kvstore: there is nothing under {source}", err=True)
        return ExitStatus.NOT_FOUND
    click.echo(f"{count:,} copied", err=True)
    return ExitStatus.USAGE if left_out else ExitStatus.OK


def _check_folder_upload(source: str, prefix: str, *, recursive: bool, all_keys: bool) -> None:
    """Refuse to upload a folder without ``-r``, or if a script's variable may have been unset."""
    if not source:
        raise BadRequest("SOURCE is empty; nothing was copied. For the working directory, write .")
    if not recursive:
        raise BadRequest(f"{source} is a folder: copy it with -r")
    if not prefix and not all_keys:
        raise BadRequest(
            "the prefix in TARGET is empty, so the files could overwrite any key; nothing was "
            "copied. If you want that, add --all"
        )


def _make_folder(folder: Path, key: str) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except (FileExistsError, NotADirectoryError) as error:
        raise BadRequest(
            f"the key {key!r} needs the folder {folder}, but there is a file with that name"
        ) from error
    except OSError as error:
        raise BadRequest(f"cannot create the folder {folder}: {error.strerror}") from error


def _files(source: Path, target: str, left_out: list[str]) -> Iterator[tuple[Path, str]]:
    """Yield each file to upload with its key. Append a message to ``left_out`` for each skip."""
    if not is_dir(source):
        yield source, target + source.name if target.endswith("/") or not target else target
        return
    prefix = target if target.endswith("/") or not target else f"{target}/"
    for path in files_below(source, left_out.append):
        yield path, prefix + path.relative_to(source).as_posix()


def _keys(
    client: Client, source: str, target: Path, *, recursive: bool
) -> Iterator[tuple[str, Path]]:
    """Yield each key to download with the path of its target file.

    Raises:
        BadRequest: a key would become a file outside the folder.
    """
    if not recursive:
        name = PurePosixPath(source).name
        if is_dir(target) and not can_be_path(name):
            raise BadRequest(f"the key {source!r} cannot be used as a file name in {target}")
        yield source, target / name if is_dir(target) else target
        return
    prefix = source if source.endswith("/") or not source else f"{source}/"
    cursor: str | None = None
    while True:
        page = client.scan_page(prefix, limit=1_000, cursor=cursor, values=False)
        for key in page.keys:
            name = key.removeprefix(prefix) if isinstance(key, str) else ""
            if {"", ".", ".."} & set(name.split("/")) or not can_be_path(name):
                raise BadRequest(f"the key {key!r} cannot be used as a file name in {target}")
            yield str(key), target / name
        cursor = page.cursor
        if cursor is None:
            return
