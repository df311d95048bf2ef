"""The free space of the data directory's disk, and the reserve below which the disk counts as full.

A check costs a system call and reads several engine properties, so it is not made for each
operation: `status.health` decides when to check. Below the reserve the node accepts no writes that
need more space (`replication.space`). It accepts them again once the free space exceeds the reserve
by an eighth, so that it does not switch back and forth while the engine rewrites files.

The reserve keeps several things possible: deletes, promises and takeovers, catching up with a new
primary, and the engine's compactions, which write new files before they delete the old ones. New
content may use half of the reserve; the other half is for deletes and the engine. Under a heavy
load the engine falls behind, and its next compaction needs more: then that space does not count as
free. Otherwise RocksDB would fill the disk and compact nothing more, so deletes would free nothing.

RocksDB frees the space of deleted records when it compacts, not when they are deleted. On a nearly
full disk, `status.health` makes it compact sooner (`Engine.limit_waste`).
"""

import os
from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

from kvstore.common.setting_values import DISK_RESERVE_BYTES_MAX
from kvstore.system.resources import disk_usage

MIB: Final = 1_048_576

_HYSTERESIS_DIVISOR: Final = 8
"""Free space that has fallen below a threshold must exceed it by an eighth to count as above."""
_RESERVE_DIVISOR: Final = 10
"""The default reserve is a tenth of the disk."""


class DiskSpace:
    """Tracks the free space of a disk, and whether the disk counted as full at the last check.

    Args:
        path: The data directory.
        reserve_bytes: The disk counts as full when less than this is free; with 0 it never does.
            None means a tenth of the disk, at most `DISK_RESERVE_BYTES_MAX`.
        free_bytes: For tests: a function whose result replaces the free space that the file system
            reports.
        setting: The name of the setting for ``reserve_bytes``, to show in messages.
        merge_bytes: Returns the temporary space that the storage engine's next compaction needs;
            see `Engine.merge_bytes`.
    """

    def __init__(
        self,
        path: Path,
        reserve_bytes: int | None,
        free_bytes: Callable[[], int] | None = None,
        setting: str = "--disk-reserve-bytes",
        merge_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        self.path = path
        if reserve_bytes is None:
            disk_bytes, _ = disk_usage(path)
            reserve_bytes = min(disk_bytes // _RESERVE_DIVISOR, DISK_RESERVE_BYTES_MAX)
        self.reserve_bytes = reserve_bytes
        self._setting = setting
        self._merge_bytes = merge_bytes
        self._compaction_bytes = 0
        """Bytes that compactions need beyond half of the reserve; they do not count as free."""
        self.full = False
        self.spent = False
        """Whether the free space has fallen below half of the reserve."""
        self.disk = 0 if free_bytes else _disk_id(path)
        """Id of the file system, equal for all nodes that share this disk; 0 if unknown."""
        self._free_bytes = free_bytes or self._from_file_system
        self.free_bytes = self._free_bytes()

    def measure(self) -> bool:
        """Check the free space; returns whether the disk is full now."""
        with suppress(OSError):  # the engine reports a failed disk or a missing directory
            self._compaction_bytes = max(0, self._merge_bytes() - self.reserve_bytes // 2)
            self.free_bytes = max(0, self._free_bytes() - self._compaction_bytes)
        self.full = self._is_below(self.reserve_bytes, was_below=self.full)
        self.spent = self._is_below(self.reserve_bytes // 2, was_below=self.spent)
        return self.full

    @property
    def spare_bytes(self) -> int:
        """Bytes that can be written before the free space falls to half of `reserve_bytes`.

        The node refuses ordinary writes once less than `reserve_bytes` is free. Some writes must
        continue even then, such as those that update a replica which a quorum needs. They can use
        half of the reserve. The other half is kept for deletes and compactions.
        """
        return 0 if self.spent else self.free_bytes - self.reserve_bytes // 2

    @property
    def room_bytes(self) -> int:
        """Bytes that can be written before the disk counts as full.

        The disk counts as full when less than `reserve_bytes` is free.
        """
        return max(0, self.free_bytes - self.reserve_bytes)

    @property
    def is_short(self) -> bool:
        """Whether the disk is full or nearly full: less than twice the reserve is free."""
        return self.free_bytes < 2 * self.reserve_bytes

    @property
    def waste_bytes_max(self) -> int | None:
        """How much space deleted records may keep; None while there is enough room."""
        if self.full:
            return 0
        return self.reserve_bytes // _HYSTERESIS_DIVISOR if self.is_short else None

    def describe(self) -> str:
        """Return a suffix for messages, in parentheses: how much space is free and reserved."""
        merges = ""
        if self._compaction_bytes:
            merges = f" besides {self._compaction_bytes // MIB:,} MiB for compactions"
        return (
            f" ({self.free_bytes // MIB:,} MiB free{merges}, {self.reserve_bytes // MIB:,} MiB are"
            f" kept in reserve; {self._setting} changes that)"
        )

    def _is_below(self, threshold_bytes: int, *, was_below: bool) -> bool:
        if was_below:
            threshold_bytes += threshold_bytes // _HYSTERESIS_DIVISOR
        return self.free_bytes < threshold_bytes

    def _from_file_system(self) -> int:
        _, free_bytes = disk_usage(self.path)
        return free_bytes


def _disk_id(path: Path) -> int:
    """Return an id of a directory's file system, unique across machines; 0 if unknown."""
    with suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
        name = b"%b%d" % (boot, os.stat(path).st_dev)
        return int.from_bytes(blake2b(name, digest_size=7).digest(), "big")
    return 0
