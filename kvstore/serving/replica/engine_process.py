"""The process of an engine that a replica starts. Only that replica knows its port."""

import asyncio
import os
import signal
import socket
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, urlencode

import psutil

from kvstore.client.lowlevel import parse_url
from kvstore.common.setting_values import is_loopback, join_address
from kvstore.errors import BadRequest
from kvstore.serving.engine_guard import kill
from kvstore.serving.replica.engine_output import OutputSummary, failure_cause
from kvstore.system.signals import KILL, OWN_GROUP, signal_group

HOST: Final = "127.0.0.1"

_EXIT_TIMEOUT_S: Final = 10.0
"""Seconds that an engine gets to exit after SIGTERM, before it is killed."""


class _OutputPipe:
    """Copies one output stream of an engine to our file descriptor ``target``, and summarises it.

    The caller gives ``write_end`` to the engine, and then closes it.
    """

    def __init__(self, target: int) -> None:
        self.summary = OutputSummary()
        read_end, self.write_end = os.pipe()
        self.thread = threading.Thread(target=self._copy, args=(read_end, target), daemon=True)
        self.thread.start()

    def _copy(self, read_end: int, target: int) -> None:
        with open(read_end, "rb", buffering=0) as file:
            while piece := file.read(65_536):
                self.summary.feed(piece)
                with suppress(OSError):
                    while piece:
                        piece = piece[os.write(target, piece) :]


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
        self.port: Final = _free_port()
        self.url: Final = f"http://{HOST}:{self.port}"
        self._command = [
            part.replace("{model}", str(folder)).replace("{port}", str(self.port))
            for part in command
        ]
        self._environment = dict(os.environ) if passes_token else without_credentials(os.environ)
        program = Path(command[0])
        if program.is_absolute():  # vLLM needs ninja from the same folder
            self._environment["PATH"] = os.pathsep.join([*os.get_exec_path(), str(program.parent)])
        self._process: asyncio.subprocess.Process
        self._stdout: _OutputPipe
        self._stderr: _OutputPipe

    async def start(self) -> None:
        """Start the inference engine under a guard process, which kills it if this process dies.

        The guard is `kvstore.serving.engine_guard`.
        """
        guard = [sys.executable, "-P", "-m", "kvstore.serving.engine_guard"]
        self._stdout = _OutputPipe(target=1)
        self._stderr = _OutputPipe(target=2)
        try:
            self._process = await asyncio.create_subprocess_exec(
                *guard,
                *self._command,
                stdin=asyncio.subprocess.PIPE,
                stdout=self._stdout.write_end,
                stderr=self._stderr.write_end,
                env=self._environment,
                **OWN_GROUP,
            )
        finally:
            os.close(self._stdout.write_end)
            os.close(self._stderr.write_end)

    async def ended(self) -> str:
        """Wait until the process exits, and return a message with its exit status."""
        status = await self._process.wait()
        return f"the engine exited with status {status}"

    async def cause(self) -> str:
        """Return why the engine has exited, according to its output. Call this after the exit."""
        for pipe in (self._stdout, self._stderr):
            await asyncio.to_thread(pipe.thread.join, 1.0)  # an orphan may keep the pipe open
            pipe.summary.feed(b"\n")
        return failure_cause(self._stdout.summary, self._stderr.summary)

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


def exposure(port: int) -> str:
    """Return why other machines might reach an engine on ``port``; empty if they cannot.

    Every listener on the port counts, whichever process owns it: a container's published port
    belongs to the container runtime. Other ports do not count, because PyTorch opens its own on all
    addresses whatever the engine's ``--host`` is.
    """
    try:
        sockets = psutil.net_connections("tcp")
    except psutil.AccessDenied:  # macOS shows only the sockets of this user's processes
        processes = psutil.process_iter(["net_connections"], ad_value=())
        sockets = [each for process in processes for each in process.info["net_connections"]]
    addresses = [each.laddr for each in sockets if each.status == psutil.CONN_LISTEN]
    hosts = sorted(address.ip for address in addresses if address and address.port == port)
    if not hosts:  # a firewall rule forwards the port, for example
        return f"this replica cannot see on which addresses the engine's port {port} is open"
    for host in hosts:
        if not is_loopback(host):
            return f"the engine listens on {join_address(host, port)}"
    return ""


def _free_port() -> int:
    with socket.socket() as found:
        found.bind((HOST, 0))
        return int(found.getsockname()[1])
