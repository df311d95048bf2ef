"""The commit protocol under seeded faults: slow answers, errors, disconnects and crashes.

Real partitions run real commands on a model of the slot. A run first checks safety under faults.
Then the faults stop, and every kind of command must succeed at a slow gateway, although a fast one
writes the same keys without a pause.
"""

import asyncio
import random
import time
from itertools import count

import pytest

from kvstore.common.redis_keys import LOCK
from kvstore.errors import KVError
from kvstore.redis.commands.calls import Calls
from kvstore.redis.commands.table import COMMANDS
from kvstore.redis.errors import RedisError, ScriptPending, TooManyConflicts, UnknownOutcome
from kvstore.redis.execution import commit_protocol, committer, partition, turns
from kvstore.redis.execution.commit_protocol import CommitProtocol, Event, Mode, State
from kvstore.redis.execution.subscriptions import Subscriptions
from kvstore.redis.storage import snapshots
from kvstore.redis.storage.cursors import Cursors
from tests.redis.model_store import TAG, ModelStore, Slot
from tests.support import virtual_time

KEYS = [b"key:%d" % number for number in range(7)]
LOG = b"log"
"""Every write appends its id, so the final value shows what was committed, and in which order."""

FAULTY_S = 3
END_S = 40
"""Without faults, every command ends within this time."""


def call(name, *arguments):
    return COMMANDS[name], list(arguments)


class SlowScript:
    """Behaves like a `Script` that reads the log and takes some time, but needs no process."""

    def __init__(self, seconds):
        self._seconds = seconds
        self._input = None
        self._run = None

    def __call__(self, tx):
        if self._run is None or self._run.done():
            if self._run is not None and self._input == tx.find(LOG):
                return
            self._input = tx.find(LOG)
            tx.cache.script_restarts += self._run is not None
            self._run = asyncio.create_task(asyncio.sleep(self._seconds))
        raise ScriptPending(self._run)


class Gateway:
    def __init__(self, run, latency):
        self.store = ModelStore(run.slot, run.chance, latency)
        self.clients = []
        self.partition = partition.Partition(
            self.store, TAG, run.chance.randbytes(8), Subscriptions(), Cursors()
        )

    async def crash(self):
        for client in self.clients:
            client.cancel()
        await self.partition.close()


class Run:
    def __init__(self, seed):
        self.chance = random.Random(seed)
        self.slot = Slot()
        self._ids = count()
        self._committed = {}
        """The length of the log that each acknowledged write has seen, by id."""
        self._refused = []

    async def write(self, gateway, script_seconds=0):
        """Set or delete several keys at once."""
        id_ = b"<%d>" % next(self._ids)
        names = self.chance.sample(KEYS, self.chance.choice([2, len(KEYS)]))
        change = call("mset", *[word for name in names for word in (name, id_)])
        if self.chance.random() < 0.3:
            change = call("del", *names)
        calls, script = Calls([call("append", LOG, id_), change]), SlowScript(script_seconds)

        def run(tx):
            if script_seconds:
                script(tx)
            return calls(tx)

        answer = await gateway.partition.write(run, [LOG, *names])
        if isinstance(answer, RedisError):
            if not isinstance(answer, UnknownOutcome):
                self._refused.append(id_)
            raise answer
        assert not any(isinstance(part, RedisError) for part in answer), "a MULTI failed in part"
        self._committed[id_] = answer[0]

    async def slow_script(self, gateway):
        await self.write(gateway, script_seconds=self.chance.choice([0.1, 1.2]))

    async def read(self, gateway):
        await self._check_read(gateway.partition.read)

    async def read_in_group(self, gateway):
        """Like a script that happens to write nothing."""
        await self._check_read(gateway.partition.write)

    async def _check_read(self, submit):
        names = self.chance.sample(KEYS, self.chance.choice([2, len(KEYS), len(KEYS)]))
        first = len(self.slot.states) - 1
        answer = await submit(Calls([call("mget", *names)]), names)
        if isinstance(answer, RedisError):
            raise answer
        states = [[state.get(name) for name in names] for state in self.slot.states[first:]]
        assert answer[0] in states, "a read saw no state that existed while it ran"

    @property
    def commands(self):
        return [self.write, self.slow_script, self.read, self.read_in_group]

    def check_log(self):
        log = self.slot.states[-1].get(LOG, b"")
        ids = log.split(b">")
        assert len(ids) == len(set(ids)), "a write was committed twice"
        for id_, length in self._committed.items():
            assert log[:length].endswith(id_), "an acknowledged write is lost"
        assert not any(id_ in log for id_ in self._refused), "a refused write was committed"

    async def client(self, gateway):
        while True:
            (command,) = self.chance.choices(self.commands, weights=[6, 1, 3, 3])
            patience = self.chance.expovariate(5) if self.chance.random() < 0.2 else None
            try:
                async with asyncio.timeout(patience):
                    await command(gateway)
            except (RedisError, KVError, TimeoutError) as error:
                if "internal error in the gateway" in str(error):
                    raise AssertionError("the gateway raised an exception") from error

    async def with_faults(self):
        started = []

        def start():
            gateway = Gateway(self, latency=self.chance.choice([0.005, 0.02, 0.1]))
            gateway.store.fault_rate = self.chance.choice([0, 0.02, 0.1])
            gateway.clients += [asyncio.create_task(self.client(gateway)) for _ in range(2)]
            started.append(gateway)
            return gateway

        gateways = [start() for _ in range(3)]
        end = time.monotonic() + FAULTY_S
        while time.monotonic() < end:
            await asyncio.sleep(self.chance.expovariate(1))
            await gateways.pop(self.chance.randrange(3)).crash()
            gateways.append(start())
        for gateway in gateways:
            await gateway.crash()
        clients = [client for gateway in started for client in gateway.clients]
        for result in await asyncio.gather(*clients, return_exceptions=True):
            if not isinstance(result, asyncio.CancelledError):
                raise result

    async def without_faults(self):
        fast = Gateway(self, latency=0.01)
        slow = Gateway(self, latency=self.chance.choice([0.02, 0.1, 0.5]))
        await self.write(fast)  # waits for the lease of a gateway that crashed with the lock
        stop = asyncio.Event()

        async def keep_writing():
            while not stop.is_set():
                await self.must_succeed(self.write, fast)

        writer = asyncio.create_task(keep_writing())
        try:
            for command in self.commands:
                await self.must_succeed(command, slow)
            stop.set()
            await writer
            assert self.slot.get(TAG + LOCK) is None, "the lock was not released"
        finally:
            fast.clients.append(writer)
            await fast.crash()
            await slow.crash()

    async def must_succeed(self, command, gateway):
        try:
            async with asyncio.timeout(END_S):
                await command(gateway)
        except (TimeoutError, TooManyConflicts) as error:
            raise AssertionError(f"{command.__name__} starved") from error


async def simulate(seed):
    random.seed(seed)  # for the intervals of polling
    run = Run(seed)
    await run.with_faults()
    run.check_log()
    await run.without_faults()
    run.check_log()


@pytest.fixture
def model(monkeypatch):
    monkeypatch.setattr(snapshots, "SNAPSHOT_KEYS_MAX", 3)
    monkeypatch.setattr(virtual_time, "DELIVERY_S", 0)  # the model has no sockets
    state = random.getstate()
    yield
    random.setstate(state)


@pytest.mark.virtual_time
@pytest.mark.usefixtures("model")
@pytest.mark.parametrize(
    "seeds",
    [
        range(2),
        pytest.param(range(2, 30), marks=pytest.mark.long),
        pytest.param(range(30, 130), marks=[pytest.mark.long, pytest.mark.longest]),
    ],
)
@pytest.mark.long
async def test_commands_are_atomic_and_end(seeds):
    for seed in seeds:
        await simulate(seed)


# -- planted bugs ----------------------------------------------------------------------------


def request_is_snapshot(patch):
    patch.setattr(snapshots, "are_older", lambda *_: True)


def group_skips_validation(patch):
    patch.setitem(commit_protocol.TRANSITIONS[State.RUN], Event.READS_FROM_SLICES, State.RELEASE)


def group_answers_from_cache(patch):
    patch.setitem(commit_protocol.TRANSITIONS[State.RUN], Event.READS_FROM_CACHE, State.RELEASE)


def absent_keys_never_change(patch):
    patch.setattr(snapshots, "_may_be_changing", lambda one, old: bool(one and one.version > old))


def batch_without_conditions(patch):
    batch_of = committer.batch_of
    patch.setattr(committer, "batch_of", lambda tx, _, *rest: batch_of(tx, {}, *rest))


def unknown_outcome_is_a_refusal(patch):
    patch.setattr(partition, "UnknownOutcome", TooManyConflicts)


def only_turns(patch):
    patch.setattr(turns.Turns, "take_lock", lambda self, _: self.take_turn(turns.LOCK_TURN_MS))


def scripts_never_lock(patch):
    patch.setattr(partition.Unit, "has_restarted", property(lambda _: False, lambda *_: None))


def reads_never_lock(patch):
    patch.setattr(turns.Turns, "may_lock", lambda _: asyncio.sleep(0, False))


def lock_is_not_released(patch):
    patch.setattr(turns.Turns, "_releases", lambda _: [])


PLANTS = {
    request_is_snapshot: "a read saw no state",
    group_skips_validation: "a read saw no state",
    group_answers_from_cache: "a read saw no state",
    absent_keys_never_change: "a read saw no state",
    batch_without_conditions: "write is lost",
    unknown_outcome_is_a_refusal: "refused write was committed",
    only_turns: "starved",
    scripts_never_lock: "slow_script starved",
    # Without the lock, a read of many absent keys can also miss a key that came and went.
    reads_never_lock: "read starved|a read saw no state",
    lock_is_not_released: "lock was not released|starved",
}


@pytest.mark.long
@pytest.mark.virtual_time
@pytest.mark.usefixtures("model")
@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.__name__)
async def test_a_planted_bug_is_noticed(plant, monkeypatch):
    async def search():
        for seed in range(300):
            await simulate(seed)

    plant(monkeypatch)
    with pytest.raises(AssertionError, match=PLANTS[plant]):
        await search()


# -- the state machine alone -----------------------------------------------------------------


def test_every_sequence_of_events_obeys_the_rules():
    chance = random.Random(1)
    for _ in range(500):
        protocol = CommitProtocol(0.0, needs_lock=chance.random() < 0.2)
        now, steps = 0.0, []
        while not protocol.has_ended:
            state, mode = protocol.state, protocol.mode
            events = [*commit_protocol.TRANSITIONS[state]]
            if state is State.RUN:
                events += commit_protocol.AFTER_RUN[mode]
            if state in commit_protocol.CAN_CONFLICT:
                events += [Event.CONFLICT] * 8
            steps.append((state, chance.choice(events)))
            now += chance.choice([0.001, 0.001, 3])
            protocol.handle(steps[-1][1], now)
            assert protocol.mode >= mode
        if protocol.state is State.FAILED:
            assert protocol.mode is Mode.LOCKED
            assert (State.COMMIT, Event.OK) not in steps
        else:
            assert steps[-1] == (State.COMMIT, Event.OK) or steps[-2] in [
                (State.RUN, Event.READS_FROM_SNAPSHOT),
                (State.VALIDATE, Event.OK),
            ]
