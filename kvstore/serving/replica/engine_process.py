"""The process of an engine that a replica starts. Only that replica knows its port."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, urlencode

import psutil

from kvstore.client.lowlevel import parse_url
from kvstore.errors import BadRequest
from kvstore.serving.engine_guard import kill
from kvstore.system import KILL, OWN_GROUP, signal_group

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

HOST: Final = "127.0.0.1"

_EXIT_TIMEOUT_S: Final = 10.0
"""Seconds that an engine gets to exit after SIGTERM, before it is killed."""

_TAIL_BYTES: Final = 1_000


class EngineProcess:
    """Starts and stops the process of an inference engine, including its child processes.

    Args:
        command: The program and its arguments. ``{model}`` is replaced by ``folder``, and
            ``{port}`` by a free port.
        folder: The folder with the files of the model revision.
        passes_token: Let the engine inherit this process's access token and certificates for the
            store.
    """

    def __init__(self, command: Sequence[str], folder: Path, *, passes_token: bool) -> None:
        port = _free_port()
        self.url: Final = f"http://{HOST}:{port}"
        self._command = [
            part.replace("{model}", str(folder)).replace("{port}", str(port)) for part in command
        ]
        self._environment = dict(os.environ) if passes_token else without_credentials(os.environ)
        program = Path(command[0])
        if program.is_absolute():  # vLLM needs ninja from the same folder
            self._environment["PATH"] = os.pathsep.join([*os.get_exec_path(), str(program.parent)])
        self._tail = b""
        self._process: asyncio.subprocess.Process
        self._stderr_thread: threading.Thread

    async def start(self) -> None:
        """Start the inference engine under a guard process, which kills it if this process dies.

        The guard is `kvstore.serving.engine_guard`.
        """
        guard = [sys.executable, "-P", "-m", "kvstore.serving.engine_guard"]
        errors, engine_stderr = os.pipe()
        self._stderr_thread = threading.Thread(
            target=self._copy_stderr, args=(errors,), daemon=True
        )
        self._stderr_thread.start()
        try:
            self._process = await asyncio.create_subprocess_exec(
                *guard,
                *self._command,
                stdin=asyncio.subprocess.PIPE,
                stderr=engine_stderr,
                env=self._environment,
                **OWN_GROUP,
            )
        finally:
            os.close(engine_stderr)

    def _copy_stderr(self, errors: int) -> None:
        """Copy the inference engine's stderr to ours, and keep its last bytes for error messages.

        ``errors`` is the file descriptor of the pipe from the engine's stderr.
        """
        with open(errors, "rb", buffering=0) as file:
            while piece := file.read(65_536):
                self._tail = (self._tail + piece)[-_TAIL_BYTES:]
                with suppress(OSError):
                    while piece:
                        piece = piece[os.write(2, piece) :]

    async def ended(self) -> str:
        """Wait until the process exits, and return a message with its exit status."""
        status = await self._process.wait()
        return f"the engine ended with status {status}"

    async def last_line(self) -> str:
        """Return the last line of the engine's stderr. Call this after it has exited."""
        await asyncio.to_thread(self._stderr_thread.join, 1.0)
        line = self._tail.decode(errors="replace").strip().rpartition("\n")[2]
        return "".join(filter(str.isprintable, line))[-300:]

    async def stop(self, *, at_once: bool) -> None:
        """Kill the engine and its descendants. Unless ``at_once``, try SIGTERM first."""
        workers = []
        with suppress(psutil.Error):  # some workers leave the process group
            if self._process.returncode is None:
                workers = psutil.Process(self._process.pid).children(recursive=True)
        if not at_once:
            signal_group(self._process.pid, signal.SIGTERM)
            await self._wait()
        kill(workers)
        signal_group(self._process.pid, KILL)
        await self._wait()
        if self._process.stdin is not None:
            self._process.stdin.close()

    async def _wait(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_EXIT_TIMEOUT_S):
                await self._process.wait()


def without_credentials(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the environment variables without the cluster's token and certificates.

    The copy is for the inference engine. The engine parses untrusted requests and might run a
    model's code, so it must not have this process's access to the cluster.

    ``KVSTORE_URL`` is kept, without its token and its ``certs`` option. A malformed URL is dropped
    entirely, because any part of it could be a token.
    """
    kept = dict(environment)
    kept.pop("KVSTORE_TOKEN", None)
    kept.pop("KVSTORE_CERTS", None)
    url = kept.pop("KVSTORE_URL", "").strip()
    location, _, query = url.removeprefix("kv://").partition("?")
    token, _, hosts = location.rpartition("@")
    if not url.startswith("kv://") or "/" in token:
        return kept
    try:
        parse_url(f"kv://@{hosts}?{query}")  # with an empty token, so that none is looked up
    except BadRequest:
        return kept
    settings = urlencode([(name, value) for name, value in parse_qsl(query) if name != "certs"])
    kept["KVSTORE_URL"] = f"kv://{hosts}?{settings}" if settings else f"kv://{hosts}"
    return kept


def _free_port() -> int:
    with socket.socket() as found:
        found.bind((HOST, 0))
        return int(found.getsockname()[1])
