"""Decides when a node has an ordered index, and builds it in the background.

The index makes writes more expensive, so a node starts it only once it has served `PAGES_TO_START`
pages that the index would have helped. It then keeps the index, and builds a discarded one again.
`kvstore.storage.ordered_index` has the index itself.

The build yields to everything else. It pauses while the disk is nearly full, while compactions are
behind, and after it has waited for the disk.
"""

from math import inf
from typing import Final, Literal, NamedTuple

from kvstore.common.log import get_logger
from kvstore.node.dependencies import Dependencies
from kvstore.storage.disk_backlog import THROTTLE_ABOVE_PERCENT
from kvstore.storage.disk_space import MIB, DiskSpace
from kvstore.storage.engine import EngineError
from kvstore.storage.ordered_index import IndexState

log = get_logger(__name__)

PAGES_TO_START = 1_000
"""An export in pages of the usual size does not start the index. Nor does a look at the dashboard,
unless its levels read hundreds of megabytes (`replication.merge.SHORT_PAGE_BYTES`)."""

ROWS_PER_MS = 60
BYTES_PER_MS: Final = 65_536
"""Limits on the records that a step reads for each millisecond that it covers."""

PAUSE_FACTOR: Final = 10
"""After waiting for the disk, the work pauses for this multiple of the wait."""

BACKLOG_MAX: Final = THROTTLE_ABOVE_PERCENT / 100
"""The value of `Engine.backlog` above which the work pauses. A lower one may never be reached,
because only further writes make the engine flush its write buffers."""

ROOM_BYTES_MIN: Final = 16 * MIB
"""The free space that the build leaves above the reserve, however small the reserve is."""

RETRY_MS: Final = 10_000
"""The pause after a record could not be read. The scrub may replace its slot meanwhile."""

FAULT_REPORT_MS: Final = 24 * 3_600 * 1_000
"""How long `status` mentions that the index was damaged."""


class IndexStatus(NamedTuple):
    """The state of a node's ordered index, for operators."""

    state: Literal["disabled", "unused", "building", "waiting", "ready"]
    """A build is "waiting" for disk space, or for the repair of a record that it cannot read."""
    built_share: float = 0.0


class Indexer:
    """Starts, builds, sweeps and clears the ordered index; implements `SteppedWork`.

    Args:
        deps: What all components of the node share.
        space: Tracks the free disk space; None if the node has no data directory.
        slot_count: The number of slots for user keys.
    """

    def __init__(self, deps: Dependencies, space: DiskSpace | None, slot_count: int) -> None:
        self._engine = deps.engine
        self._index = deps.engine.index
        self._commit = deps.commit
        self._now_ms = deps.clock.now_ms
        self._space = space
        self._slot_count = slot_count
        self._pages_needed: float = PAGES_TO_START if self._index.state is IndexState.ABSENT else 0
        """The short pages that start the index: none if there was one, infinite if disabled."""
        self._paused_until_ms = 0
        self._error = ""
        """Why the last step has failed; empty if it has succeeded."""
        self._fault = ""
        self._fault_ms = 0
        """The last sign of damage in the index, and when it was found."""

    def disable(self) -> None:
        """Delete the index if there is one, and never start it."""
        self._pages_needed = inf
        self._index.discard()
        if self._index.state is IndexState.DISCARDED:
            self.step(0)

    @property
    def _has_room(self) -> bool:
        """Whether the disk is far enough from full, so that the index makes no write fail."""
        space = self._space
        return space is None or space.room_bytes >= max(space.reserve_bytes, ROOM_BYTES_MIN)

    @property
    def is_behind(self) -> bool:
        """Whether work is left that the disk has room for."""
        match self._index.state:
            case IndexState.DISCARDED:
                return True
            case IndexState.READY:
                return self._index.needs_sweep and self._has_room
            case _:
                return self._index.short_pages >= self._pages_needed and self._has_room

    @property
    def has_step(self) -> bool:
        """Whether work is left, and may be done now."""
        return (
            self.is_behind
            and self._now_ms() >= self._paused_until_ms
            and self._engine.backlog() <= BACKLOG_MAX
        )

    def step(self, interval_ms: int) -> None:
        """Do the next piece of work; see `SteppedWork`."""
        engine = self._engine
        written_bytes = engine.written_bytes
        before_us = engine.waited_us()
        try:
            self._advance(interval_ms)
        except EngineError as error:  # if a write has failed, the commit below stops the node
            if not self._error:
                log.warning("the ordered index has to wait", reason=str(error))
            self._error = str(error)
            pause_ms = RETRY_MS
        else:
            self._error = ""
            pause_ms = PAUSE_FACTOR * (engine.waited_us() - before_us) // 1_000
        self._paused_until_ms = self._now_ms() + pause_ms
        if self._error or engine.written_bytes != written_bytes:
            # Otherwise the fsync of a client's next write would have to wait for all steps so far.
            self._commit.write(engine.batch(), lambda: None)

    def _advance(self, interval_ms: int) -> None:
        index = self._index
        match index.state:
            case IndexState.DISCARDED:
                self._report_fault()
                index.clear()
            case IndexState.ABSENT:
                log.info("building the ordered index")
                index.start()
            case IndexState.BUILDING:
                index.build(ROWS_PER_MS * interval_ms, BYTES_PER_MS * interval_ms)
                if index.state is not IndexState.BUILDING:
                    log.info("the ordered index is ready")
            case IndexState.READY:
                index.sweep(2 * ROWS_PER_MS * interval_ms)

    def _report_fault(self) -> None:
        if fault := self._index.fault:
            log.error("discarding the ordered index", found=fault)
            self._fault = fault
            self._fault_ms = self._now_ms()
            self._index.fault = ""

    def status(self) -> IndexStatus:
        """Return the state of the index. The share that is built is counted in slots."""
        if self._pages_needed == inf:
            return IndexStatus("disabled")
        if self._index.state is IndexState.READY:
            return IndexStatus("ready", 1.0)
        if self._index.short_pages < self._pages_needed:
            return IndexStatus("unused")
        slots_done = int.from_bytes(self._index.built_up_to[:2])
        share = slots_done / self._slot_count if self._index.is_maintained else 0.0
        return IndexStatus("building" if self._has_room and not self._error else "waiting", share)

    def problems(self) -> list[str]:
        """Return one line of text for each problem that `status` should show."""
        if self._fault and self._now_ms() - self._fault_ms < FAULT_REPORT_MS:
            return [f"the ordered index was discarded, because it {self._fault}: check the disk"]
        return []
