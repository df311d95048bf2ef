"""The owner process of a shared store."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from kvstore.common.shared_directory import has_owner
from tests.support.waiting import wait_for


def owner_of(directory: Path) -> int:
    """Return the process id of the owner that has the store open."""
    return int((directory / "PID").read_text())


def wait_until_free(directory: Path) -> None:
    wait_for(lambda: not has_owner(str(directory)), "the owner ends")


def kill_owner(directory: Path) -> None:
    os.kill(owner_of(directory), signal.SIGKILL)


def end_owner(directory: Path) -> None:
    """End the owner, if there is one, sooner than it would by itself."""
    if directory.is_dir() and has_owner(str(directory)):
        with suppress(FileNotFoundError, ProcessLookupError):
            os.kill(owner_of(directory), signal.SIGTERM)
        wait_until_free(directory)
