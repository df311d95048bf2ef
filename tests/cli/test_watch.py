"""`kvstore watch --resume` continues after the last printed change, whenever it was interrupted."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from types import NoneType

import pytest
from click.testing import CliRunner

import kvstore
from kvstore.cli import watch as command
from kvstore.cli.text import write_line
from kvstore.client import Client, Watch, WatchEvent
from kvstore.errors import CorruptValue, SetupError
from tests.support.waiting import WAIT_S

type Run = Callable[..., list[str]]


@pytest.fixture
def db(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    with kvstore.open(tmp_path / "store", durability="os") as client:
        monkeypatch.setattr(command, "connect", lambda *_: nullcontext(client))
        yield client


@pytest.fixture
def run(db: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Write these keys and run the command until no more events come, or one of them ends it."""
    poll = Watch.poll
    expected: set[str] = set()  # keys whose event must come, in this run or a later one

    def run(*writes: str, interrupt_at: str = "", corrupt: str = "") -> list[str]:
        left = list(writes)
        expected.update(writes)

        def poll_or_end(watch: Watch, _: float) -> WatchEvent | None:
            while left:
                db.put(left.pop(0), 1)
            event = poll(watch, WAIT_S if expected else 0.1)
            if event is None:
                raise KeyboardInterrupt
            if event.key == corrupt:
                expected.discard(corrupt)
                raise CorruptValue(corrupt)
            return event

        def write_or_end(line: bytes) -> None:
            if line == interrupt_at.encode():
                raise KeyboardInterrupt
            write_line(line)
            expected.discard(line.decode())

        monkeypatch.setattr(Watch, "poll", poll_or_end)
        monkeypatch.setattr(command, "write_line", write_or_end)
        arguments = ["{a}", "-o", "name", "--resume", str(tmp_path / "place")]
        result = CliRunner().invoke(command.watch, arguments, standalone_mode=False)
        assert isinstance(result.exception, CorruptValue if corrupt else NoneType)
        return result.stdout.splitlines()

    return run


def test_an_interrupt_while_idle_repeats_no_event(run: Run) -> None:
    assert run("{a}1", "{a}2") == ["{a}1", "{a}2"]
    assert run("{a}3") == ["{a}3"]
    assert run() == []


@pytest.mark.parametrize("printed", [0, 1], ids=["the first", "a later one"])
def test_an_event_that_was_not_printed_comes_again(run: Run, printed: int) -> None:
    keys = ["{a}1", "{a}2", "{a}3"]
    assert run(*keys, interrupt_at=keys[printed]) == keys[:printed]
    assert run()[printed - len(keys) :] == keys[printed:]  # older ones may be repeated


def test_a_position_file_that_cannot_be_written_is_named(db: Client, tmp_path: Path) -> None:
    arguments = ["{a}", "--resume", str(tmp_path / "none" / "place")]
    result = CliRunner().invoke(command.watch, arguments, standalone_mode=False)
    assert isinstance(result.exception, SetupError)
    assert "place.new: No such file" in str(result.exception)


def test_an_unreadable_value_ends_only_one_run(run: Run) -> None:
    assert run("{a}1", "{a}2", "{a}3", corrupt="{a}2") == ["{a}1"]
    assert run() == ["{a}3"]
