"""A slot that a transaction only reads is validated, and gets no write (R51)."""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from kvstore.client.exchange import Pause
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication.validation import Validator
from kvstore.cluster.transactions import ranges
from kvstore.node import range_validations
from tests.simulation.planted.transactions import wrap
from tests.simulation.scenarios.transactions.test_absent_keys import TwoClients
from tests.simulation.scenarios.transactions.test_stamps import Unscheduled


@pytest.fixture
def c(monkeypatch):
    return TwoClients(monkeypatch)


def slot(key):
    return slot_of(key.encode(), 8)


def writes_of(c, function):
    """Run a transaction, and return the number of replicated writes in all slots."""
    c.pass_time(2)  # earlier decisions are deleted
    before = sum(c.sequences())
    c.transact(function)
    c.pass_time(2)
    return sum(c.sequences()) - before


def copying(source, target):
    async def copy(tx):
        tx.put(target, await tx.get(source))

    return copy


@pytest.mark.parametrize("read", ["present", "absent"])
@pytest.mark.parametrize("written", ["lower", "higher"])
def test_reading_one_slot_and_writing_another_is_one_write(c, read, written):
    target, source = sorted([c.home_key, c.participant_key], reverse=written == "higher", key=slot)
    if read == "absent":
        c.call(c.db.delete(source))
    assert writes_of(c, copying(source, target)) == 1


@pytest.mark.long
def test_many_keys_and_a_scan_are_one_write(c):
    async def summarise(tx):
        found = await tx.get_many(f"item:{n}" for n in range(900))
        tx.put("total", len(found) + len(await tx.scan("item:1")))

    c.call(c.db.put_many({f"item:{n}": bytes(1_000) for n in range(0, 900, 2)}))
    assert writes_of(c, summarise) == 1


@pytest.mark.long
def test_an_old_key_in_a_busy_slot_needs_no_log(c, monkeypatch):
    c.call(c.db.put("{busy}old", 1))
    c.call(c.db.put_many({f"{{busy}}{n}": n for n in range(2_000)}))
    monkeypatch.setattr(Validator, "_advance", None)
    assert slot("{busy}old") != slot(c.home_key)
    assert writes_of(c, copying("{busy}old", c.home_key)) == 1


def test_a_changed_key_repeats_the_function(c):
    async def copy(tx):
        await copying(c.participant_key, c.home_key)(tx)
        if c.runs == 1:
            await c.meanwhile(c.rival.put(c.participant_key, "new"))

    c.transact(copy)
    assert (c.runs, c.call(c.db.get(c.home_key))) == (2, "new")


def test_write_skew_is_impossible(c, monkeypatch):
    """Two transactions each raise a key if both keys are 0, and they validate at the same time."""
    keys = c.home_key, c.participant_key
    have_read, begun, ended = [], [], []

    def raising(key):
        async def function(tx):
            if not any((await tx.get_many(keys)).values()):
                tx.put(key, 1)
            for pause in meet_the_other(have_read):
                await asyncio.sleep(pause.seconds)

        return function

    def meet_the_other(arrived):
        arrived.append(None)
        while len(arrived) < 2:
            yield Pause(0.001)

    @wrap(monkeypatch, range_validations, "validate")
    def _(validate, *arguments):
        yield from meet_the_other(begun)
        verdict = yield from validate(*arguments)
        yield from meet_the_other(ended)
        return verdict

    rival = c.other.process.spawn(c.rival.transact(raising(keys[0])))
    c.transact(raising(keys[1]))
    c.run_until(rival.done)
    rival.result()
    assert len(ended) == 2
    assert sum(c.call(c.db.get_many(keys)).values()) == 1


def test_a_key_that_has_expired_since_the_read_is_a_change(c):
    async def copy(tx):
        await copying(c.participant_key, c.home_key)(tx)
        await asyncio.sleep(0.02)

    for machine in c.machines:  # no background delete may reveal the expiry
        machine.node.table.reads.ctx.expiries = Unscheduled()
    c.call(c.db.put(c.participant_key, "leased", ttl=0.015))
    c.transact(copy)
    assert (c.runs, c.call(c.db.get(c.home_key))) == (2, None)


def test_a_coin_that_evades_the_validation_of_absent_keys_is_found(c, monkeypatch):
    """From the commit on, one of two keys always exists, but never the one that is validated."""
    first, second = c.key_in(1), c.key_in(2)
    target = c.key_in(3)

    async def note_absence(tx):
        tx.put(target, len(await tx.get_many([first, second])))
        if c.runs == 1:
            await c.meanwhile(c.rival.put(second, "coin"))

    def has_intents(machine):
        locks = machine.node.table.reads.ctx.locks
        return any(locks[number].intents for number in locks.keys() & {1, 2})

    @wrap(monkeypatch, range_validations, "validate")
    def _(validate, core, deadline, validations, what):
        """Ask one slot after the other, and move the coin out of each before it is asked."""
        positions = []
        for whole in validations:
            positions.append({})
            for number in whole.positions:
                here, there = (first, second) if number == 1 else (second, first)
                if c.runs == 1:
                    move = c.other.process.spawn(c.rival.batch({there: "coin"}, deletes=[here]))
                    while not move.done() or any(map(has_intents, c.machines)):
                        yield Pause(0.001)
                part = replace(whole, positions={number: whole.positions[number]})
                verdict = yield from validate(core, deadline, [part], what)
                if verdict.changed:
                    return verdict._replace(changed=whole)
                positions[-1] |= verdict.positions[0]
        return verdict._replace(positions=positions)

    c.call(c.db.delete_many([first, second]))
    monkeypatch.setattr(ranges, "TIMEOUT_MS", 10 * ranges.TIMEOUT_MS)
    c.transact(note_absence)
    assert c.call(c.db.get(target)) == 1


@pytest.mark.parametrize("trouble", ["ignores checks, like 0.13", "never answers"])
def test_the_commit_with_locks_follows_without_another_run(c, monkeypatch, trouble):
    @wrap(monkeypatch, range_validations, "validate")
    def _(validate, core, deadline, validations, what):
        if trouble == "never answers":
            yield Pause(60)
        plain = [replace(each, checks={}) for each in validations]
        verdict = yield from validate(core, deadline, plain, what)
        return verdict._replace(changed=verdict.changed and validations[0])

    c.call(c.db.put(c.participant_key, "old"))
    assert writes_of(c, copying(c.participant_key, c.home_key)) > 1
    assert (c.runs, c.call(c.db.get(c.home_key))) == (1, "old")


@pytest.mark.long
@pytest.mark.parametrize("write", ["incr", "put"])
def test_the_writers_of_a_busy_key_do_not_take_turns(c, monkeypatch, write):
    """With locks in the other slots, the home needs none of its own, and commits them together."""

    async def vote(tx):
        await tx.get(c.participant_key)
        getattr(tx, write)(c.home_key, 1)

    async def burst():
        await asyncio.gather(*[c.db.transact(vote) for _ in range(50)])

    lock_home = Mock(wraps=ranges.lock_home)
    monkeypatch.setattr(ranges, "lock_home", lock_home)
    c.call(burst())
    assert lock_home.call_count <= 1


@pytest.mark.long
def test_megabytes_of_values_are_validated_in_one_step(c, monkeypatch):
    async def summarise(tx):
        tx.put(c.home_key, len(await tx.get_many(keys)))
        monkeypatch.setattr(Validator, "validate", lambda *arguments: validate(*arguments))

    keys = [f"document:{n}" for n in range(200)]
    validate = Mock(wraps=Validator.validate)
    c.call(c.db.put_many(dict.fromkeys(keys, bytes(10_000))))
    c.transact(summarise)
    assert validate.call_count == len(c.machines)
