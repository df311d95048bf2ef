"""The number of copies that the operator has chosen: a record of the system slot (rule 17)."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import cached_property
from typing import Final

import msgspec

from kvstore.client.system_slot import SystemSlot
from kvstore.cluster.limits import REPLICAS_DEFAULT
from kvstore.cluster.operations import Conflict, Failed, Found, Get, Put, Stale
from kvstore.cluster.records import VERSION_BYTES, decode_record, record_version
from kvstore.cluster.slot_table import SlotTable
from kvstore.cluster.topology.copies import founders_choice
from kvstore.cluster.topology.document import Topology
from kvstore.cluster.topology.system_slot import COPIES_KEY
from kvstore.errors import OutcomeUnknown, Unavailable
from kvstore.node.dependencies import Dependencies
from kvstore.node.recovery import stored_founding
from kvstore.node.roster import Roster
from kvstore.wire.protocol import Request, Response

TIMEOUT_MS: Final = 5_000
RETRY_S: Final = 10.0


class CopiesRecord:
    """Reads and writes the operator's choice of the number of copies.

    Args:
        deps: What all components of the node share.
        table: Has this node's replica of the system slot, if it is a voter.
        submit: Executes a request on the system slot (`Node.submit`).
        setting: This node's ``--copies``, which counts only if the node is a founder.
    """

    def __init__(
        self,
        deps: Dependencies,
        table: SlotTable,
        submit: Callable[[Request], Awaitable[Response]],
        roster: Roster,
        setting: int,
    ) -> None:
        self._deps = deps
        self._table = table
        self._submit = submit
        self._roster = roster
        self._setting = setting

    def known(self) -> int:
        """Return the choice according to this node's own disk; the default if it has none."""
        found = self._table.read_replica(self._roster.topology.system_slot, Get(COPIES_KEY))
        return _copies_in(found) if isinstance(found, Found) else self._founders_choice()

    async def read(self, timeout_ms: int) -> int | None:
        """Return the recorded choice, or None if there is none.

        Raises:
            Unavailable: the primary of the system slot cannot be reached.
        """
        result = await self._slot().call(Get(COPIES_KEY), b"", timeout_ms)
        if isinstance(result, Failed):
            raise Unavailable(f"the chosen number of copies cannot be read: {result.detail}")
        return _copies_in(result) if isinstance(result, Found) else None

    async def write(self, copies: int, timeout_ms: int) -> None:
        """Record a choice that the topology already has.

        Raises:
            OutcomeUnknown: it may not be recorded.
        """
        if failed := await self._put(copies, timeout_ms, replace=True):
            raise OutcomeUnknown(
                f"the number of copies is set, but may not be recorded as your choice: "
                f"{failed.detail}. Repeat the command",
                "",
            )

    async def record_founders_choice(self) -> None:
        """Record a choice that only the founders know, so that it outlasts them."""
        while self._roster.topology.replicas < REPLICAS_DEFAULT:
            copies = self._founders_choice()
            if copies == REPLICAS_DEFAULT or not await self._put(copies, TIMEOUT_MS, replace=False):
                return
            await asyncio.sleep(RETRY_S)

    @cached_property
    def _founding(self) -> Topology | None:
        return stored_founding(self._deps.engine)

    def _founders_choice(self) -> int:
        if self._founding is None:
            return REPLICAS_DEFAULT
        return founders_choice(self._founding, self._roster.topology, self._setting)

    async def _put(self, copies: int, timeout_ms: int, *, replace: bool) -> Failed | None:
        slot = self._slot()
        value = msgspec.Raw(msgspec.msgpack.encode(copies))
        while True:
            found = await slot.call(Get(COPIES_KEY), b"", timeout_ms)
            if isinstance(found, Failed):
                return found
            version = record_version(found.record) if isinstance(found, Found) else b""
            if version and not replace:
                return None
            put = Put(COPIES_KEY, value, expect=version)
            result = await slot.call(put, version or bytes(VERSION_BYTES), timeout_ms)
            if not isinstance(result, Conflict | Stale):
                return result if isinstance(result, Failed) else None

    def _slot(self) -> SystemSlot:
        return SystemSlot(self._submit, self._deps.clock.now_ms, self._deps.rng)


def _copies_in(found: Found) -> int:
    return msgspec.msgpack.decode(decode_record(found.record).value, type=int)
