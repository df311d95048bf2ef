"""A few inputs of the fuzzer for each target, and a test for each crash that it found."""

import gzip
import json
import time
import zlib
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from types import SimpleNamespace

import msgspec
import pytest

from kvstore.backup.folders.local import LocalFolder
from kvstore.backup.formats.whole_slots import read_spans
from kvstore.cli.files.bulk import SavedPosition
from kvstore.client.outcomes import datetime_of, datetime_text, entry_of
from kvstore.client.routing import RoutingTable
from kvstore.cluster.operations import Get
from kvstore.cluster.records import RecordError, decode_record, encode_record
from kvstore.errors import BadRequest, CorruptValue
from kvstore.http.problems import ProblemError
from kvstore.http.targets import Query
from kvstore.node.routing.disk_room import DiskRoom
from kvstore.serving import calls
from kvstore.serving.problems import Problem
from kvstore.storage.datadir import DataDirError, _parsed
from kvstore.values.json import load_json
from kvstore.wire.frames import FrameError, encode_frame
from kvstore.wire.node_protocol import node_decoder
from kvstore.wire.protocol import EndSnapshot, Request, SnapshotQuery
from tests.fuzz import backup_targets, entry_points, serving_targets
from tests.fuzz.examples import RECORDS, ROUTE_CHANGES, ROUTES, VERSION
from tests.fuzz.fuzz import Found, run_block
from tests.fuzz.mutation import Mutator
from tests.fuzz.targets import TARGETS

INPUTS = 250


@pytest.fixture(autouse=True)
def entry_points_closed() -> Iterator[None]:
    """Stop the nodes that the port targets started."""
    yield
    entry_points.close()


@pytest.mark.parametrize(
    "target",
    [pytest.param(name, marks=[pytest.mark.long] * (name == "backup_folders")) for name in TARGETS],
)
def test_no_input_is_a_crash(target: str) -> None:
    found = Found(target)
    run_block(found, target, INPUTS, seed=0, block=0)
    assert found.faults == []


def hang(*_):
    while True:
        pass


@pytest.mark.parametrize(
    ("target", "name", "planted", "fault"),
    [
        ("peer_port", "entry_points.MAGIC", b"none", "only 0 of 250 inputs were accepted"),
        ("peer_port", "mutation.Mutator.packed", lambda *_: b"\xc1", "only 0 of"),
        ("client_port", "mutation.Mutator.packed", lambda *_: b"\xc1", "only 0 of"),
        ("redis_requests", "redis_targets.RequestReader.next", lambda _: None, "only 0 of"),
        ("redis_patterns", "redis_targets.literal_prefix", lambda text: text, "AssertionError"),
        ("backup_folders", "backup_targets.find_damage", lambda *_: [], "the check passes"),
        ("model_requests", "serving_targets.calls._decode", calls.decode_fields, "msgspec"),
        ("model_answers", "serving_targets.Transcript.read", hang, "s of CPU time"),
    ],
)
def test_a_planted_fault_is_noticed(target, name, planted, fault, monkeypatch) -> None:
    monkeypatch.setattr(f"tests.fuzz.{name}", planted)
    if planted is hang:
        monkeypatch.setattr("tests.fuzz.fuzz.HANG_S", 0.02)
    found = Found(target)
    run_block(found, target, INPUTS, seed=0, block=0)
    assert fault in "".join(found.faults)


def test_a_seed_repeats_its_inputs() -> None:
    def inputs() -> list[bytes]:
        mutator = Mutator(Random(5))
        return [mutator.packed([1, {"a": b"b"}, "text"]) for _ in range(200)]

    assert inputs() == inputs()
    assert len(set(inputs())) > 100


def with_checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(4, "big") + body


@pytest.mark.parametrize(
    "size", range(26, len(RECORDS[1]) - 5), ids=lambda size: f"{size} bytes are left"
)
def test_a_truncated_record_with_a_valid_checksum(size: int) -> None:
    with pytest.raises(RecordError, match="cut off"):
        decode_record(with_checksum(RECORDS[1][4:size]))


def test_a_content_type_that_is_not_utf_8() -> None:
    body = bytearray(RECORDS[1][4:])
    body[22 + 8 + 1] = 0xFF
    with pytest.raises(RecordError, match="content type"):
        decode_record(with_checksum(bytes(body)))


def test_half_a_slot_in_a_routing_table() -> None:
    table = RoutingTable(["n1:7401"])
    table.load(ROUTES, 1.0)
    before = list(table.primaries)
    odd = msgspec.structs.replace(ROUTE_CHANGES[1], slots=b"\0\2\0", primaries=b"\0\0\0")
    table.load(odd, 2.0)
    assert table.primaries == before


def test_an_expiry_beyond_the_calendar() -> None:
    """A primary with a wrong clock can store one."""
    entry = entry_of(encode_record(VERSION, b"\xc0", "", 2**63), "k")
    assert entry.expires_at == datetime.max.replace(tzinfo=UTC)
    assert datetime_text(datetime_of(2**63)).startswith("9999-12-31T")


def test_a_number_beside_a_control_character_that_str_strips() -> None:
    assert Query("by=%1C5", ["by"]).integer("by", 1, least=0, most=9) == 5
    with pytest.raises(ProblemError, match="whole number"):
        Query("by=5%1C5", ["by"]).integer("by", 1, least=0, most=9)


@pytest.mark.parametrize("text", ['{"job": {"size": 1}}', "[]", '{"job": {"size": 1}, "place": 5}'])
def test_a_progress_file_without_a_place(tmp_path: Path, text: str) -> None:
    file = tmp_path / "x.progress"
    file.write_text(text)
    assert SavedPosition(file, {"size": 1}).recall() is None


def test_files_with_deeply_nested_json(tmp_path: Path) -> None:
    file = tmp_path / "IDENTITY"
    file.write_text("[" * 100_000)
    assert SavedPosition(file, {}).recall() is None
    with pytest.raises(DataDirError, match="cannot be parsed"):
        _parsed(file)


def test_a_duplicate_name_among_many_is_found_quickly() -> None:
    """A quadratic search would block the event loop for minutes."""
    names = ",".join(f'"{n}":1' for n in range(50_000))
    begin = time.process_time()
    with pytest.raises(BadRequest, match="'z' occurs twice"):
        load_json(f'{{{names},"z":1,"z":2}}'.encode())
    assert time.process_time() - begin < 5


@pytest.mark.parametrize(
    "frame",
    [
        Request(-1, 5, 1, False, 1_000, 0, [Get(b"a", eventual=True)], []),
        SnapshotQuery(1, EndSnapshot(1, taken_ms=-1)),
    ],
)
def test_a_negative_id_or_time_is_refused(frame: Request | SnapshotQuery) -> None:
    with pytest.raises(FrameError, match=">= 0"):
        node_decoder().feed(encode_frame(frame))


@pytest.mark.parametrize("room_bytes", [-(2**63), 2**63])
def test_any_room_on_a_disk_fits_into_the_routes(room_bytes: int) -> None:
    disks = DiskRoom(1, SimpleNamespace(room_bytes=room_bytes, disk=0))
    room = disks.for_value([(1,), (2,), (3,)])
    assert 0 <= msgspec.msgpack.decode(msgspec.msgpack.encode(room)) <= 2**63


DEEP_JSON = b'{"a":' + b"[" * 1_000_000


@pytest.mark.parametrize(
    ("archive", "field", "change"),
    [
        ("format-1", "slot_count", lambda count: count + 1),
        ("format-1", "slots", lambda slots: slots[::-1]),
        ("format-1", "checksums", lambda _: {}),
        ("format-3", "slots", lambda slots: slots[:1]),
    ],
)
def test_metadata_of_a_backup_that_contradicts_itself(archive, field, change) -> None:
    path, (name, *_), _ = backup_targets.unpacked(archive)
    metadata = json.loads((path / name).read_bytes())
    metadata[field] = change(metadata[field])
    with backup_targets.replaced(path / name, json.dumps(metadata).encode()):
        assert backup_targets.is_damaged(LocalFolder(path))
        with pytest.raises(CorruptValue, match=f"{name} of the backup is damaged"):
            backup_targets.content_of(path)


def test_deeply_nested_metadata_of_a_backup() -> None:
    path, (base, marker, *_), _ = backup_targets.unpacked("format-3")
    for name in (base, marker):
        with backup_targets.replaced(path / name, DEEP_JSON):
            assert backup_targets.is_damaged(LocalFolder(path))


def test_a_marker_by_which_all_points_have_expired() -> None:
    path, (_, marker, *_), _ = backup_targets.unpacked("format-3")
    with backup_targets.replaced(path / marker, b'{"first_point": 9}'):
        assert backup_targets.is_damaged(LocalFolder(path))


def test_a_timestamp_in_place_of_a_row_of_a_backup(tmp_path: Path) -> None:
    (tmp_path / "slot").write_bytes(gzip.compress(msgspec.msgpack.encode([datetime.now(UTC)])))
    with pytest.raises(CorruptValue, match="cannot be read"):
        read_spans(LocalFolder(tmp_path), "slot")


def test_a_deeply_nested_event_of_a_continued_answer() -> None:
    call = calls.check(calls.CHAT, json.dumps(serving_targets.request_to(calls.CHAT)).encode())
    assert serving_targets.interrupted(call).edit(DEEP_JSON) == DEEP_JSON


@pytest.mark.parametrize(
    "answer",
    [rb'{"a": "\ud800"}', rb'{"\ud800": 1}', b'{"a": %d}' % 10**400, DEEP_JSON],
    ids=["surrogate", "surrogate in a name", "huge", "deep"],
)
def test_an_answer_that_protobuf_cannot_hold(answer: bytes) -> None:
    from kvstore.serving.gateway.grpc_api import _message

    with pytest.raises(Problem, match="cannot be sent over gRPC"):
        _message(answer)


def test_the_check_of_a_continuous_backup_notices_a_base_that_claims_to_lack_slots() -> None:
    path, names, _ = backup_targets.unpacked("format-3")
    base = path / min(name for name in names if name.endswith(backup_targets.ENDING))
    damaged = json.dumps(json.loads(base.read_bytes()) | {"missing": [1]}).encode()
    with backup_targets.replaced(base, damaged):
        assert backup_targets.is_damaged(backup_targets.LocalFolder(path))
