"""Measure `kvstore history`, as a part of `tests.bench.speed.backup`.

The folder is written without a store. Its deltas repeat after a cycle in which each key changes
twice, so that few records are encoded. A day is a whole number of cycles, so all daily bases can
share their files.
"""

import random
from pathlib import Path
from typing import Final

import msgspec

from kvstore.backup.folders.local import LocalFolder
from kvstore.backup.formats.deltas import (
    NO_PARENT,
    Delta,
    Marker,
    Point,
    encode_delta,
    write_marker,
)
from kvstore.backup.formats.metadata import Backup, SlotFile, encode_backup, slot_file_name
from kvstore.backup.formats.pieces import PieceWriter
from kvstore.cluster.limits import FOUNDING_SLOT_COUNT_DEFAULT
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import VERSION_BYTES, encode_record
from tests.bench.speed.backup.points import CHAIN_CHANGES, EVERY_S, new_value

DAY_POINTS: Final = 86_400 // EVERY_S
KEYS: Final = DAY_POINTS // 8 * CHAIN_CHANGES
PREFIX: Final = "user:"
PREFIX_KEYS: Final = 10_000

_START_MS: Final = 1_700_000_000_000


def _random_rows(keys: list[bytes]) -> dict[int, dict[bytes, bytes]]:
    rows: dict[int, dict[bytes, bytes]] = {}
    for key in sorted(keys):
        record = encode_record(bytes(VERSION_BYTES), msgspec.msgpack.encode(new_value()))
        rows.setdefault(slot_of(key, FOUNDING_SLOT_COUNT_DEFAULT), {})[key] = record
    return rows


class GeneratedFolder:
    """A continuous backup of `KEYS` keys, of which `CHAIN_CHANGES` change at each point."""

    def __init__(self, path: Path) -> None:
        path.mkdir()
        self._path = path
        self._folder = LocalFolder(path)
        write_marker(self._folder, Marker(cluster_id="generated"))
        keys = [f"{PREFIX if n < PREFIX_KEYS else 'key:'}{n}".encode() for n in range(KEYS)]
        random.shuffle(keys)
        groups = [keys[at : at + CHAIN_CHANGES] for at in range(0, KEYS, CHAIN_CHANGES)]
        self._cycle = [Delta(rows=_random_rows(group)) for group in 2 * groups]
        self._slots = self._write_slots()
        self._last = Point(1, _START_MS, f"{1:016x}", NO_PARENT, awaits_base=True)
        self._folder.write(self._last.name, [encode_delta(self._last, Delta())])
        self._write_base()

    def add_days(self, days: int) -> None:
        """Add the points of some days. Each day but the last ends with a base."""
        for _ in range(days):
            if self._last.number > 1:
                self._write_base()
            for delta in self._cycle * (DAY_POINTS // len(self._cycle)):
                number = self._last.number + 1
                taken_ms = self._last.taken_ms + 1_000 * EVERY_S
                self._last = Point(number, taken_ms, f"{number:016x}", parent=self._last.id)
                (self._path / self._last.name).write_bytes(encode_delta(self._last, delta))

    def _write_slots(self) -> list[SlotFile | None]:
        """Write the state at the end of the cycle."""
        files: list[SlotFile | None] = []
        for slot in range(FOUNDING_SLOT_COUNT_DEFAULT):
            rows = {key: row for d in self._cycle for key, row in d.rows.get(slot, {}).items()}
            name = slot_file_name(slot, bytes(VERSION_BYTES), 1)
            writer = PieceWriter(self._folder, name, {})
            writer.add(sorted(rows.items()))
            writer.finish()
            size = sum(len(key) + len(record) for key, record in rows.items())
            files.append(SlotFile(name, keys=len(rows), bytes=size))
        return files

    def _write_base(self) -> None:
        backup = Backup(
            format=2,
            cluster="",
            cluster_id="generated",
            taken_at=self._last.taken_at,
            slot_count=FOUNDING_SLOT_COUNT_DEFAULT,
            keys=KEYS,
            bytes=sum(file.bytes for file in self._slots if file),
            slots=self._slots,
            checksums={},
            point=self._last.name,
        )
        self._folder.write(backup.name, [encode_backup(backup)])
