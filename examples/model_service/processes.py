"""Python processes that end with this one, and can be killed like a machine."""

import json
import subprocess
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self

import psutil

if TYPE_CHECKING:
    from pathlib import Path

STOP_S = 15
"""Time for processes to end cleanly, before they are killed."""


class Process:
    """A Python module that runs beside this program, with its log in a file."""

    def __init__(self, name: str, log: Path, command: tuple[str, ...]) -> None:
        self.name = name
        self.log = log
        with log.open("ab") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-m", *command],
                stdout=output,
                stderr=output,
                start_new_session=True,  # Ctrl-C is for this program, which then ends the others
            )

    @property
    def has_ended(self) -> bool:
        """Whether the process has ended, well or not."""
        return self._process.poll() is not None

    @property
    def failure(self) -> str | None:
        """A message about the error that ended the process; None if there was none."""
        if not self._process.poll():
            return None
        last = "\n".join(self.log.read_text(errors="replace").splitlines()[-5:])
        return f"{self.name} ended with status {self._process.returncode}. {self.log} ends:\n{last}"

    def kill(self) -> None:
        """Kill it with its children, as when their machine dies."""
        if not self.has_ended:
            parent = psutil.Process(self._process.pid)
            for each in (parent, *parent.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
            self._process.wait()

    def kill_last_child(self) -> None:
        """Kill the process that it has started, or the one that this one has started."""
        psutil.Process(self._process.pid).children(recursive=True)[-1].kill()

    def said(self, event: str) -> dict[str, Any]:
        """Return the newest line of its log about an event, or nothing."""
        lines = self.log.read_text(errors="replace").splitlines()
        found = [line for line in lines if f'"event": "{event}"' in line]
        return dict(json.loads(found[-1])) if found else {}

    def terminate(self) -> None:
        """Ask it to end."""
        self._process.terminate()

    def wait(self) -> None:
        """Return when it has ended; kill it if that takes too long."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(STOP_S)
        self.kill()


class Processes:
    """Starts processes, and ends them at the end of an ``with``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._started: list[Process] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        for process in self._started:
            process.terminate()
        for process in self._started:
            process.wait()

    def start(self, name: str, *command: str) -> Process:
        """Run a module with its arguments; the log is in ``NAME.log``."""
        process = Process(name, self._folder / f"{name}.log", command)
        self._started.append(process)
        return process
