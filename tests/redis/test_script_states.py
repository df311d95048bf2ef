"""Seeded walks through the state machines of the Lua process pool and of a script call.

`Processes`, `Script` and `Transaction` are real. The child processes are simulated, so that at each
step the seed can decide whether one answers, stays silent or dies, and whether a client disconnects
or another writer changes a key. After the faults, every remaining call must end.
"""

import asyncio
from collections import deque
from random import Random

import pytest

from kvstore.common.redis_keys import Head
from kvstore.redis.errors import RedisError, ScriptPending
from kvstore.redis.lua import pool_state, process, script_state
from kvstore.redis.lua.jobs import Changes, Job, Needs, Outcome
from kvstore.redis.lua.process import Processes
from kvstore.redis.lua.script_state import Phase, ScriptState
from kvstore.redis.scripting import Script
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.transaction import CacheView, Transaction

pytestmark = pytest.mark.virtual_time

KEYS = [b"%d" % number for number in range(12)]
HOPS = 6
STEPS = 5, 40, 150
SEEDS = range(25)


def follow(key):
    """The simulated script: each key names the next one. Yields the keys that it reads."""
    path = [key]
    while len(path) < HOPS and (head := (yield path[-1])) is not None:
        path.append(head.value)
    return path


def follow_in(store, key):
    script = follow(key)
    try:
        key = next(script)
        while True:
            key = script.send(store.get(key))
    except StopIteration as end:
        return b" ".join(end.value)


class Child:
    """Stands in for `Process`. It makes progress only in `step`."""

    def __init__(self, walk):
        if walk.happens(0.05):
            raise OSError("too many processes")
        self.walk = walk
        self.inbox, self.outbox = deque(), deque()
        self.is_ready = self.is_dead = self.is_ended = self.has_receipt = False
        self.on_readable = self.source = None
        walk.children.append(self)

    def step(self):
        if self.is_dead:
            return
        if not self.is_ready:
            self.is_ready = True
            self.outbox.append(None)
        elif self.inbox:
            self.continue_script(self.inbox.popleft())
        self.notify()

    def continue_script(self, message):
        if isinstance(message, Job):
            self.has_receipt = True
            self.source, self.heads, self.read = message.source, dict(message.state.heads), set()
            self.script = follow(message.keys[0])
            self.key = next(self.script)
        else:
            self.heads[self.key] = message.heads.get(self.key)
        try:
            while self.key in self.heads:
                self.read.add(self.key)
                self.key = self.script.send(self.heads[self.key])
            self.outbox.append(Needs({self.key}, set(), set(), set()))
        except StopIteration as end:
            changes = Changes({self.source: Head(b"done")}, {}, {}, set(), [], {})
            self.outbox.append(Outcome(b" ".join(end.value), None, changes, self.read, {}))

    def die(self):
        if self.has_receipt and not self.is_dead and not self.has_guessed:
            self.walk.may_fail.add(self.source)
        self.is_dead = True
        self.notify()

    def notify(self):
        if self.on_readable and (self.outbox or self.is_dead):
            asyncio.get_running_loop().call_soon(self.on_readable)
            self.on_readable = None

    def send(self, message):
        if self.is_dead and self.walk.chance.random() < 0.5:  # or the kernel still takes the data
            raise BrokenPipeError
        assert not (isinstance(message, Job) and self.has_receipt), "two scripts share a process"
        self.has_guessed = not isinstance(message, Job) and self.key not in message.heads
        self.inbox.append(message)

    def receive(self, seconds):
        if self.walk.happens(0.05):
            self.die()
        if seconds and self.walk.happens(0.3):
            self.walk.pool._iteration_ends = -1.0  # the script is slow, and the time is used up
        elif seconds:
            self.step()
        if self.outbox and not self.is_ended:
            return self.outbox.popleft()
        if self.is_dead:
            raise EOFError
        return None

    def watch(self, on_readable):
        self.on_readable = on_readable
        self.notify()

    def read_receipt(self):
        had_receipt, self.has_receipt = self.has_receipt, False
        return had_receipt

    def end(self):
        self.is_dead = self.is_ended = True
        self.notify()
        return RedisError("ERR died") if self.read_receipt() else None


class Walk:
    """One pool, its clients, and a store that other writers change."""

    def __init__(self, seed):
        self.chance = Random(seed)
        self.has_faults = True
        self.is_closed = False
        self.pool = Processes()
        self.children, self.scripts, self.clients = [], [], []
        self.store, self.cached = {}, {}
        self.may_fail = set()
        for key in KEYS:
            self.write(key)

    def happens(self, probability):
        return self.has_faults and self.chance.random() < probability

    def write(self, key):
        self.store[key] = None if self.happens(0.1) else Head(self.chance.choice(KEYS))
        self.cached.pop(key, None)

    async def load(self, cache, missing):
        for _ in range(self.chance.randrange(3)):
            await asyncio.sleep(0)
        cache.heads.update({name: self.store.get(name) for name in missing.names})

    async def call(self, source, key):
        """Attempt the transaction until it has an answer, as a session and its partition do."""
        script = Script(self.pool, 2)
        self.scripts.append(script)
        while True:
            tx = Transaction(CacheView(self.cached, {}, read=self.load), 0)
            try:
                answer = tx.execute(lambda tx: script(tx, source, b"1", key))
            except Missing as missing:
                await self.load(tx.cache, missing)
            except ScriptPending as pending:
                assert not tx.heads
                is_running = script.state.phase is Phase.BACKGROUND
                if self.happens(0.1):  # the client disconnects before any other task has run
                    pending.ready.cancel()
                    return
                try:
                    await pending.ready
                except RedisError:  # no process can be started, or the pool is closed
                    assert not is_running
                    return
            except RedisError:
                assert source in self.may_fail, "a script is blamed wrongly"
                return
            else:
                assert answer.data == follow_in(self.store, key), "an outcome is stale"
                assert [*tx.heads] == [source]
                if not self.happens(0.3):  # otherwise the commit has a conflict
                    return
                await asyncio.sleep(0)

    def connect(self):
        source = b"script %d" % len(self.clients)
        self.clients.append(asyncio.create_task(self.call(source, self.chance.choice(KEYS))))

    def act(self):
        chance = self.chance
        alive = [child for child in self.children if not child.is_dead]
        waiting = [client for client in self.clients if not client.done()]
        match chance.choices(["connect", "step", "write", "disconnect", "die"], [3, 6, 3, 1, 1])[0]:
            case "connect":
                self.connect()
            case "step" if alive:
                chance.choice(alive).step()
            case "write":
                self.write(chance.choice(KEYS))
            case "disconnect" if waiting:
                chance.choice(waiting).cancel()
            case "die" if alive:
                chance.choice(alive).die()

    def check(self):
        phases = self.pool.state.phases
        assert [*phases] == [child for child in self.children if not child.is_ended]
        assert len(phases) <= pool_state.PROCESSES_MAX
        assert [*phases.values()].count(pool_state.Phase.STARTING) <= 1
        busy = [*phases.values()].count(pool_state.Phase.BUSY)
        running = [script for script in self.scripts if script.state.phase is Phase.BACKGROUND]
        assert busy == len(running) or self.is_closed, "a process is lost"

    async def settle(self):
        """Let all processes work, until no client waits and every process is idle."""
        for _ in range(2_000):
            for child in self.children:
                child.step()
            await asyncio.sleep(0)
            self.check()
            is_idle = {*self.pool.state.phases.values()} <= {pool_state.Phase.IDLE}
            if is_idle and all(client.done() for client in self.clients):
                return
        raise AssertionError("a process is lost, or a script waits for ever")

    async def run(self):
        try:
            for _ in range(self.chance.choice(STEPS)):
                self.act()
                if self.happens(0.7):
                    await asyncio.sleep(0)
                self.check()
            self.has_faults = False
            self.is_closed = self.chance.random() < 0.2
            if self.is_closed:
                self.pool.close()
            await self.settle()
            self.connect()
            await self.settle()
        finally:
            self.pool.close()
            for client in self.clients:
                client.cancel()
            ends = await asyncio.gather(*self.clients, return_exceptions=True)
        assert all(child.is_ended for child in self.children)
        for end in ends:
            if isinstance(end, Exception):
                raise end


async def walk_all(patch, seeds):
    for seed in seeds:
        walk = Walk(seed)
        patch.setattr(process, "Process", lambda walk=walk: Child(walk))
        await walk.run()


@pytest.mark.long
async def test_the_invariants_hold_and_every_transition_is_taken(monkeypatch):
    taken = set()
    apply_to_script, apply_to_process = ScriptState._apply, pool_state.PoolState.apply

    def record_script(state, event):
        taken.add((state.phase, event))
        apply_to_script(state, event)

    def record_process(state, child, event):
        taken.add((state.phases.get(child, pool_state.Phase.ENDED), event))
        apply_to_process(state, child, event)

    monkeypatch.setattr(ScriptState, "_apply", record_script)
    monkeypatch.setattr(pool_state.PoolState, "apply", record_process)
    await walk_all(monkeypatch, SEEDS)
    table = script_state.TRANSITIONS | pool_state.TRANSITIONS
    assert taken == {(phase, event) for phase, events in table.items() for event in events}


@pytest.mark.long
async def test_the_invariants_hold_for_many_seeds(monkeypatch):
    await walk_all(monkeypatch, range(100, 300))


def start_belongs_to_its_caller(patch):
    """Nobody completes the start of a process after the waiting clients have disconnected."""
    on_started = Processes._on_started

    def bad(pool, child):
        if pool._waiters and not pool._waiters[0].cancelled():
            on_started(pool, child)

    patch.setattr(Processes, "_on_started", bad)


def script_blamed_for_an_idle_exit(patch):
    lose = ScriptState.lose_process
    patch.setattr(
        ScriptState, "lose_process", lambda state, error: lose(state, error or RedisError("ERR"))
    )


def speculative_run_blamed(patch):
    def bad(state, error):
        state.discard() if error is None else state.fail(error)

    patch.setattr(ScriptState, "lose_process", bad)


def cancelled_run_keeps_its_process(patch):
    patch.setattr(Script, "_on_task_done", lambda *_: None)


def failed_start_wakes_nobody(patch):
    patch.setattr(Processes, "_on_failed_start", lambda *_: None)


def outcome_not_validated(patch):
    patch.setattr(ScriptState, "is_valid_for", lambda *_: True)


PLANTS = {
    start_belongs_to_its_caller: "a process is lost",
    script_blamed_for_an_idle_exit: "blamed wrongly",
    speculative_run_blamed: "blamed wrongly",
    cancelled_run_keeps_its_process: "a process is lost",
    failed_start_wakes_nobody: "waits for ever",
    outcome_not_validated: "an outcome is stale",
}


@pytest.mark.long
@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.__name__)
async def test_a_planted_bug_is_noticed(monkeypatch, plant):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=PLANTS[plant]):
        await walk_all(monkeypatch, range(300))
