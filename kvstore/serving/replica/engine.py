"""An engine: the server that computes the answers of one revision.

Any server with OpenAI's HTTP interface will do. It must answer a probe, and the prompts of its
revision, before it gets requests. Later it is probed when a request has failed, and when it has
been silent. It counts as failed only if it answers neither probes nor other requests, because a
probe may wait behind those requests, or find the engine overloaded.

After SIGTERM, llama.cpp closes its port and stops computing, but neither ends its open requests nor
exits. The replica ends these requests, so that gateways ask another replica. Other engines may
finish their answers after they have closed their port, so their requests stay open.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import aiohttp

from kvstore.common.log import get_logger
from kvstore.common.tasks import shielded, start_awaited, start_restarting
from kvstore.errors import BadRequest
from kvstore.models import HeldCopy
from kvstore.models.checks import CHECKS_FILE, parse_checks
from kvstore.serving.replica.engine_api import (
    BUSY,
    PROBES,
    UNREACHABLE,
    Answer,
    EngineApi,
)
from kvstore.serving.replica.engine_process import EngineProcess, exposure

log = get_logger(__name__)

FAILED_PROBES_MAX: Final = 3
"""An engine counts as failed after this many consecutive probes that return an error."""

_LOADING_POLL_S: Final = 0.1
"""The polling interval while an engine loads its model."""

_PROBE_S: Final = 1.0
"""The interval between probes."""

_NAMES_POLL_S: Final = 10.0
"""The polling interval for an engine's model names: adapters can be loaded while it runs."""


class EngineFailed(Exception):
    """An inference engine did not start, or failed the tests that it must pass to serve."""


class EngineExposed(Exception):
    """Other machines might reach an engine that the replica has started, and bypass the gateway."""


@dataclass(frozen=True, kw_only=True)
class EngineSettings:
    """How a replica starts or reaches its engine.

    Attributes:
        command: The command line; see `EngineProcess`. Empty for an external engine.
        url: The address of an external engine, which somebody else starts; without ``/v1``.
        key: The API key of the engine.
        name: The engine's name for the model; empty to detect it.
        extra_names: Other models of the engine that callers may use, such as LoRA adapters.
        passes_token: Let the engine inherit the replica's access to the store.
        is_insecure: Accept an engine from ``command`` even if it listens beyond loopback.
        start_s: The timeout for the engine's start, in seconds.
        silence_s: The engine is probed after this many seconds without output. This is also the
            timeout of the probe.
    """

    command: Sequence[str] = ()
    url: str = ""
    key: str = field(default="", repr=False)
    name: str = ""
    extra_names: Sequence[str] = ()
    passes_token: bool = False
    is_insecure: bool = False
    start_s: float = 600.0
    silence_s: float = 300.0


class Engine:
    """Starts, health-checks and stops an inference server that runs one revision of a model.

    Args:
        settings: How to start or reach the engine.
        http: The HTTP client for the engine.
        model: The name of the model in the store.
        revision: The number of the revision.
        folder: The files of the revision; None for an engine that somebody else starts.

    Attributes:
        name: The engine's name for the model.
        names: The names in the settings that the engine lists now. Callers may use only these, and
            the model's own name.
        probe: The first endpoint in `PROBES` that the engine answers; used for health checks.
        continues: Whether the engine can continue a partial chat answer (`EngineApi.continues`).
        failure: Why the engine counts as failed; empty while it works.
        seen_at: When the engine last produced output, on the monotonic clock.
    """

    def __init__(
        self,
        settings: EngineSettings,
        http: aiohttp.ClientSession,
        model: str,
        revision: int,
        folder: Path | None,
    ) -> None:
        self.revision = revision
        self.name = ""
        self.names: tuple[str, ...] = ()
        self.continues = False
        self.failure = ""
        self.seen_at = 0.0
        self._settings = settings
        self._model = model
        self._folder = folder
        self._copy: HeldCopy | None = None
        self._process: EngineProcess | None = None
        url = settings.url
        if folder is not None:
            self._process = EngineProcess(
                settings.command, folder, passes_token=settings.passes_token
            )
            url = self._process.url
        self.api = EngineApi(http, url, settings.key)
        self.probe = ""
        self._open_requests: list[Callable[[], object]] = []
        """For each open request, a function that aborts it."""
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._is_suspect = asyncio.Event()
        self._watching: list[asyncio.Task[None]] = []

    @contextmanager
    def answering(self, abort: Callable[[], object] = lambda: None) -> Iterator[None]:
        """Count a request as open during the ``with`` block, so that `stop` waits for it.

        ``abort`` is called to cancel the request if the inference engine will no longer answer it.
        """
        self._open_requests.append(abort)
        self._is_idle.clear()
        try:
            yield
        finally:
            self._open_requests.remove(abort)
            if not self._open_requests:
                self._is_idle.set()

    def suspect(self) -> None:
        """Schedule an early health check of the inference engine, because a request has failed."""
        self._is_suspect.set()

    async def start(self, *, required_probe: Callable[[], str] = lambda: "") -> None:
        """Start the inference engine, and wait until it answers correctly.

        The engine must answer a test request, and pass the smoke tests that were published with the
        model.

        Args:
            required_probe: Returns the endpoint in `PROBES` that the engine must answer, or "" if
                any will do. It is called once the model is loaded, which can take minutes.

        Raises:
            EngineFailed: the engine exited, timed out or gave a wrong answer. It has been stopped.
            EngineExposed: the engine listens beyond loopback. It has been stopped.
        """
        if self._process:
            await self._process.start()
        trial = start_awaited(self._test_at_start(required_probe))
        ended = start_awaited(self._ended())
        try:
            self._copy = HeldCopy(self._folder) if self._folder else None
            timeout_s = self._settings.start_s
            await asyncio.wait({ended, trial}, timeout=timeout_s, return_when="FIRST_COMPLETED")
            if not ended.done():
                if not trial.done():
                    raise EngineFailed(f"the engine did not answer within {timeout_s:g} s")
                trial.result()
                # These calls have their own timeouts, and the engine can serve if they fail.
                if self.probe == "chat/completions":
                    self.continues = await self.api.continues(self.name)
                await self._refresh_names()
            if self._process and ended.done():
                cause = await self._process.cause()
                raise EngineFailed(f"{ended.result()} ({cause})" if cause else ended.result())
            self.seen_at = time.monotonic()
        except BaseException:
            stopping = start_awaited(self.stop(0))
            try:
                await shielded(stopping)
            finally:  # even if cancelled now: the next engine needs the memory
                await stopping
            raise
        finally:
            trial.cancel()
            ended.cancel()

    def watch(self, on_change: Callable[[], None]) -> None:
        """Start background tasks that monitor the inference engine.

        ``on_change`` is called when the engine exits or fails its health checks (see `failure`),
        and when the additional model names that it accepts change (see `names`).
        """

        async def note(until_failure: Callable[[], Awaitable[str]]) -> None:
            why = await until_failure()
            self.failure = self.failure or why
            on_change()

        async def follow_names() -> None:
            while True:
                await asyncio.sleep(_NAMES_POLL_S)
                before = self.names
                await self._refresh_names()
                if self.names != before:
                    on_change()

        self._watching = [
            start_restarting(partial(note, self._ended), "wait for the engine's exit"),
            start_restarting(partial(note, self._stopped_answering), "health check of the engine"),
            start_restarting(follow_names, "refresh of the engine's model names"),
        ]
        if self.api.is_llama_cpp:
            self._watching.append(start_restarting(self._watch_port, "check of the engine's port"))

    async def stop(self, grace_s: float) -> None:
        """Stop the engine, after waiting up to ``grace_s`` seconds for its open requests."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(0 if self.failure else grace_s):
                    await self._is_idle.wait()
        finally:  # the next engine needs the memory
            for task in self._watching:
                task.cancel()
            if self._process:
                await self._process.stop(at_once=bool(self.failure))
            if self._copy:
                self._copy.close()

    async def _ended(self) -> str:
        """Wait until the inference engine's process exits; return a message with its exit status.

        If the replica did not start the engine, there is no process, and this never returns.
        """
        if self._process is None:
            return await asyncio.Future[str]()
        return await self._process.ended()

    async def _stopped_answering(self) -> str:
        """Run health checks until the engine fails them, and return a description of the fault."""
        silence_s = self._settings.silence_s
        failed = 0
        while True:
            if not failed:
                await self._until_suspect_or_silent()
            self._is_suspect.clear()
            asked_at = time.monotonic()
            answer = None
            with suppress(TimeoutError):
                async with asyncio.timeout(silence_s):
                    answer = await self._probe_until_not_busy(self.probe)
            if answer is not None and answer.status == 200:
                self.seen_at = time.monotonic()
            await asyncio.sleep(min(_PROBE_S, silence_s))
            failed = 0 if self.seen_at > asked_at else failed + 1
            if failed and answer is None:
                log.error("engine hangs", revision=self.revision, why="no answer")
                return f"the engine did not respond for {silence_s:g} s"
            if failed >= FAILED_PROBES_MAX:
                if self.api.is_llama_cpp and await self.api.refuses_connections():
                    for abort in self._open_requests:
                        abort()
                return f"the engine keeps failing: {answer}"

    async def _watch_port(self) -> None:
        """Trigger a health probe if the engine closes its port while it has open requests."""
        while True:
            seen_at = self.seen_at
            await asyncio.sleep(_PROBE_S)
            is_silent = bool(self._open_requests) and self.seen_at == seen_at
            if is_silent and await self.api.refuses_connections():
                self.suspect()

    async def _until_suspect_or_silent(self) -> None:
        while not self._is_suspect.is_set():
            left_s = self.seen_at + self._settings.silence_s - time.monotonic()
            if left_s <= 0:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await self._is_suspect.wait()

    async def _probe_until_not_busy(self, probe: str) -> Answer:
        while True:
            answer = await self.api.ask(probe, PROBES[probe], self.name)
            if answer.status not in BUSY:
                return answer
            await asyncio.sleep(_PROBE_S)

    async def _test_at_start(self, required_probe: Callable[[], str]) -> None:
        while not await self._find_probe():  # noqa: ASYNC110 - an engine can only be polled
            await asyncio.sleep(_LOADING_POLL_S)
        # No earlier: while it loads, an engine in a container may ignore SIGTERM, and SIGKILL would
        # end only `docker run`.
        await self._require_loopback()
        required = required_probe()
        if required and required != self.probe:
            answer = await self._probe_until_not_busy(required)
            if answer.status != 200:
                raise EngineFailed(
                    f"the engine does not answer any prompt at /v1/{required}, unlike the previous"
                    f" revision (if that is intended, promote with --allow-api-change): {answer}"
                )
        if self._folder is not None:
            await self._check(self._folder)

    async def _require_loopback(self) -> None:
        if self._process is None or self._settings.is_insecure:
            return
        why = await asyncio.to_thread(exposure, self._process.port)
        if why and not await self.api.refuses_connections():  # a crash is reported as a crash
            raise EngineExposed(
                f"{why}, so other machines may be able to use it without an API key: add "
                "`--host 127.0.0.1` to the engine's command, or publish a container's port with "
                "`-p 127.0.0.1:{port}:8000`. If only trusted machines can connect, add "
                "--insecure-engine before the `--`"
            )

    async def _find_probe(self) -> bool:
        """Find a model name and an API path (one of `PROBES`) to use for health checks.

        Store the first combination that the inference engine accepts, and return True. Return False
        if the engine is still loading the model.

        Raises:
            EngineFailed: the engine rejects every combination.
        """
        listed = await self.api.names() or []
        refusals: list[str] = []
        for name in self._candidate_names(listed):
            statuses = []
            for path, body in PROBES.items():
                answer = await self.api.ask(path, body, name)
                if answer.status == 200:
                    self.name = name
                    self.probe = path
                    return True
                if answer.status in BUSY or (answer.status == UNREACHABLE and not refusals):
                    if self._folder is None:
                        raise EngineFailed(f"the engine at {self.api.url} is not ready: {answer}")
                    return False
                statuses.append(answer.status)
                refusals.append(f"{path}: {answer}")
            if statuses[0] >= 500:  # the name is known, and any other would select another model
                break
        if not listed and await self.api.names():  # the engine began to listen during the probes
            return False
        raise EngineFailed(
            "the engine does not answer any prompt: " + "; ".join(refusals[-len(PROBES) :])
        )

    def _candidate_names(self, listed: list[str]) -> list[str]:
        """Return the model names to try in requests to the inference engine, most likely first.

        ``listed`` has the names that the engine reports at ``/v1/models``.

        Raises:
            EngineFailed: an external engine has several models, and it is unclear which is meant.
        """
        if self._settings.name:
            return [self._settings.name]
        name = self._model
        if listed and name not in listed:
            others = [each for each in listed if each not in self._settings.extra_names] or listed
            if self._folder is None and len(others) > 1:
                raise EngineFailed(
                    f"the engine at {self.api.url} lists several models: choose one of "
                    f"{others!r:.300} with --engine-model"
                )
            name = others[0]
        if self._folder is None or name == str(self._folder):
            return [name]
        return [str(self._folder), name]

    async def _check(self, folder: Path) -> None:
        for body, expected in await checks_of(folder):
            path = "chat/completions" if "messages" in body else "completions"
            answer = await self.api.ask(path, {"temperature": 0, **body}, self.name)
            if answer.status != 200:
                raise EngineFailed(f"the engine refused a prompt of the revision: {answer}")
            if expected not in answer.text:
                asked = body.get("messages", body.get("prompt"))
                mismatch = f"the answer to {asked!r:.300} is {answer.text!r:.300}"
                raise EngineFailed(f"{mismatch}, without {expected!r:.300}")

    async def _refresh_names(self) -> None:
        listed = await self.api.names()
        if listed is not None:
            given = {self._settings.name, *self._settings.extra_names} - {self._model, ""}
            self.names = tuple(sorted(given.intersection(listed)))


async def checks_of(folder: Path) -> list[tuple[dict[str, Any], str]]:
    """Read a revision's smoke tests: pairs of a request and a text that its answer must contain.

    Raises:
        EngineFailed: the file of checks is malformed, so no engine could pass them.
    """
    try:
        return parse_checks(await asyncio.to_thread((folder / CHECKS_FILE).read_bytes))
    except FileNotFoundError:
        return []
    except BadRequest as error:
        raise EngineFailed(str(error)) from error
