"""A replica: runs an engine with the wanted revision of a model.

This module does the I/O: it watches the model's index, downloads revisions, starts and stops
engines, and announces the replica in the store. `states` makes the decisions, and lists the
invariants. Each state has one action here, which ends by reporting its outcome to the machine.
"""

import asyncio
import secrets
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, assert_never

from msgspec import to_builtins

from kvstore import recipes
from kvstore.common.log import get_logger
from kvstore.common.tasks import running, start_awaited, start_logged, start_restarting
from kvstore.errors import BadRequest, KVError, OutcomeUnknown, Unavailable
from kvstore.models import AsyncRegistry
from kvstore.models.aio.records import index_key
from kvstore.models.aio.trials import CANARY, AsyncTrials
from kvstore.models.index import decode_index
from kvstore.serving.records import TTL_S, ReplicaRecord, read, replica_key, rollout_lock_key
from kvstore.serving.replica.copies import Copies
from kvstore.serving.replica.engine import (
    Engine,
    EngineExposed,
    EngineFailed,
    EngineSettings,
    checks_of,
)
from kvstore.serving.replica.states import State, StateMachine

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from pathlib import Path

    import aiohttp

    from kvstore import AsyncClient
    from kvstore.models.aio.trials import Trial
    from kvstore.models.index import Index
    from kvstore.recipes.aio import AsyncAnnouncement

log = get_logger(__name__)

_POLL_S: Final = 1.0
"""Seconds between polls of the store after a failure."""

_SLOW_DOWNLOAD_S: Final = 5.0
"""Seconds that a replica waits for a download after it has lost its engine.

After that, it falls back to the revision that it served last.
"""

_EARLIER_TRIED_MAX: Final = 2
"""Limit on the earlier revisions that are tried as fallbacks, unless the wanted one is refused.

If these fail as well, the machine is at fault, and further downloads would only delay the next
retry.
"""


class Replica:
    """Runs an inference engine for one model, and switches it to each promoted revision.

    Args:
        db: A client of the cluster.
        http: The HTTP client for the engine.
        model: The name of the model.
        settings: How to start or reach an engine.
        alias: Serve the revision that has this alias, such as "canary"; empty for the model's
            current revision.
        room: How many engines fit into this host's memory at once: 1 or 2. With 1, a switch stops
            the old engine first. With 2, the old engine serves until the new one is ready.
        grace_s: Seconds that a replaced engine gets to finish its open requests.
        cache_limit: The size limit in bytes for the cache of model files; see `AsyncRegistry`.

    Attributes:
        engine: The engine that gets the requests; None while there is none.
        secret: The bearer token that gateways must send.
    """

    def __init__(
        self,
        db: AsyncClient,
        http: aiohttp.ClientSession,
        model: str,
        settings: EngineSettings,
        *,
        alias: str = "",
        room: int = 1,
        grace_s: float = 120.0,
        cache_limit: int | None = None,
    ) -> None:
        self.engine: Engine | None = None
        self.secret: Final = secrets.token_urlsafe()
        self.model: Final = model
        self._machine = StateMachine(alias=alias, room=room, is_external=bool(settings.url))
        self._db = db
        self._http = http
        self._settings = settings
        self._grace_s = grace_s
        self._name = ""
        self._url = ""
        self._registry = AsyncRegistry(db, cache_limit=cache_limit)
        self._copies = Copies(self._registry, model)
        self._trials = AsyncTrials(db, model)
        self._rollout_lock = recipes.lease(db, rollout_lock_key(model), ttl=2 * TTL_S)
        self._index: Index | None = None
        self._index_version = ""
        self._last_engine: Engine | None = None
        """The engine that served last."""
        self._interrupt = asyncio.Event()
        """Set when another revision is wanted, or the engine has died."""
        self._record_changed = asyncio.Event()
        self._announcing = asyncio.Lock()
        self._announced: dict[str, Any] | None = None
        self._cleanups: set[asyncio.Task[None]] = set()
        """Tasks that stop old engines."""
        self._reports: set[asyncio.Task[None]] = set()
        """Tasks that record in the store that a revision has started successfully."""
        self._reporting = asyncio.Lock()
        """Keeps these records in the order of the starts."""

    async def follow(self) -> None:
        """Watch the store for changes to which model revision should be served, until cancelled.

        The watched key is the model's index, which changes when a revision is promoted.
        """
        if self._machine.is_external:
            await asyncio.Future()
        while True:
            try:
                async with self._db.watch(index_key(self.model)) as events:
                    await self._read_index()
                    async for _ in events:
                        await self._read_index()
            except BadRequest:  # the name can never be that of a model
                raise
            except KVError as error:
                log.error("cannot follow the model, will retry", why=str(error))
            await asyncio.sleep(_POLL_S)

    async def _read_index(self) -> None:
        entry = await self._db.get_entry(index_key(self.model))
        index = decode_index(self.model, entry.value if entry else None)
        if self._index is None and self._machine.may_fall_back:
            self._machine.last_served = await self._copies.recall(index)
        self._index = index
        self._index_version = entry.version if entry else ""
        if self._machine.is_affected_by(index):
            self._interrupt.set()
        self._record_changed.set()

    async def run(self, url: str, name: str) -> None:
        """Serve the model until cancelled; then finish the open requests.

        The replica announces itself in the store, and switches revisions when another is promoted.

        Args:
            url: The URL at which gateways reach this replica.
            name: A name that no other replica has.

        Raises:
            EngineExposed: the first engine listens beyond loopback, and the replica has served no
                other revision to which it could return.
        """
        self._url = url
        self._name = name
        self._rollout_lock.value = name
        key = replica_key(self.model, name)
        async with (
            recipes.announce(self._db, key, self._record(), ttl=TTL_S) as announcement,
            running(start_restarting(partial(self._keep_announcing, announcement), "announcement")),
        ):
            try:
                while True:
                    await self._step(announcement)
            finally:
                await self._shut_down()

    async def _step(self, announcement: AsyncAnnouncement) -> None:
        """Do the work of the replica's current state, such as downloading or starting a revision.

        The work is cancelled if another revision is to be served, or if the inference engine dies.
        """
        machine = self._machine
        self._apply_interrupts()
        if machine.alias and machine.state in (State.HALTED, State.PAUSED):
            self._stop_engine()  # it serves the revision with its alias, or nothing
        self._record_changed.set()
        if self._rollout_lock.is_held and not machine.keeps_lock:
            await self._announce(announcement)  # the next holder must see a failure in the record
            await self._rollout_lock.release()
        await self._copies.drop_downloads(but=machine.downloading)
        if not self._interrupt.is_set():
            await self._until_interrupted(self._act())

    def _apply_interrupts(self) -> None:
        """Pass pending events to the replica's state machine.

        There are two such events: the model revision that should be served has changed, or the
        inference engine has died.
        """
        machine = self._machine
        self._interrupt.clear()
        if self._index is not None and machine.is_affected_by(self._index):
            machine.on_index(self._index)
            if machine.wanted:
                log.info("revision wanted", model=self.model, revision=machine.wanted)
            else:
                log.warning("there is no such revision yet", model=self.model, why=machine.reason)
        if self.engine is not None and (why := self.engine.failure):
            log.error("engine died", model=self.model, revision=self.engine.revision, why=why)
            self._retire_engine()
            machine.on_engine_died()

    async def _until_interrupted(self, action: Coroutine[Any, Any, None]) -> None:
        task = start_awaited(action)
        interrupt = start_awaited(self._interrupt.wait())
        try:
            await asyncio.wait({task, interrupt}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            interrupt.cancel()
            task.cancel()
            await asyncio.wait({task})
        if not task.cancelled():
            task.result()

    async def _act(self) -> None:
        machine = self._machine
        try:
            match machine.state:
                case State.BOOTING | State.SERVING | State.ENDED:
                    await asyncio.Future()
                case State.IDLE:
                    await self._idle()
                case State.CHECKING:
                    await self._check()
                case State.DOWNLOADING:
                    await self._download()
                case State.LOCKING:
                    await self._lock()
                case State.STARTING:
                    await self._start()
                case State.RESTORING:
                    await self._restore()
                case State.HALTED:
                    await asyncio.sleep(_POLL_S)
                    machine.on_done()
                case State.PAUSED:
                    await self._pause()
                case _:
                    assert_never(machine.state)
        except (KVError, OSError) as error:
            self._log_failure(machine.wanted, error)
            machine.on_error(str(error), is_outage=isinstance(error, Unavailable))

    async def _idle(self) -> None:
        self._stop_engine()
        self._last_engine = None
        self._copies.forget()
        await asyncio.Future()

    async def _check(self) -> None:
        machine = self._machine
        if machine.served == machine.wanted:
            machine.on_already_served()
        elif not machine.served:
            machine.on_done()  # there is no engine to lose
        else:
            failure = machine.start_failure
            if failure is not None and not failure.is_noted:
                await self._note_failure(failure.error)
                failure.is_noted = True
            trial = await self._trials.read(machine.wanted)
            peers = await self._read_peers()
            reason_before = machine.reason
            machine.on_checked(trial, peers, asyncio.get_running_loop().time())
            if machine.state is State.HALTED and machine.reason != reason_before:
                log.error("revision not served", model=self.model, why=machine.reason)

    async def _download(self) -> None:
        machine = self._machine
        if not machine.is_external:
            download = self._copies.download(machine.wanted)
            has_lost_engine = self.engine is None and self._last_engine is not None
            timeout_s = _SLOW_DOWNLOAD_S if has_lost_engine and machine.has_other_revision else None
            await asyncio.wait({download}, timeout=timeout_s)
            if not download.done():
                machine.on_slow_download()
                return
            download.result()
        machine.on_done()

    async def _lock(self) -> None:
        if self._machine.needs_lock and not self._rollout_lock.is_held:
            await self._rollout_lock.acquire()
        await self._check()  # the revision may have failed on the lock's previous holder

    async def _start(self) -> None:
        machine = self._machine
        folder = None
        if not machine.is_external:
            folder = self._copies.download(machine.wanted).result().folder
        try:
            await self._start_engine(machine.wanted, folder)
        except (EngineFailed, OSError) as error:
            self._log_failure(machine.wanted, error)
            trial: Trial | None = None
            if not machine.is_external:
                with suppress(KVError):  # the next `_check` records the failure
                    await self._note_failure(str(error))
                    trial = await self._trials.read(machine.wanted)
            machine.on_start_failed(str(error), trial, asyncio.get_running_loop().time())

    async def _restore(self) -> None:
        machine = self._machine
        if machine.has_other_revision and await self._try_fallback(machine.last_served):
            return
        if machine.has_failed:  # otherwise the wanted revision is a better choice than an old one
            for number in await self._earlier_revisions():
                if await self._try_fallback(number):
                    return
        machine.on_restore_failed()

    async def _try_fallback(self, number: int) -> bool:
        """Try to start an engine with the fallback revision ``number``; return True on success."""
        try:
            with await self._copies.hold(number) as folder:
                await self._start_engine(number, folder)
        except (EngineFailed, KVError, OSError) as error:
            self._log_failure(number, error)
            return False
        return True

    async def _earlier_revisions(self) -> list[int]:
        """Return previously promoted model revisions to try as fallbacks, best candidate first.

        The list omits the revision that this replica should serve and the one that it served last,
        because the caller has tried both. It is empty if the registry cannot be read.
        """
        machine = self._machine
        try:
            earlier = [revision.number for revision in await self._registry.earlier(self.model)]
            refused = await self._trials.refusals([*earlier, machine.wanted])
        except KVError:
            return []
        earlier = [each for each in earlier if each not in (machine.last_served, machine.wanted)]
        # A refused revision has failed to start and has never run on any replica. Try those last.
        earlier.sort(key=lambda number: number in refused)
        # If the wanted revision is not refused, its failure here may be the fault of this machine.
        # Other revisions would then fail too, so try only a few.
        return earlier if machine.wanted in refused else earlier[:_EARLIER_TRIED_MAX]

    async def _pause(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._machine.pause_s):
                await self._until_promoted_again()
                self._machine.forget_failures()
        self._machine.on_done()

    async def _until_promoted_again(self) -> None:
        failure = self._machine.start_failure
        if failure is None or not failure.is_noted:
            await asyncio.Future()
        while True:
            await asyncio.sleep(_POLL_S)
            with suppress(KVError):
                trial = await self._trials.read(self._machine.wanted)
                if not trial.has_failure_note:
                    return

    async def _start_engine(self, number: int, folder: Path | None) -> None:
        """Start an engine with a revision, and switch requests over to it once it is ready."""
        probe = ""
        if folder is not None:
            await checks_of(folder)  # fail on malformed checks before stopping a working engine
            probe = await self._probe_to_pass(number)
        if self._machine.needs_lock:
            self._stop_engine()
        await self._until_old_engines_ended()
        engine = Engine(self._settings, self._http, self.model, number, folder)
        try:
            await engine.start(required_probe=lambda: "" if self._may_change_api(number) else probe)
        except EngineExposed as error:
            if self._last_engine is None and self._machine.last_served in (0, number):
                raise  # the command is at fault, and each retry or fallback would open a port again
            raise EngineFailed(str(error)) from error  # a rollout must not end all replicas in turn

        self._retire_engine()
        self.engine = engine
        self._last_engine = engine
        engine.watch(lambda: self._on_engine_changed(engine))
        if folder is not None:
            _keep(self._reports, start_logged(self._note_success(engine), "report of a start"))
            if self._machine.may_fall_back:
                self._copies.remember(folder)
        log.info("revision served", model=self.model, revision=number)
        self._machine.on_engine_started(number)

    async def _probe_to_pass(self, number: int) -> str:
        """Return the probe of the revision that ``number`` replaces; "" if ``number`` is not new.

        A revision is new until a replica with this one's alias has served it.
        """
        alias = self._machine.alias
        last = self._last_engine
        if number == (last.revision if last else self._machine.last_served):
            return ""  # a restart of the engine must not need the store
        if await self._trials.was_served(number, alias):
            return ""
        if last is not None:
            return last.probe
        assert self._index is not None
        replaced = "" if alias == CANARY else alias  # a canary gets the current revision's requests
        return await self._trials.last_probe(replaced, deleted_up_to=self._index.deleted_up_to)

    def _may_change_api(self, number: int) -> bool:
        return self._index is not None and self._index.may_change_api(number, self._machine.alias)

    def _stop_engine(self) -> None:
        if self.engine is not None:
            self._retire_engine()
            self._machine.on_engine_stopped()

    def _retire_engine(self) -> None:
        """Drain the engine: send it no new requests, and stop it once the open ones finish."""
        if self.engine is not None:
            _keep(
                self._cleanups, start_logged(self.engine.stop(self._grace_s), "stop of an engine")
            )
            self.engine = None
            self._record_changed.set()

    async def _until_old_engines_ended(self) -> None:
        if self._cleanups:
            await asyncio.wait(self._cleanups)

    def _on_engine_changed(self, engine: Engine) -> None:
        if engine is self.engine:
            self._record_changed.set()
            if engine.failure:
                self._interrupt.set()

    async def _shut_down(self) -> None:
        self._stop_engine()
        self._machine.on_shut_down()
        self._record_changed.set()
        for report in self._reports:
            report.cancel()
        await self._rollout_lock.release()
        await self._copies.drop_downloads()
        await self._until_old_engines_ended()
        self._copies.release()

    def _log_failure(self, revision: int, error: Exception) -> None:
        log.error("revision not served", model=self.model, revision=revision, why=str(error))

    async def _note_failure(self, error: str) -> None:
        await self._trials.refuse(self._machine.wanted, f"{error}, on {self._name}")

    async def _note_success(self, engine: Engine) -> None:
        """Record in the store that a revision has started. Retry while the store is unavailable."""
        alias = self._machine.alias
        async with self._reporting:
            while True:
                try:
                    # The probe comes first: without one, a revision counts for every alias.
                    await self._trials.record_probe(engine.revision, alias, engine.probe)
                    await self._trials.accept(engine.revision)
                    return
                except Unavailable, OutcomeUnknown:
                    await asyncio.sleep(_POLL_S)
                except KVError as error:
                    log.warning("cannot record the served revision", why=str(error))
                    return

    async def _read_peers(self) -> dict[str, ReplicaRecord]:
        """Return the records of the model's other replicas, keyed by replica name.

        Only replicas that select their revision by the same alias as this replica are included.
        """
        prefix = replica_key(self.model, "")
        peers = {}
        async for key, value in self._db.scan(prefix):
            name = str(key).removeprefix(prefix)
            record = read(ReplicaRecord, value)
            if record is not None and name != self._name and record.alias == self._machine.alias:
                peers[name] = record
        return peers

    async def _keep_announcing(self, announcement: AsyncAnnouncement) -> None:
        while True:
            await self._record_changed.wait()
            self._record_changed.clear()
            await self._announce(announcement)

    async def _announce(self, announcement: AsyncAnnouncement) -> None:
        async with self._announcing:
            record = self._record()
            if record != self._announced:
                self._announced = record
                with suppress(KVError):  # the next renewal writes it
                    await announcement.change(record)

    def _record(self) -> dict[str, Any]:
        machine = self._machine
        engine = self.engine
        record = ReplicaRecord(
            self.model,
            self._url,
            self.secret,
            revision=machine.served,
            alias=machine.alias,
            wanted=None if machine.state is State.BOOTING else machine.wanted,
            # Until the interrupt is applied, the action may stop the engine for an older promotion.
            index_version="" if self._interrupt.is_set() else self._index_version,
            reason=machine.reason,
            failures=machine.failures,
            names=engine.names if engine else (),
            continues=engine is not None and engine.continues,
            engine_model=engine.name if engine and machine.is_external else "",
            fallback=0 if machine.served else machine.last_served,
            halts_rollout=machine.halts_rollout,
        )
        return dict(to_builtins(record))


def _keep(tasks: set[asyncio.Task[None]], task: asyncio.Task[None]) -> None:
    """Keep a task in a set while it runs."""
    tasks.add(task)
    task.add_done_callback(tasks.discard)
