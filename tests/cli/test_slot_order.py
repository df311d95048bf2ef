"""The order of the slots for the rows of a large file, through a temporary file."""

import os
import random
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import pytest

from kvstore.cli.files.rows import Row, Shape, make_row
from kvstore.cli.files.slot_order import RANGES, SlotOrder, open_slot_order
from kvstore.cluster.placement.slots import slot_of


def row(number: int, key: str, value: object, **fields: object) -> Row:
    made = make_row(number, {"key": key, "value": value, **fields}, Shape())
    assert isinstance(made, Row)
    return made


def opened(slot_count: int = RANGES) -> SlotOrder:
    order = open_slot_order(0, slot_count)
    assert order is not None
    return order


@pytest.mark.parametrize("count", [1, 64, 256, 4_096])
def test_rows_return_by_ranges_of_slots(count: int) -> None:
    rng = random.Random(1)
    rows = [row(n, f"k{rng.randrange(3_000)}", {"n": n}) for n in range(10_000)]
    found: list[Row] = []
    done = 0
    with opened(count) as order:
        for begin in range(0, len(rows), 1_500):
            order.add(rows[begin : begin + 1_500])
            order.write(least_bytes=50_000)
        for part in order.parts(1_000_000):
            slots = {slot_of(row.key, count) for row in part.rows}
            assert slots <= {*range(done, part.slots_done)}
            done = part.slots_done
            found += part.rows
            assert part.share == pytest.approx(len(found) / len(rows), abs=0.01)
    assert found == sorted(
        rows, key=lambda row: slot_of(row.key, count) * RANGES // count
    )  # and of the input


def test_any_row_comes_back_as_it_was() -> None:
    rows = [
        row(1, "a", {"": datetime.now(UTC)}),
        row(2, "b", b"x", expires_at=datetime.now(UTC), content_type="text/plain"),
    ]
    with opened() as order:
        order.add(rows)
        found = [row for part in order.parts(1) for row in part.rows]
        assert sorted(found, key=lambda row: row.number) == rows


def test_rows_of_one_slot_return_in_parts_that_fit_into_memory() -> None:
    with opened() as order:
        for number in range(20):
            order.add([row(number, "{tag}", bytes(1_000))])
            order.write()
        parts = [part for part in order.parts(5_000) if part.rows]
    assert [len(part.rows) for part in parts] == [4] * 5
    assert len({part.slots_done for part in parts[:-1]}) == 1
    assert parts[-1].slots_done == parts[0].slots_done + 1


def test_the_file_has_no_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with opened() as order:
        order.add([row(1, "k", 1)])
        order.write()
        assert list(tmp_path.iterdir()) == []


def test_rows_for_which_there_is_no_room_stay_in_memory() -> None:
    rows = [row(number, "k", number) for number in range(10)]
    with open("/dev/full", "r+b", buffering=0) as full, SlotOrder(full, RANGES) as order:
        order.add(rows)
        with pytest.raises(OSError, match="No space"):
            order.write()
        assert [row for part in order.parts(1_000) for row in part.rows] == rows


def test_there_must_be_room_for_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = os.statvfs(tmp_path)
    assert open_slot_order(disk.f_blocks * disk.f_frsize, RANGES) is None
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "absent"))
    assert open_slot_order(0, RANGES) is None
