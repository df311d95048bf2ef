"""Runs `kvstore up` for tests, with or without a terminal."""

import os
import pty
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.local_clusters import free_ports


class Up:
    """A running `kvstore up` and its output."""

    def __init__(
        self,
        directory: Path,
        *arguments: str,
        terminal: bool = False,
        slot_count: int = 256,
        port: int | None = None,
        cwd: Path | None = None,
    ) -> None:
        self.port = port or free_ports(8)  # three nodes, and one that is added
        self.url = f"kv://127.0.0.1:{self.port}"
        self.page = f"http://127.0.0.1:{self.port + 4}/"
        command = [
            *(sys.executable, "-P", "-m", "kvstore", "up", "--dir", str(directory)),
            *("--port", str(self.port), "--http-port", str(self.port + 4), *arguments),
        ]
        ours, theirs = pty.openpty() if terminal else os.pipe()
        self.output = ours
        environment = {**os.environ, "TERM": "xterm", "COLUMNS": "120"}
        environment["KVSTORE_SLOT_COUNT"] = str(slot_count)
        self.process = subprocess.Popen(
            command,
            stdin=theirs if terminal else subprocess.DEVNULL,
            stdout=theirs,
            stderr=theirs,
            env=environment,
            cwd=cwd,
            start_new_session=True,
        )
        os.close(theirs)
        self.text = ""
        self._open = True

    def close(self) -> None:
        """Close the output, so that further writes to it fail."""
        if self._open:
            self._open = False
            os.close(self.output)

    def wait_for(self, what: str, timeout_s: float = 120.0) -> None:
        """Wait until a regular expression matches the output."""
        deadline = time.monotonic() + timeout_s
        while not re.search(what, self.text):
            assert time.monotonic() < deadline, f"{what!r} does not come after:\n{self.text}"
            if select.select([self.output], [], [], 0.2)[0]:
                try:
                    read = os.read(self.output, 65_536)
                except OSError:
                    read = b""
                assert read, f"{what!r} was not printed:\n{self.text}"
                self.text += read.decode(errors="replace")

    def press(self, keys: str) -> None:
        for key in keys:
            os.write(self.output, key.encode())

    def forget(self) -> None:
        self.text = ""


@contextmanager
def up(directory: Path, *arguments: str, **how: Any) -> Iterator[Up]:
    running = Up(directory, *arguments, **how)
    try:
        yield running
    finally:
        if running.process.poll() is None:
            running.process.send_signal(signal.SIGINT)
        try:
            running.process.wait()
        finally:
            running.process.kill()  # if the time of the test has run out
            running.close()
