"""Start, watch and stop the server processes of other stores."""

import pwd
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tests.bench.common.loops import PhaseFailed
from tests.bench.compare.store import Store
from tests.support.local_clusters import stop

STOP_TIMEOUT_S: Final = 20.0
POLL_S: Final = 0.05
LOG_LINES_SHOWN: Final = 5


class Processes:
    """The running server processes of one store, optionally under another user."""

    def __init__(self, directory: Path, user: str | None = None) -> None:
        self._user = user
        self._directory = directory
        self._running: list[tuple[subprocess.Popen[bytes], Path]] = []

    @property
    def pids(self) -> list[int]:
        """The process ids, in the order of their start."""
        return [process.pid for process, _ in self._running]

    def start(self, name: str, command: list[str]) -> None:
        """Start a process. Its output goes to ``name.log``."""
        log_path = self._directory / f"{name}.log"
        with log_path.open("ab") as log:
            # In its own session, the process does not receive the terminal's Ctrl-C. We do, and
            # then stop the process cleanly.
            process = subprocess.Popen(
                command,
                cwd=self._directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                **as_user(self._user),
            )
        self._running.append((process, log_path))

    def wait_until(self, ready: Callable[[], bool], timeout_s: float) -> None:
        """Wait until `ready` returns true.

        Raises:
            PhaseFailed: A process ended, or the time is over. The message has the ends of the logs.
        """
        deadline = time.monotonic() + timeout_s
        while not ready():
            for process, log_path in self._running:
                if process.poll() is not None:
                    raise PhaseFailed(
                        f"{process.args!r} ended with status {process.returncode}; the end of its "
                        f"log:\n{tail(log_path)}"
                    )
            if time.monotonic() > deadline:
                logs = "\n".join(f"{path.name}:\n{tail(path)}" for _, path in self._running)
                raise PhaseFailed(f"not ready after {timeout_s:.0f} s; the logs end with\n{logs}")
            time.sleep(POLL_S)

    def stop(self) -> None:
        """Stop all processes cleanly, and kill those that do not end in time."""
        for process, _ in self._running:
            process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for process, _ in self._running:
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._running.clear()

    def kill(self) -> None:
        """Kill all processes at once."""
        for process, _ in self._running:
            process.kill()
        for process, _ in self._running:
            process.wait()
        self._running.clear()


def as_user(name: str | None) -> dict[str, Any]:
    """Return the arguments with which `subprocess` runs a program as this user, if one is given."""
    if name is None:
        return {}
    return {"user": name, "group": pwd.getpwnam(name).pw_gid, "extra_groups": []}


@contextmanager
def stopping(store: Store) -> Iterator[None]:
    """Stop the store at the end of the block, also after an error."""
    try:
        yield
    finally:
        stop(store)


@contextmanager
def new_folder(directory: Path) -> Iterator[Path]:
    """Give the block an empty folder for a store, and delete it with its data afterwards."""
    with tempfile.TemporaryDirectory(dir=directory, ignore_cleanup_errors=True) as folder:
        yield Path(folder)


def tail(path: Path) -> str:
    """Return the last lines of a log, indented."""
    lines = path.read_text(errors="replace").splitlines()
    return "\n".join(f"    {line}" for line in lines[-LOG_LINES_SHOWN:])
