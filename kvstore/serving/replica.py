"""A replica: runs an engine with the revision of a model that is wanted, whatever dies.

It follows the current revision, or the one with an alias such as "canary". A new revision starts in
an engine of its own and must answer some prompts (`engine`) before it replaces the old one:

- With memory for two models, the old engine serves until the new one is ready, and then finishes
  what it has begun.
- With memory for one, the replicas of a model take turns, so that the others serve meanwhile. Each
  stops its engine before it starts the new one.

If a revision fails that has never run, the replica goes on with the old one. It notes the reason in
the store, so that others do not give up their engines, too. A revision that has run somewhere is
good: then something is wrong with this machine, and the replica tries again until it works.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any, Final

from msgspec import to_builtins

from kvstore import recipes
from kvstore.errors import BadRequest, KVError, Unavailable
from kvstore.log import get_logger
from kvstore.models import AsyncRegistry
from kvstore.serving.engine import Engine, EngineFailed
from kvstore.serving.records import ReplicaRecord, replica_key, rollout_lock_key, trial_key

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence
    from pathlib import Path

    import aiohttp

    from kvstore import AsyncClient
    from kvstore.models import Revision
    from kvstore.recipes.aio import AsyncAnnouncement

log = get_logger(__name__)

TTL_S: Final = 5.0
"""Gateways forget a replica that died after so many seconds."""

FAILED_S: Final = 86_400.0
"""So long no replica gives up a good engine to try a revision that has failed."""

PAUSE_S, PAUSE_S_MAX = 1.0, 60.0
"""The first and the longest pause after a revision could not be served."""


class Replica:
    """An engine with the wanted revision.

    Args:
        db: A client of the cluster.
        http: For the engine.
        model: The name of the model.
        command: How to start an engine; see `Engine`.
        alias: Follow the revision with this alias; empty for the current one.
        room: For how many models the machine has memory: 1 or 2.
        start_s: An engine may take so many seconds to start.
        silence_s: See `Engine.watch`.
        grace_s: An engine that is replaced has so many seconds for its last answers.

    Attributes:
        engine: The engine that gets the requests; None while there is none.
        secret: What gateways have to show.
    """

    def __init__(
        self,
        db: AsyncClient,
        http: aiohttp.ClientSession,
        model: str,
        command: Sequence[str],
        *,
        alias: str = "",
        room: int = 1,
        start_s: float = 600.0,
        silence_s: float = 300.0,
        grace_s: float = 120.0,
    ) -> None:
        self.engine: Engine | None = None
        self.secret: Final = secrets.token_urlsafe()
        self._db = db
        self._http = http
        self._model = model
        self._name = ""
        self._url = ""
        self._command = command
        self._alias = alias
        self._room = room
        self._start_s = start_s
        self._silence_s = silence_s
        self._grace_s = grace_s
        self._registry = AsyncRegistry(db)
        self._announcement: AsyncAnnouncement
        self._wanted: Revision | None = None
        self._folders: dict[int, Path] = {}
        """The copies of the revisions that were served here. They are there without the store."""
        self._news = asyncio.Event()
        """Another revision is wanted, or an engine has ended."""
        self._retiring: set[asyncio.Task[None]] = set()
        """Engines that finish their last answers."""

    async def follow(self) -> None:
        """Learn which revision is wanted, until cancelled."""
        alias = self._alias or None
        while True:
            try:
                if await self._registry.current(self._model, alias) is None:
                    log.warning(
                        "there is no such revision yet: publish one, and promote it",
                        model=self._model,
                        alias=alias,
                    )
                async for revision in self._registry.watch(self._model, alias):
                    log.info("revision wanted", model=self._model, revision=revision.number)
                    self._wanted = revision
                    self._news.set()
            except BadRequest:  # the name can never be that of a model
                raise
            except KVError as error:
                log.error("cannot follow the model, will retry", why=str(error))
            await asyncio.sleep(PAUSE_S)

    async def run(self, url: str, name: str) -> None:
        """Serve the wanted revision until cancelled; then finish what was begun.

        Args:
            url: Where gateways reach this replica.
            name: A name that no other replica has.
        """
        self._url, self._name = url, name
        pause_s = PAUSE_S
        key = replica_key(self._model, name)
        async with recipes.announce(self._db, key, self._record(), ttl=TTL_S) as announcement:
            self._announcement = announcement
            try:
                while True:
                    self._news.clear()
                    wait_s = None
                    try:
                        await self._until_news(self._serve_wanted())
                        pause_s = PAUSE_S
                    except (EngineFailed, KVError, OSError) as error:
                        log.error("revision not served", model=self._model, why=str(error))
                        wait_s, pause_s = pause_s, min(2 * pause_s, PAUSE_S_MAX)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(wait_s):
                            await self._news.wait()
            finally:
                await self._retire()
                await self._all_retired()

    async def _until_news(self, work: Coroutine[Any, Any, None]) -> None:
        """Do some work, but give it up when there is news."""
        task = asyncio.ensure_future(work)
        news = asyncio.create_task(self._news.wait())
        try:
            await asyncio.wait({task, news}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            news.cancel()
            task.cancel()
            await asyncio.wait({task})
        if not task.cancelled():
            task.result()

    async def _serve_wanted(self) -> None:
        wanted = self._wanted
        if self.engine is not None and not self.engine.runs:
            log.error("engine died", model=self._model, revision=self.engine.revision)
            await self._retire()
        if wanted is None or (self.engine is not None and self.engine.revision == wanted.number):
            return
        needs_lock = self._room == 1 and self.engine is not None
        lock = recipes.lease(self._db, rollout_lock_key(self._model), self._name, ttl=2 * TTL_S)
        async with lock if needs_lock else nullcontext():
            trial = await self._trial(wanted)
            if isinstance(trial, str) and self.engine is not None:
                raise EngineFailed(trial)  # do not give up a good engine for it
            try:
                await self._serve(wanted)
            except EngineFailed as error:
                if trial is not True:
                    await self._note_trial(wanted, f"{error}, on {self._name}")
                    if self.engine is None:
                        await self._serve_earlier(wanted)
                raise
            if trial is not True:
                await self._note_trial(wanted, True)

    async def _trial(self, revision: Revision) -> object:
        """Return what is known of a revision: True if it has run, or why it has failed."""
        try:
            return await self._db.get(trial_key(self._model, revision.number))
        except Unavailable:
            return revision.number in self._folders

    async def _note_trial(self, revision: Revision, result: str | bool) -> None:
        """Tell the other replicas. That it has run somewhere counts more than a failure."""
        key, failed = trial_key(self._model, revision.number), result is not True
        with suppress(KVError):
            await self._db.put(key, result, ttl=FAILED_S if failed else None, if_absent=failed)

    async def _serve_earlier(self, wanted: Revision) -> None:
        """Serve the revision that was current before, until the wanted one can be served."""
        for revision in await self._registry.earlier(self._model):
            if revision.number != wanted.number:
                with suppress(EngineFailed):
                    await self._serve(revision)
                    return

    async def _serve(self, revision: Revision) -> None:
        """Start an engine with a revision, and let it take over."""
        number = revision.number
        folder = await self._folder(number)
        if self._room == 1:
            await self._retire()
        await self._all_retired()
        engine = Engine(self._command, folder, number)
        await engine.start(self._http, self._start_s)
        old, self.engine = self.engine, engine
        self._folders[number] = folder
        engine.process_ended.add_done_callback(lambda _: self._on_end(engine))
        engine.watch(self._http, self._silence_s)
        if old is not None:
            self._stop(old)
        log.info("revision served", model=self._model, revision=number)
        await self._announcement.change(self._record())

    async def _folder(self, number: int) -> Path:
        """Copy a revision to this machine. Without the store, a copy that is there will do."""
        try:
            return await self._registry.download(self._model, number)
        except Unavailable:
            if number in self._folders:
                return self._folders[number]
            raise

    async def _retire(self) -> None:
        """Take no more requests, and let the engine finish its last answers."""
        engine, self.engine = self.engine, None
        if engine is not None:
            self._stop(engine)
            await self._announcement.change(self._record())

    def _on_end(self, engine: Engine) -> None:
        if engine is self.engine:
            self._news.set()

    async def _all_retired(self) -> None:
        """Wait until the memory of old engines is free."""
        if self._retiring:
            await asyncio.wait(self._retiring)

    def _stop(self, engine: Engine) -> None:
        task = asyncio.create_task(engine.stop(self._grace_s))
        self._retiring.add(task)
        task.add_done_callback(self._retiring.discard)

    def _record(self) -> dict[str, Any]:
        revision = self.engine.revision if self.engine is not None else 0
        record = ReplicaRecord(self._model, self._url, self.secret, revision, self._alias)
        return dict(to_builtins(record))
