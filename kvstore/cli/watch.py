"""`kvstore watch`: print each change to the keys under a prefix, until Ctrl-C."""

import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click

from kvstore.cli.formats import entry_object
from kvstore.cli.help_layout import Command
from kvstore.cli.output import cluster_options, connect, output_option
from kvstore.cli.text import key_argument, preview, shown, write_line
from kvstore.client import Watch, WatchEvent
from kvstore.client.scanning.walk import slots_named
from kvstore.errors import BadRequest, CorruptValue, SetupError
from kvstore.system.files import replacing
from kvstore.values.json import dump_json

SAVE_INTERVAL_S: Final = 1.0
"""How often the position is written to the file of --resume."""


@click.command(cls=Command, examples=["kvstore watch user: -o json"])
@cluster_options
@output_option
@click.argument("prefix", default="")
@click.option(
    "--limit", type=click.IntRange(min=1), metavar="COUNT", help="Stop after this many changes."
)
@click.option(
    "--resume",
    "resume_file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Keep the position in FILE, and continue from there next time.",
)
@click.option(
    "--skip-stopped",
    is_flag=True,
    help="Start even if some slots do not respond, and add them when they do.",
)
def watch(
    url: str,
    timeout: float,
    output: str,
    prefix: str,
    limit: int | None,
    resume_file: Path | None,
    skip_stopped: bool,
) -> None:
    """Print each change to the keys that begin with PREFIX, or to all keys, until Ctrl-C.

    Each change is printed once, even if nodes fail. Its type is "put", "delete", "superseded" (the
    key changed again before this change could be sent) or "reset" (changes were missed; the current
    keys follow).

    -o json prints one JSON object per line. -o name prints only the keys. On a terminal, long
    values are shortened, except with -o wide, which adds their versions.

    After `kill -9`, --resume can print the last second's changes again.
    """
    with (
        connect(url, timeout) as client,
        client.watch(
            key_argument(prefix), resume=_saved_token(resume_file), skip_stopped=skip_stopped
        ) as events,
        suppress(KeyboardInterrupt),
    ):
        position = _Position(resume_file)
        position.save(events)  # an interruption from here on loses no change
        missing = events.missing_slots
        without = f", for now without {slots_named(missing)}" if missing else ""
        click.echo(f"kvstore: watching {prefix!r}{without}", err=True)
        printed: WatchEvent | None = None
        try:
            left = limit
            while left is None or left > 0:
                event = events.poll(SAVE_INTERVAL_S)
                if event is not None:
                    _print_event(event, output)
                    printed = event
                    left = None if left is None else left - 1
                if position.is_old:
                    position.save(events)
        except CorruptValue:  # the error names the key; without this the next run would fail again
            position.save(events)
            raise
        finally:
            if printed is not None:
                with suppress(BadRequest):  # a later event was received, but not printed
                    position.save(printed)


class _Position:
    """Keeps a watch's resume token in the ``--resume`` file.

    A token is saved only after all events up to it have been printed.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._saved_at = 0.0
        self._saved = ""

    @property
    def is_old(self) -> bool:
        """Whether `SAVE_INTERVAL_S` has passed since the watch's resume token was last saved."""
        return time.monotonic() - self._saved_at >= SAVE_INTERVAL_S

    def save(self, latest: Watch | WatchEvent) -> None:
        """Write the resume token of ``latest`` to the ``--resume`` file, if that option is given.

        If ``latest`` is an event, a later watch resumes just after that event. If it is a `Watch`,
        a later watch resumes after all events that ``latest`` has returned so far.

        Raises:
            BadRequest: ``latest`` is an event, but not the last one that its watch has returned.
            SetupError: The file cannot be written.
        """
        if self._path is None:
            return
        self._saved_at = time.monotonic()
        token = latest.token
        if token != self._saved:
            sys.stdout.flush()
            try:
                with replacing(self._path) as file:
                    file.write(token.encode())
            except OSError as error:
                raise SetupError(f"cannot write {self._path}.new: {error.strerror}") from error
            self._saved = token


def _saved_token(path: Path | None) -> str | None:
    if path is None:
        return None
    try:
        return path.read_text().strip() or None
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError) as error:
        raise BadRequest(f"cannot read {path}: {error}") from error


def _print_event(event: WatchEvent, output: str) -> None:
    if output == "json":
        write_line(dump_json(_fields(event)))
    elif output == "name":
        write_line(event.key if isinstance(event.key, bytes) else event.key.encode())
    else:
        wide = output == "wide"
        value = preview(event.value, whole=wide) if event.type == "put" else ""
        key = shown(event.key)
        about = [key, event.version, value] if wide else [key, value]
        write_line("  ".join([f"{event.type:<10}", *about]).rstrip().encode(errors="replace"))
    sys.stdout.buffer.flush()


def _fields(event: WatchEvent) -> dict[str, Any]:
    """Convert a watch event to the dict that `-o json` prints."""
    if event.type == "reset":
        return {"type": "reset", "slots": sorted(event.slots)}
    about = entry_object(event.key, event) if event.type == "put" else {"key": event.key}
    return {"type": event.type, **about, "version": event.version}
