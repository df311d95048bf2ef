"""Workloads for `tx.scan`, `tx.incr` and ordered scans, in the simulation and in the nemesis.

Each inserted key is used only once, so no version check hides a phantom, and no later write hides a
lost one. Every run of a function checks what it sees, also a run that does not commit.

- *journal*: append an entry with the next number. No number is missing or appears twice. Some
  entries raise a counter, and each entry holds the counter's value.
- *teams*: join one of two teams if the other is empty. After write skew, both would have members.
- *coin*: move a coin to a new key, and update a pointer to it. The coin is where the pointer says.
- *votes*: insert a vote and raise two counters, without a read. Both equal the number of votes.
- *ladder*: see `tests.simulation.workloads.ladders`.
"""

import asyncio
from functools import partial
from itertools import count

from kvstore.errors import OutcomeUnknown, WrongType
from tests.simulation.workloads.keys import REFUSALS
from tests.simulation.workloads.ladders import Ladder

COMPETING = ("journal", "teams", "coin", "votes")
WORKLOADS = (*COMPETING, "ladder")
ROOTS = ("{phantoms}", "phantoms/")
"""Prefixes of all keys: the first keeps them in one slot."""

TEAMS = ("team:a:", "team:b:")
TALLIES = ("tally:0", "tally:1")
THINK_S = (0.0, 0.0, 0.02, 0.1)
"""Pauses between two reads of a function, during which other transactions commit."""


def faults_of(state):
    """Return what is wrong with a snapshot, such as a backup."""
    return [fault for root in ROOTS for fault in _faults_below(root, state)]


def _faults_below(root, state):
    def below(prefix):
        return sorted(item for item in state.items() if item[0].startswith(root + prefix))

    journal = below("journal:")
    yield from _journal_faults(journal, limit=None)
    yield from _total_faults(journal, state.get(f"{root}total", 0))
    yield from _team_faults(*map(below, TEAMS))
    yield from _coin_faults(dict(below("coin:")), state.get(f"{root}pointer"))
    votes = len(below("vote:"))
    yield from _tally_faults([state.get(root + key, 0) for key in TALLIES], votes, votes)


def _number_of(key):
    return int(key.split(":")[1])


def _journal_faults(entries, limit):
    """Check the last ``limit`` entries of a journal, in ascending order."""
    numbers = [_number_of(key) for key, _ in entries]
    first = numbers[0] if len(numbers) == limit else 1
    for at, number in enumerate(numbers):
        if number != first + at:
            yield f"journal: entry {first + at} is {entries[at][0]}"
            return


def _total_faults(entries, total):
    if total != (entries[-1][1] if entries else 0):
        yield f"journal: the counter is {total} after the entry {entries[-1:]}"


def _team_faults(one, other):
    if one and other:
        yield f"teams: both have members: {one[0][0]} and {other[0][0]}"


def _coin_faults(coins, pointer):
    if list(coins) != ([pointer] if pointer else []):
        yield f"coin: the pointer is {pointer}, but the coin is in {list(coins)}"


def _tally_faults(tallies, least, most):
    if len(set(tallies)) > 1 or not least <= tallies[0] <= most:
        yield f"votes: the counters are {tallies} after {least} to {most} votes"


class Phantoms:
    """What all workers below one root were told. They add what is wrong to ``faults``."""

    def __init__(self, root, faults):
        self.root = root
        self.faults = faults
        self.acknowledged = {"journal": set(), "vote": set()}
        self.possible = {"journal": set(), "vote": set()}
        """The inserted keys that were acknowledged, are being committed, or have no answer."""
        self.finished = 0
        """Number of operations that ended without an error."""

    async def open(self, db, timeout):
        """Store the value that no increment can be added to."""
        await db.put(f"{self.root}text", "text", timeout=timeout)

    async def close(self, db, timeout):
        """Compare the stored keys with what the workers were told, and return all items."""
        scan = db.scan(self.root, ordered=True, timeout=timeout)
        state = {key: value async for key, value in scan}
        for kind, acknowledged in self.acknowledged.items():
            stored = {key for key in state if key.startswith(f"{self.root}{kind}:")}
            if lost := acknowledged - stored:
                self.faults.append(f"an acknowledged insert is lost: {min(lost)}")
            if refused := stored - self.possible[kind]:
                self.faults.append(f"a refused insert is stored: {min(refused)}")
        return state


class Worker:
    """A client that runs the workloads."""

    def __init__(self, db, name, rng, shared):
        self._db = db
        self._rng = rng
        self._shared = shared
        self._root = shared.root
        self._report = shared.faults.extend
        self._suffixes = (f"{name}-{number}" for number in count())
        append = partial(self._insert, "journal", self._append)
        vote = partial(self._insert, "vote", self._vote)
        self._operations = {
            "journal": [*[append] * 4, partial(db.transact, self._audit_journal), self._list],
            "teams": [partial(db.transact, self._join_team)],
            "coin": [partial(db.transact, each) for each in (self._move_coin, self._find_coin)],
            "votes": [*[vote] * 4, partial(db.transact, self._audit_votes), self._add_to_text],
            "ladder": [lambda: Ladder(db, self._new_key("ladder:"), rng, self._report).run()],
        }

    async def work(self, workload):
        """Run one operation of a workload."""
        try:
            await self._rng.choice(self._operations[workload])()
        except (OutcomeUnknown, *REFUSALS):
            return
        self._shared.finished += 1

    def _new_key(self, prefix):
        return f"{self._root}{prefix}{next(self._suffixes)}"

    async def _think(self):
        await asyncio.sleep(self._rng.choice(THINK_S))

    async def _get_and_scan(self, tx, key, prefix, **options):
        """Read a key and a range, in either order."""
        if self._rng.random() < 0.5:
            value = await tx.get(self._root + key)
            await self._think()
            return value, await tx.scan(self._root + prefix, **options)
        items = await tx.scan(self._root + prefix, **options)
        await self._think()
        return await tx.get(self._root + key), items

    def _sometimes_add_a_slot(self, tx):
        """Write another key, so that the inserted one may be in a participant."""
        if self._rng.random() < 0.5:
            tx.delete(f"unused:{next(self._suffixes)}")

    async def _insert(self, kind, function):
        """Run a transaction whose function returns the key that it inserts; record the outcome."""
        possible = self._shared.possible[kind]
        key = None

        async def run(tx):
            nonlocal key
            possible.discard(key)  # the function runs again only if it has not committed
            key = await function(tx)
            possible.add(key)

        try:
            await self._db.transact(run)
        except REFUSALS:
            possible.discard(key)
            raise
        self._shared.acknowledged[kind].add(key)

    async def _append(self, tx):
        limit = self._rng.choice((1, 4))
        entries = (await tx.scan(f"{self._root}journal:", reverse=True, limit=limit))[::-1]
        self._report(_journal_faults(entries, limit))
        number, total = (_number_of(entries[-1][0]), entries[-1][1]) if entries else (0, 0)
        if self._rng.random() < 0.3:  # not always, because the counter's lock hides phantoms
            tx.incr(f"{self._root}total")
            total += 1
        key = self._new_key(f"journal:{number + 1:08}:")
        tx.put(key, total)
        self._sometimes_add_a_slot(tx)
        return key

    async def _audit_journal(self, tx):
        newest = max(self._shared.acknowledged["journal"], default="")
        total, entries = await self._get_and_scan(tx, "total", "journal:", reverse=True, limit=1)
        self._report(_total_faults(entries, total or 0))
        if max(dict(entries), default="") < newest:
            self._report([f"journal: it ends with {entries} after {newest} was acknowledged"])

    async def _list(self):
        """List the end of the journal in small pages, outside of a transaction."""
        expected = sorted(self._shared.acknowledged["journal"])[-6:]
        reverse = self._rng.random() < 0.5
        prefix = f"{self._root}journal:"
        start = min(expected, default=prefix)
        keys = []
        cursor = None
        while True:
            page = await self._db.scan_page(
                prefix, ordered=True, start=start, reverse=reverse, limit=3, cursor=cursor
            )
            keys += page.keys
            if (cursor := page.cursor) is None:
                break
        if keys != sorted({key for key in keys + expected if key >= start}, reverse=reverse):
            self._report([f"an ordered scan listed {keys} after {expected} were acknowledged"])

    async def _join_team(self, tx):
        """Join a team, or remove the members of the other team."""
        own, other = self._rng.sample(TEAMS, 2)
        rivals = await tx.scan(self._root + other)
        if rivals:
            self._report(_team_faults(rivals, await tx.scan(self._root + own)))
            for key, _ in rivals:
                tx.delete(key)
        else:
            tx.put(self._new_key(own), 1)
            self._sometimes_add_a_slot(tx)

    async def _move_coin(self, tx):
        if pointer := await tx.get(f"{self._root}pointer"):
            await self._think()
            self._report(_coin_faults(await tx.get_many([pointer]), pointer))
            tx.delete(pointer)
        key = self._new_key("coin:")
        tx.put(key, 1)
        tx.put(f"{self._root}pointer", key)

    async def _find_coin(self, tx):
        pointer, coins = await self._get_and_scan(tx, "pointer", "coin:")
        self._report(_coin_faults(dict(coins), pointer))

    async def _vote(self, tx):
        key = self._new_key("vote:")
        tx.put(key, 1)
        for tally in TALLIES:
            tx.incr(self._root + tally)
        return key

    async def _audit_votes(self, tx):
        least = len(self._shared.acknowledged["vote"])
        tallies = [await tx.get(self._root + key, 0) for key in TALLIES]
        self._report(_tally_faults(tallies, least, len(self._shared.possible["vote"])))

    async def _add_to_text(self):
        """Vote in a transaction that must fail as a whole."""

        async def function(tx):
            await self._vote(tx)
            tx.incr(f"{self._root}text")

        try:
            await self._db.transact(function)
        except WrongType:
            return
        self._report(["votes: a transaction that adds to a text has committed"])
