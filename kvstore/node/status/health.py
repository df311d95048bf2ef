"""Watches the disk, and reports its problems and damaged copies.

The core finds damaged copies (`scheduling.scrub`), and refuses writes for which a full disk has no
room (`replication.space`). This module tells the core how full the disk is, and reports what the
core finds: in the log at once, and in `status` while it lasts. A replaced copy is healthy again,
but its cause may still be there, so `status` mentions the repair for another day.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf
from shutil import disk_usage
from typing import Final

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.outputs import Finding
from kvstore.cluster.replication.space import Disks
from kvstore.cluster.scheduling.scrub import NOBODY
from kvstore.cluster.slot_table import SlotTable
from kvstore.common.log import get_logger
from kvstore.common.setting_values import DISK_RESERVE_BYTES_MAX
from kvstore.common.units import counted, human_bytes
from kvstore.node.clock import Clock
from kvstore.node.status.status_records import FULL, SPENT, NodeStatus
from kvstore.storage.disk_space import DiskSpace
from kvstore.storage.engine import Engine, NoSpace, TableDamage

log = get_logger(__name__)

CHECK_INTERVAL_MS: Final = 1_000
"""How often the node's timer measures the free disk space.

Other programs may fill the disk, so the node measures even while it writes nothing. If the disk is
full, or the reserve is below `DISK_RESERVE_BYTES_MAX`, it measures each time the timer fires.
"""

CHECKS_PER_RESERVE: Final = 32
"""The node also measures the free space each time it has written 1/32 of the reserve's size.

The timer alone is not enough: it may not fire for a second, in which clients can write more than
the reserve. Each written byte may take three bytes of disk space: in the write-ahead log, in a
table file, and in the output of a compaction.
"""

CHECK_BYTES_MIN: Final = 65_536
"""Minimum number of bytes written between two such measurements, however small the reserve."""

FLUSH_MS: Final = 15 * 60 * 1_000
FLUSH_FULL_MS: Final = 10_000
"""How often the engine flushes its buffers, normally and when the disk is nearly full. Deleted
data takes space until a flush, and a few large values or slots that moved away never fill a
buffer."""

FLUSH_BYTES_MIN: Final = 1_048_576
"""While the disk has room, smaller changes wait for a later flush. Each flush makes a file, and
eight files may start a compaction, however small they are."""

REPAIR_REPORT_MS: Final = 24 * 3_600 * 1_000
"""How long `status` mentions damage that was repaired."""

FINDINGS_LISTED_MAX: Final = 8
"""Number of damaged copies that `status` lists. Further ones are only counted."""


class Health:
    """Monitors and reports the health of a node's disk, and of the node's copies of slots.

    Args:
        table: The replication core: the state machine of this node's slots.
        space: Measures the data directory's free space; None if the node has no data directory.
        engine: The node's storage engine.
        name_of: Returns a node's name, given its id.
        clock: The node's clocks.
    """

    def __init__(
        self,
        table: SlotTable,
        space: DiskSpace | None,
        engine: Engine,
        name_of: Callable[[NodeId], str],
        clock: Clock,
    ) -> None:
        self._table = table
        self._space = space
        self._engine = engine
        self._name_of = name_of
        self._clock = clock
        self._checked_ms = -CHECK_INTERVAL_MS
        self._postponed = ""
        """Describes a failure of the store for which this node does not stop."""
        self.check_at_bytes = inf
        """The value of `Engine.written_bytes` at which `check_space` is due; each check sets it."""
        self._flushed_ms = clock.now_ms()
        self._emptied: set[int] = set()
        """The slots that were emptied for a copy (R11), as of the last `_note_emptied`."""
        self._repaired = 0
        self._repaired_ms = 0

    def with_disk(self, figures: NodeStatus) -> NodeStatus:
        """Return the status with the disk's space and state added, if there is a data directory."""
        space = self._space
        if space is None:
            return figures
        total_bytes = 0
        with suppress(OSError):
            total_bytes = disk_usage(space.path).total
        state = ""
        if space.spent:
            state = SPENT
        elif space.full:
            state = FULL
        return msgspec.structs.replace(
            figures,
            disk_free_bytes=space.free_bytes,
            disk_total_bytes=total_bytes,
            disk_path=str(space.path),
            disk_state=state,
        )

    def tick(self, offered_bytes: int = 0) -> None:
        """Run the periodic health checks; called by the node's timer.

        Logs any new repairs of damaged slot copies. Also measures the free disk space and flushes
        the storage engine, each when it is due.

        Args:
            offered_bytes: The disk space taken by large values that this node has received, but not
                yet added to its store. It is passed on to `check_space`.

        Raises:
            EngineError: the store takes no more writes, or must be rebuilt (`TableDamage`).
        """
        self._check_repairs()
        space = self._space
        if space is None:
            return
        is_small = space.reserve_bytes < DISK_RESERVE_BYTES_MAX
        now_ms = self._clock.now_ms()
        is_due = now_ms - self._checked_ms >= CHECK_INTERVAL_MS
        if is_due or space.full or is_small:
            self._engine.check_writable()  # so that a store that is only read stops too
            self.check_space(offered_bytes)
        if is_due:
            self._note_emptied()
            self._check_store()
        # The space of an emptied slot is freed only after a flush. Other waiting copies cause none:
        # they may replace a bad block, which the compaction would meet (R21).
        needs_room = space.is_short or bool(self._emptied)
        flush_interval_ms = FLUSH_FULL_MS if needs_room else FLUSH_MS
        if now_ms - self._flushed_ms >= flush_interval_ms:
            self._flushed_ms = now_ms
            self._engine.flush(0 if needs_room else FLUSH_BYTES_MIN)

    def _check_store(self) -> None:
        """Stop the node if its store has failed, unless it serves reads better by waiting."""
        bad_block = self._table.reads.ctx.store.bad_block
        failure = self._engine.background_failure() or (
            TableDamage(bad_block) if bad_block else None
        )
        self._postponed = ""
        if isinstance(failure, NoSpace):
            self._postponed = (
                "the store cannot write its files, because the disk is full: make room"
            )
        elif isinstance(failure, TableDamage) and (obstacle := self._rebuild_obstacle()):
            self._postponed = (
                "a bad block prevents a compaction or the repair of damaged copies. This node "
                f"does not rebuild its store, because {obstacle}"
            )
        elif failure is not None:
            raise failure  # R21

    def _rebuild_obstacle(self) -> str:
        """Return why a rebuild might be refused, which would stop the node; or ""."""
        alone = (self._table.reads.ctx.me,)
        if any(s and s.holds_state and s.config.members == alone for s in self._table.slots):
            return "it has the only copy of some slots: take a backup, and replace the disk"
        stats = self._engine.stats()
        needed_bytes = stats.disk_bytes - stats.content_bytes
        if self._space is not None and self._space.room_bytes <= needed_bytes:
            return (
                f"that needs {human_bytes(needed_bytes)} of free space besides the reserve: make "
                "room, or replace the node (`kvstore replace`)"
            )
        return ""

    def _note_emptied(self) -> None:
        emptied = {slot.number for slot in self._table.slots if slot and slot.is_emptied}
        for number in emptied - self._emptied:
            log.warning(
                "deleted an outdated copy, because the new one needs its space", slot=number
            )
        self._emptied = emptied

    def check_space(self, offered_bytes: int) -> None:
        """Measure the free disk space, and tell the replication core how much is left.

        Args:
            offered_bytes: The disk space taken by large values that this node has received, but not
                yet added to its store. It is reported as free, because the core subtracts each
                value's size when it stores the value.
        """
        space = self._space
        assert space is not None, "without a data directory no check is due"
        self._checked_ms = self._clock.now_ms()
        if space.reserve_bytes:  # without a reserve, no write is ever refused for lack of space
            step_bytes = max(space.reserve_bytes // CHECKS_PER_RESERVE, CHECK_BYTES_MIN)
            self.check_at_bytes = self._engine.written_bytes + step_bytes
        before = (space.full, space.spent)
        space.measure()
        self._engine.limit_waste(space.waste_bytes_max)
        self._table.set_full(
            full=space.full,
            # The replication code accounts for the offered files itself, so add them back.
            spare_bytes=0 if space.spent else space.spare_bytes + offered_bytes,
            detail=space.describe() if space.full else "",
        )
        if (space.full, space.spent) != before:
            say = log.error if space.full else log.info
            what = "there is room on the disk again"
            if space.full:
                what = f"the disk is full: {_restriction(space)} until there is room"
            say(what, free_bytes=space.free_bytes, reserve_bytes=space.reserve_bytes)

    def _check_repairs(self) -> None:
        repaired = self._table.scrub.repaired_total
        if repaired != self._repaired:
            self._repaired = repaired
            self._repaired_ms = self._clock.now_ms()
            log.info("damaged copies replaced", total=self._repaired)

    def on_alarms(self, alarms: Iterable[Finding]) -> None:
        """Log an error for each damaged copy of a slot that the replication core has found."""
        for finding in alarms:
            log.error("damaged copy", slot=finding.slot, found=self._describe(finding))

    def problems(self) -> list[str]:
        """Return one line of text for each problem of this node's disk or its copies of slots."""
        self._check_repairs()
        scrub = self._table.scrub
        found = [self._describe(finding) for finding in scrub.findings.values()]
        if len(found) > FINDINGS_LISTED_MAX:
            more = len(found) - FINDINGS_LISTED_MAX
            copies = counted(more, "more damaged copy", "more damaged copies", commas=False)
            found[FINDINGS_LISTED_MAX:] = [f"... and {copies}"]
        if scrub.damaged:
            copies = counted(scrub.damaged, "copy", "copies", commas=False)
            verb = "is" if scrub.damaged == 1 else "are"
            found.append(f"{copies} on this node {verb} damaged and {verb} waiting for repair")
        if self._repaired and self._clock.now_ms() - self._repaired_ms < REPAIR_REPORT_MS:
            copies = counted(self._repaired, "damaged copy", "damaged copies", commas=False)
            verb = "was" if self._repaired == 1 else "were"
            found.append(f"{copies} on this node {verb} replaced: check its disk and memory")
        if self._postponed:
            found.append(self._postponed)
        if self._table.reads.ctx.store.is_expiry_index_damaged:
            found.append(
                "the expiry index has a bad block, so expired keys may keep their space and "
                "watches may miss their expiry: check the disk "
                "(docs/operate/storage.md#a-bad-block)"
            )
        self._note_emptied()
        found += [
            f"slot {number} is being copied again: its outdated copy was deleted to make room"
            for number in sorted(self._emptied)
        ]
        disks = self._table.disks
        if waiting := [number for number in disks.waiting if number not in self._emptied]:
            found.append(_lacks_room(waiting, disks))
        return found

    def _describe(self, finding: Finding) -> str:
        where = f"slot {finding.slot}, at {finding.begin[:64]!r}"
        if finding.node == NOBODY:
            return f"{where}: {finding.detail}. Write the key again"
        name = self._name_of(finding.node)
        return f"{where}: the copy on {name} is damaged ({finding.detail})"


def _lacks_room(waiting: list[int], disks: Disks) -> str:
    """Return a status message about slots that cannot be copied to this node's full disk.

    The message names only the slot that needs the most space, and counts the others.
    """
    # Space for the largest copy is enough for all of them, because each finished copy frees the
    # space of the outdated copy that it replaces.
    number = max(waiting, key=lambda slot: disks.waiting[slot].needs_bytes)
    others = len(waiting) - 1
    more_wait = counted(others, "more slot waits", "more slots wait", commas=False)
    return (
        f"slot {number} is not up to date on this node: its copy needs about "
        f"{human_bytes(disks.waiting[number].needs_bytes)} of disk space, and "
        f"{human_bytes(max(disks.spare_bytes, 0))} can be used"
        + (f"; {more_wait} too" if others else "")
        + ". Make room, or replace the node (`kvstore replace`): an empty disk needs no room for"
        " the old copy"
    )


def _restriction(space: DiskSpace) -> str:
    """Return the part of a "disk full" message that says how the node is restricted."""
    if space.spent:
        return (
            "half of the reserve is used too, so this node does not catch up on missed writes, and"
            " slots that need it wait"
        )
    return "apart from draining job queues, only reads and deletes are possible"
