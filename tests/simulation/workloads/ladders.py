"""A workload for the stamps of `tx.scan` (rules 47 and 48), in the simulation and the nemesis.

A writer stores the *rungs* of a new ladder one after the other, and the *top* with or after the
last one. Meanwhile, read-only transactions look at the ladder. Each run must find no gap between
the rungs, and all rungs if it finds the top. Some writers then delete the ladder, so that rungs
come and go between a scan and its validation (rule 33).

Stamps are used only by the first run of a function, and save a validation only if the range was
quiet before. The competing workloads of `phantoms` seldom get there, so each ladder has a prefix of
its own, few writes, and readers that begin at the same time as its writer.
"""

import asyncio
from contextlib import suppress

from kvstore.errors import OutcomeUnknown
from tests.simulation.workloads.keys import REFUSALS

READERS = 3
DELAYS_S = (0.0, 0.002, 0.01, 0.03)
"""The longest pause before a write or a read."""


class Ladder:
    """One ladder below the prefix `name`. Its readers pass what is wrong to `report`."""

    def __init__(self, db, name, rng, report):
        self._db = db
        self._rng = rng
        self._report = report
        self._prefix = f"{name}:rung:"
        self._rungs = [f"{self._prefix}{number}" for number in range(rng.choice((1, 2, 3)))]
        self._top = f"{name}:top"
        self._delay_s = rng.choice(DELAYS_S)

    async def run(self):
        """Write and read the ladder."""
        await self._db.transact(lambda tx: tx.scan(self._prefix))  # the client learns stamps
        await asyncio.gather(self._write(), *(self._read() for _ in range(READERS)))

    async def _pause(self, factor=1):
        await asyncio.sleep(factor * self._delay_s * self._rng.random())

    async def _write(self):
        """Write in order. A write whose outcome is unknown must be the last one."""
        steps = [[key] for key in (*self._rungs, self._top)]
        if self._rng.random() < 0.6:  # a rung may then be in an intent while the top is stored
            together = self._rng.randint(2, len(steps))
            steps[-together:] = [[key for (key,) in steps[-together:]]]
        await self._pause()
        with suppress(OutcomeUnknown, *REFUSALS):
            for keys in steps:
                await self._db.batch(dict.fromkeys(keys, 1))
            if self._rng.random() < 0.5:
                await self._db.batch({}, deletes=[self._top, *self._rungs])

    async def _read(self):
        await self._pause(2)
        with suppress(*REFUSALS):
            await self._db.transact(self._look)

    async def _look(self, tx):
        rungs = [key for key, _ in await tx.scan(self._prefix)]
        if rungs != self._rungs[: len(rungs)]:
            self._report([f"ladder: a scan has found only {rungs}"])
        await self._pause(4)
        by_get = self._rng.random() < 0.7
        has_top = await (tx.get(self._top) if by_get else tx.scan(self._top))
        if has_top and rungs != self._rungs:
            self._report([f"ladder: {self._top} exists, but the scan has found only {rungs}"])
