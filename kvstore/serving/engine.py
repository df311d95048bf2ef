"""An engine: the process that computes the answers of one revision.

Any server with OpenAI's HTTP interface will do. Only its replica knows its port.
"""

from __future__ import annotations

import asyncio
import signal
import socket
import sys
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import aiohttp

from kvstore.errors import BadRequest
from kvstore.log import get_logger
from kvstore.serving.checks import read_checks
from kvstore.system import KILL, OWN_GROUP, signal_group

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

log = get_logger(__name__)

HOST: Final = "127.0.0.1"

_PAUSE_S: Final = 0.1
"""Between two questions to an engine that is loading its model."""

_END_S: Final = 10.0
"""An engine has so long to end by itself after SIGTERM."""

_LOADING: Final = (429, 502, 503, 504)


class EngineFailed(Exception):
    """An engine did not start, or does not answer as it should."""


class Engine:
    """An engine with a revision of a model.

    Args:
        command: The program and its arguments, with ``{model}`` for the folder of the files and
            ``{port}`` for the port.
        folder: The files of the revision.
        revision: The number of the revision.

    Attributes:
        process_ended: Ends with the process, and has its status.
        is_silent: Set it to False when a byte of an answer comes.
    """

    def __init__(self, command: Sequence[str], folder: Path, revision: int) -> None:
        self.revision = revision
        self.model = str(folder)
        self.is_silent = False
        self._folder = folder
        self._calls = 0
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._port = _free_port()
        self._command = [
            part.replace("{model}", self.model).replace("{port}", str(self._port))
            for part in command
        ]
        self._process: asyncio.subprocess.Process
        self.process_ended: asyncio.Task[int]
        self._watching: asyncio.Task[None] | None = None

    def url(self, path: str) -> str:
        """Return the address of a path of the engine."""
        return f"http://{HOST}:{self._port}{path}"

    @contextmanager
    def answering(self) -> Iterator[None]:
        """Note that it answers a request until the end of the block."""
        self._calls += 1
        self._is_idle.clear()
        try:
            yield
        finally:
            self._calls -= 1
            if not self._calls:
                self._is_idle.set()

    async def start(self, http: aiohttp.ClientSession, timeout_s: float) -> None:
        """Start it, and return when it has answered all prompts that it is tried with.

        Raises:
            EngineFailed: it ended, took too long, or gave a wrong answer; it is stopped.
        """
        guard = [sys.executable, "-P", "-m", "kvstore.serving.engine_guard"]
        self._process = await asyncio.create_subprocess_exec(
            *guard, *self._command, stdin=asyncio.subprocess.PIPE, **OWN_GROUP
        )
        self.process_ended = asyncio.create_task(self._process.wait())
        trial = asyncio.create_task(self._try_out(http))
        try:
            await asyncio.wait(
                {self.process_ended, trial},
                timeout=timeout_s,
                return_when=asyncio.FIRST_COMPLETED,
            )
            if not self.runs:
                raise EngineFailed(f"the engine ended with status {self._process.returncode}")
            if not trial.done():
                raise EngineFailed(f"the engine did not answer within {timeout_s:g} s")
            trial.result()
        except BaseException:
            await self.stop(0)
            raise
        finally:
            trial.cancel()

    @property
    def runs(self) -> bool:
        """Whether the process is running."""
        return self._process.returncode is None

    def watch(self, http: aiohttp.ClientSession, silence_s: float) -> None:
        """End the process if it hangs.

        After so many seconds without a byte from it, it must answer a prompt within as many.
        """
        self._watching = asyncio.create_task(self._watch(http, silence_s))

    async def _watch(self, http: aiohttp.ClientSession, silence_s: float) -> None:
        while self.runs:
            self.is_silent = True
            await asyncio.sleep(silence_s)
            if self.is_silent:
                try:
                    async with asyncio.timeout(silence_s):
                        await self._say_hello(http)
                except (TimeoutError, EngineFailed) as error:
                    log.error("engine hangs", revision=self.revision, why=str(error) or "no answer")
                    signal_group(self._process.pid, KILL)

    async def stop(self, grace_s: float) -> None:
        """End it, with so many seconds for the requests that it is answering."""
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await self._is_idle.wait()
        for number in (signal.SIGTERM, KILL):
            signal_group(self._process.pid, number)
            with suppress(TimeoutError):
                async with asyncio.timeout(_END_S):
                    await self._process.wait()
        if self._watching is not None:
            self._watching.cancel()
        if self._process.stdin is not None:
            self._process.stdin.close()

    async def _try_out(self, http: aiohttp.ClientSession) -> None:
        await self._say_hello(http)
        try:
            checks = await asyncio.to_thread(read_checks, self._folder)
        except BadRequest as error:
            raise EngineFailed(str(error)) from error
        for check in checks:
            status, answer = await self._ask(http, check.path, check.body)
            if status != 200:
                raise EngineFailed(f"the engine refused a prompt of the revision: {answer}")
            if problem := check.problem(answer):
                raise EngineFailed(problem)

    async def _say_hello(self, http: aiohttp.ClientSession) -> None:
        """Wait until it has answered anything. Models without a chat template complete text."""
        hello = {"role": "user", "content": "Hello"}
        bodies: dict[str, dict[str, Any]] = {
            "chat/completions": {"messages": [hello]},
            "completions": {"prompt": "Hello"},
        }
        while True:
            refusals = []
            for path, body in bodies.items():
                status, answer = await self._ask(http, path, {**body, "max_tokens": 1})
                if status == 200:
                    return
                if status in _LOADING:
                    break
                refusals.append(f"{path}: {status} {answer!r:.300}")
            else:
                raise EngineFailed("the engine answers no prompt: " + "; ".join(refusals))
            await asyncio.sleep(_PAUSE_S)

    async def _ask(
        self, http: aiohttp.ClientSession, path: str, body: Mapping[str, Any]
    ) -> tuple[int, Any]:
        """Send a prompt; returns 503 while nothing listens at the port."""
        try:
            url = self.url(f"/v1/{path}")
            async with http.post(url, json={**body, "model": self.model}) as response:
                text = await response.text()
                is_json = response.content_type == "application/json"
                return response.status, await response.json() if is_json else text
        except (aiohttp.ClientError, ValueError) as error:
            return 503, str(error)


def _free_port() -> int:
    with socket.socket() as found:
        found.bind((HOST, 0))
        return int(found.getsockname()[1])
