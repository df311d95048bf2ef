"""The parsers of data from a socket or a file: how to make an input, and which errors are right.

A target makes an input from valid examples and gives it to the production code. It catches the
documented errors; every other exception is a crash. Accepted input is checked as well: it must
survive encoding unchanged, or be stored completely. A target returns True if its input was
accepted.
"""

import base64
import csv
import io
import json
import math
import socket
import zlib
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from typing import Any, Final

import msgpack
import msgspec
from multidict import CIMultiDict

from kvstore.cli.files.bulk import SavedPosition
from kvstore.cli.files.reading import FORMATS, Options, read_rows
from kvstore.cli.files.rows import BadRow, Piece, Row, Shape
from kvstore.cli.files.source import Source
from kvstore.cli.main import read_config
from kvstore.cli.watch import _saved_token
from kvstore.client.address import parse_url
from kvstore.client.operation_id import operation_id_from_text
from kvstore.client.outcomes import entry_of
from kvstore.client.routing import RoutingTable
from kvstore.client.scanning.cursors import ScanPlace, decode_cursor, encode_cursor
from kvstore.client.transport.greeting import Greeting
from kvstore.client.watch.tokens import WatchPlace, decode_token, encode_token
from kvstore.cluster.limits import FRAME_BYTES_MAX, KEY_BYTES_MAX
from kvstore.cluster.records import VERSION_BYTES, RecordError, decode_record, encode_record
from kvstore.cluster.replication.key_log import decode_entry
from kvstore.cluster.replication.slot import decode_row, encode_row
from kvstore.cluster.topology.changes import TopologyChange, apply_change
from kvstore.cluster.topology.codec import decode_topology, encode_topology
from kvstore.cluster.topology.document import TopologyError
from kvstore.common.setting_values import split_address
from kvstore.errors import BadRequest, CorruptValue, KVError, SetupError
from kvstore.http.batch import _parse
from kvstore.http.conditions import parse_range, parse_tags
from kvstore.http.forms import JSON, MSGPACK, negotiate, stored_value, structured_type
from kvstore.http.idempotency import operation_id_of
from kvstore.http.problems import ProblemError
from kvstore.http.targets import Query, decode_percent, split_target
from kvstore.node.ports.load_shedding import head_of
from kvstore.node.status.placement_records import OperatorChange
from kvstore.server.settings import load_settings
from kvstore.storage.datadir import FORMAT_VERSION, DataDirError, _parsed
from kvstore.storage.synced_mark import MARK_NAME, synced_sizes
from kvstore.values.codec import pack_value, unpack_value, version_from_text, version_to_text
from kvstore.values.json import dump_json, load_json
from kvstore.wire.frames import FrameError, encode_frame
from kvstore.wire.node_protocol import Packed, node_decoder
from kvstore.wire.packing import unpack
from kvstore.wire.protocol import MAGIC, Request, Routes
from tests.fuzz import backup_targets, entry_points, examples, redis_targets, serving_targets
from tests.fuzz.mutation import Mutator
from tests.fuzz.scratch import SCRATCH

type Target = Callable[[Mutator], bool | None]

_JSON: Final = tuple(json.loads(text) for text in examples.JSON)
_changes: msgspec.json.Decoder[OperatorChange] = msgspec.json.Decoder(OperatorChange)
_routes: msgspec.msgpack.Decoder[Routes] = msgspec.msgpack.Decoder(Routes)
_file_changes: msgspec.msgpack.Decoder[TopologyChange] = msgspec.msgpack.Decoder(TopologyChange)


def frames(mutator: Mutator) -> bool:
    """Frames of peers and clients: in any pieces, with or without the magic."""
    rng = mutator.rng
    bodies = [
        mutator.packed(mutator.pick(examples.TREES)) for _ in range(rng.choice((1, 1, 1, 2, 3)))
    ]
    stream = b"".join(len(body).to_bytes(4, "big") + body for body in bodies)
    magic = rng.random() < 0.3
    stream = MAGIC * magic + (mutator.raw(stream) if rng.random() < 0.2 else stream)
    decoder = node_decoder(expect_magic=magic)
    cut = rng.randrange(len(stream) + 1)
    is_accepted = False
    with suppress(FrameError):
        for piece in (stream[:cut], stream[cut:]):
            for frame in decoder.feed(piece):
                assert encode_frame(frame), "a decoded frame can be encoded"
                if isinstance(frame, Packed):
                    unpack(frame)
                is_accepted = True
    assert decoder.buffered_bytes <= FRAME_BYTES_MAX + len(stream)
    return is_accepted


def packed_frames(mutator: Mutator) -> bool | None:
    """Compressed frames between nodes, some of which would expand enormously."""
    data = mutator.raw(_COMPRESSED if mutator.rng.random() < 0.999 else _BOMB)
    with suppress(FrameError):
        unpack(Packed(data))
        return True


def greetings(mutator: Mutator) -> bool:
    """The first bytes that a client receives, from a node or any other server."""
    body = mutator.packed(mutator.pick(examples.TREES[2:4]))
    greeting = Greeting("")
    stream = len(body).to_bytes(4, "big") + body
    greeting.feed(mutator.raw(stream) if mutator.rng.random() < 0.3 else stream)
    return greeting.welcomed


def request_heads(mutator: Mutator) -> bool:
    """The part of a request that a full node reads to refuse it."""
    trees = mutator.pick((examples.TREES, _REQUEST_TREES))
    return head_of(mutator.packed(mutator.pick(trees))) is not None


def routes(mutator: Mutator) -> bool:
    """Routing tables for clients: complete ones and differences."""
    table = RoutingTable(["n1:7401"])
    is_accepted = False
    for document in (examples.ROUTES, mutator.pick(examples.ROUTE_CHANGES)):
        with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            table.load(_routes.decode(mutator.packed(_tree(document))), 1.0, "n1:7401")
            is_accepted = True
        for slot in range(min(table.slot_count, 4)):
            assert isinstance(table.resolve(table.primaries[slot], 2.0), str)
            assert len(table.positions[slot]) == VERSION_BYTES
    return is_accepted


def values(mutator: Mutator) -> bool | None:
    """Stored values, and MessagePack bodies."""
    data = mutator.packed(mutator.pick(examples.VALUES))
    with suppress(CorruptValue):
        value = unpack_value(data)
        with suppress(CorruptValue):  # JSON has its own limit
            dump_json(value)
        with suppress(BadRequest):
            assert same(unpack_value(pack_value(value)), value)
        return True


def json_bodies(mutator: Mutator) -> bool | None:
    """JSON bodies and lines, with the marks for what JSON lacks."""
    text = mutator.json(mutator.pick(_JSON))
    with suppress(BadRequest):
        value = load_json(text)
        pack_value(value)
        assert same(load_json(dump_json(value)), value), "a value survives JSON"
        return True


def tokens(mutator: Mutator) -> bool | None:
    """Versions, operation ids and `Idempotency-Key`: short texts from earlier answers."""
    text = mutator.text(mutator.pick(("1.a2c17ae620cb.5", "9f-1a-" + "00" * 20, "0.0.0", "ab-1-")))
    with suppress(BadRequest):
        assert operation_id_from_text(text).number >= 0
    with suppress(ProblemError):
        operation_id_of(text, b"PUT k")
    with suppress(BadRequest):
        assert version_to_text(version_from_text(text)) == text
        return True


def targets(mutator: Mutator) -> bool | None:
    """The target of an HTTP request: path, key, query."""
    text = on_the_wire(mutator.text(mutator.pick(examples.TARGETS)))
    known = ("ttl", "timeout", "consistency", "prefix", "limit", "values", "cursor", "by", "from")
    with suppress(ProblemError):
        path, query = split_target(text)
        key = decode_percent(path, "The key", "bad-key")
        assert len(key) <= 4 * len(path)
        asked = Query(query, known)
        for name in known:
            with suppress(ProblemError):
                assert 0 < asked.seconds(name, 1.0, most=1e9) <= 1e9
            with suppress(ProblemError):
                assert -(2**63) <= asked.integer(name, 0, least=-(2**63), most=2**63 - 1) < 2**63
            with suppress(ProblemError):
                asked.text(name)
        return True


def headers(mutator: Mutator) -> bool | None:
    """The HTTP headers that this project parses itself."""
    name, text = mutator.pick(examples.HEADERS)
    text = on_the_wire(mutator.text(text))
    size = mutator.rng.choice((0, 1, 100, 1 << 20))
    with suppress(ProblemError):
        tags = parse_tags(name, text)
        tags.versions()
        tags.matches('"1.a2.5"', weakly=True)
    with suppress(ProblemError):
        part = parse_range(text, size)
        assert part is None or 0 <= part.start < part.stop <= size
    with suppress(ProblemError):
        assert negotiate(CIMultiDict(Accept=text)) in (JSON, MSGPACK)
    with suppress(ProblemError):
        structured_type(text)
    with suppress(ProblemError):
        stored_value(structured_type(text), b'{"a": 1}')
        return True


def cursors(mutator: Mutator) -> bool | None:
    """Positions in a scan or a listing."""
    rng = mutator.rng
    after = rng.choice((b"", b"k", b"city:1", b"\xff" * 40))
    slot = rng.choice((0, 5, 16_383, 65_535))
    text = mutator.text(encode_cursor(ScanPlace(slot, after), b"pre"))
    with suppress(BadRequest):
        assert encode_cursor(decode_cursor(text, b"pre"), b"pre") == text
        return True


def watch_tokens(mutator: Mutator) -> bool | None:
    """Tokens that resume a watch; some have a valid checksum, so that the later checks are
    reached."""
    rng = mutator.rng
    count = rng.choice((1, 3, 64))
    sequences = [rng.choice((0, 1, 5, 2**40)) for _ in range(count)]
    text = encode_token(WatchPlace("c1", 64, 0, sequences, {0: 2}), b"p")
    text = resealed(text, mutator) if rng.random() < 0.5 else mutator.text(text)
    with suppress(BadRequest):
        place = decode_token(text, b"p", "c1", 64)
        assert 0 < len(place.sequences) <= 64 - place.first
        assert all(0 <= sequence < 2**63 for sequence in place.sequences)
        return True


def resealed(text: str, mutator: Mutator) -> str:
    """Return a token with a changed body and a matching checksum."""
    body = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))[:-4]
    body = mutator.raw(body)
    whole = body + zlib.crc32(body).to_bytes(4, "big")
    return base64.urlsafe_b64encode(whole).decode().rstrip("=")


def batches(mutator: Mutator) -> bool | None:
    """`POST /v1/batch`: the whole batch is understood, or nothing of it."""
    document = mutator.pick(examples.BATCHES)
    if mutator.rng.random() < 0.5:
        form, body = JSON, mutator.json(document)
    else:
        form, body = MSGPACK, mutator.packed(document)
    with suppress(BadRequest, ProblemError):
        batch = _parse(form, body)
        ops = batch if isinstance(batch, list) else batch[0]  # a snapshot's gets, a commit's parts
        assert all(0 < len(op.key) <= KEY_BYTES_MAX for op in ops)  # type: ignore[union-attr]
        return True


def changes(mutator: Mutator) -> bool | None:
    """Changes of the topology, from an operator's JSON or from a node; valid ones are applied."""
    rng = mutator.rng
    change: Any
    try:
        if rng.random() < 0.5:
            change = _changes.decode(mutator.json(mutator.pick(examples.CHANGES)))
        else:
            change = _file_changes.decode(mutator.packed(mutator.pick(_CHANGE_TREES)))
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return False
    with suppress(TopologyError):
        changed = apply_change(examples.TOPOLOGY, change)
        assert decode_topology(encode_topology(changed)) == changed
        return True


def topologies(mutator: Mutator) -> bool | None:
    """The topology document."""
    with suppress(TopologyError):
        topology = decode_topology(mutator.packed(_TOPOLOGY_TREE))
        assert decode_topology(encode_topology(topology)) == topology
        return True


def records(mutator: Mutator) -> bool | None:
    """Stored records, some with a matching checksum."""
    data = mutator.raw(mutator.pick(examples.RECORDS))
    if mutator.rng.random() < 0.5:
        data = zlib.crc32(data[4:]).to_bytes(4, "big") + data[4:]
    with suppress(RecordError):
        with suppress(CorruptValue):
            entry_of(data, "k")
        record = decode_record(data)
        encode_record(record.version, record.value, record.content_type, record.expires_at_ms)
        return True


def rows(mutator: Mutator) -> bool | None:
    """A slot's row and key-log entries."""
    with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        encode_row(decode_row(mutator.packed(_ROW_TREE)))
    with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        decode_entry(mutator.packed(_ENTRY_TREE))
        return True


def load_files(mutator: Mutator) -> bool:
    """Files to load: each row is returned completely, or reported with its line number."""
    rng = mutator.rng
    form = rng.choice(FORMATS)
    match form:
        case "jsonl" | "json":
            lines = [mutator.json(row) for row in examples.ROWS]
            data = b"\n".join(lines)
        case "csv":
            data = mutator.raw(mutator.pick(examples.CSV))
        case _:
            data = b"".join(mutator.packed(row) for row in examples.ROWS)
    shape = rng.choice((Shape(), Shape("id", "p:"), Shape("key")))
    last = 0
    is_accepted = False
    try:
        source = Source(io.BytesIO(data), "examples")
        rows = read_rows(source, shape, Options(form), lambda _: None)
        for row in chain.from_iterable(rows):
            assert isinstance(row, Row | Piece | BadRow)
            assert row.number >= last or form == "csv"
            last = row.number
            if isinstance(row, Row):
                assert 0 < len(row.key) <= KEY_BYTES_MAX
                is_accepted = True
    except BadRequest:  # the whole file is refused
        pass
    csv.field_size_limit(131_072)
    return is_accepted


def settings_files(mutator: Mutator) -> bool | None:
    """TOML files of settings."""
    file = SCRATCH / "settings.toml"
    file.write_bytes(mutator.text(mutator.pick(examples.SETTINGS)).encode(errors="surrogatepass"))
    with suppress(SetupError):
        load_settings({}, {}, file)
        return True


def config_files(mutator: Mutator) -> bool | None:
    """The configuration files of the command line and of `kvstore watch`."""
    file = SCRATCH / "config.toml"
    file.write_bytes(mutator.text(examples.CONFIG_FILE).encode(errors="surrogatepass"))
    with suppress(BadRequest):
        _saved_token(file)
    with suppress(SetupError):
        assert all(isinstance(options, dict) for options in read_config(file).values())
        return True


def urls(mutator: Mutator) -> bool | None:
    """Addresses from the environment or a configuration file."""
    with suppress(BadRequest):
        target = parse_url(mutator.text(mutator.pick(examples.URLS)))
        assert target.seeds
        assert math.isfinite(target.timeout)
        for seed in target.seeds:
            host, port = split_address(seed)
            with suppress(socket.gaierror):  # the resolver may fail
                socket.getaddrinfo(host, port, flags=socket.AI_NUMERICHOST)
        return True


def node_files(mutator: Mutator) -> bool | None:
    """The small files of a data directory, and the progress file of a load."""
    file = SCRATCH / "file"
    file.write_bytes(mutator.json(_IDENTITY))
    mark = SCRATCH / MARK_NAME
    mark.write_bytes(mutator.raw(b"5d3c1c1e 000004.log:100 000009.log:20\n"))
    synced_sizes(SCRATCH)
    progress = SCRATCH / "x.progress"
    progress.write_bytes(mutator.json({"job": {"size": 1}, "place": {"rows": 5}}))
    SavedPosition(progress, {"size": 1}).recall()
    with suppress(DataDirError):
        _parsed(file)
        return True


TARGETS: Final[dict[str, Target]] = {
    target.__name__: target
    for target in (
        *(frames, packed_frames, greetings, values, json_bodies, tokens, targets, headers),
        *(cursors, watch_tokens, batches, changes, topologies, records, rows, load_files),
        *(request_heads, routes, config_files),
        *(redis_targets.redis_requests, redis_targets.redis_patterns),
        *(backup_targets.backup_folders, backup_targets.backup_files),
        *(serving_targets.model_requests, serving_targets.model_answers),
        serving_targets.grpc_answers,
        *(
            settings_files,
            urls,
            node_files,
            entry_points.client_port,
            entry_points.peer_port,
            entry_points.http_port,
        ),
    )
}


def same(one: Any, other: Any) -> bool:
    """Whether two values are equal, including types and NaN."""
    if type(one) is not type(other):
        return False
    if isinstance(one, list):
        return len(one) == len(other) and all(map(same, one, other))
    if isinstance(one, dict):
        keys = list(map(same, one, other))
        return len(one) == len(other) and all(keys) and all(map(same, one.values(), other.values()))
    return bool(one == other) or (one != one and other != other)


def on_the_wire(text: str) -> str:
    """Escape each byte that is not UTF-8, as the HTTP server does."""
    return text.encode("utf-8", "surrogatepass").decode("utf-8", "surrogateescape")


def _tree(struct: Any) -> Any:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(struct))


_COMPRESSED: Final = msgspec.msgpack.decode(examples.PACKED[4:])[1]
_BOMB: Final = zlib.compress(bytes(64 << 20))
_TOPOLOGY_TREE: Final = _tree(examples.TOPOLOGY)
_REQUEST_TREES: Final = [_tree(frame) for frame in examples.FRAMES if isinstance(frame, Request)]
_ROW_TREE: Final = _tree(examples.ROW)
_ENTRY_TREE: Final = _tree(examples.ENTRY)
_CHANGE_TREES: Final = tuple(
    msgpack.unpackb(msgspec.msgpack.encode(frame.change))
    for frame in examples.FRAMES
    if hasattr(frame, "change")
)
_IDENTITY: Final = {
    "format": FORMAT_VERSION,
    "member": 77,
    "created": "2026-01-02",
    "formatted": True,
}
assert issubclass(BadRequest, KVError)
