"""The commands of consumer groups."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from kvstore.redis.commands.streams import read_arguments
from kvstore.redis.commands.strings import kind_of
from kvstore.redis.commands.table import Options, command, integer
from kvstore.redis.errors import RedisError, syntax_error
from kvstore.redis.execution.units import Wait
from kvstore.redis.protocol.replies import NULL_ARRAY, OK, Keyed
from kvstore.redis.storage.consumer_groups import Delivery, Group, Progress, groups_of
from kvstore.redis.storage.missing import each
from kvstore.redis.storage.streams import (
    FIRST_ID,
    LAST_ID,
    Stream,
    moved,
    read_id,
    read_interval,
    shown_entry,
    shown_id,
)
from kvstore.redis.storage.transaction import Transaction

_EXAMINED_PER_CLAIM: Final = 10
"""Number of pending entries that XAUTOCLAIM examines for each entry that it may return."""

_EXAMINED_MAX: Final = 10_000
"""Limit on the pending entries that one XAUTOCLAIM examines. The client continues by cursor."""


def _group_at(tx: Transaction, key: bytes, name: bytes, where: str = "") -> Group:
    """Return the consumer group `name` of the stream at `key`.

    Raises:
        RedisError: the stream or the group does not exist. `where` is appended to the message.
    """
    group = Group(Stream(tx, key), name)
    if group.progress is None:
        raise RedisError(
            f"NOGROUP No such key '{_text(key)}' or consumer group '{_text(name)}'{where}"
        )
    return group


def _text(name: bytes) -> str:
    return name.decode(errors="replace")


_Subcommands = dict[str, tuple["Callable[..., Any]", int, float]]
"""Maps a subcommand's name to its function and its minimum and maximum number of arguments."""


def _subcommand(
    command: str, known: _Subcommands, what: bytes, arguments: Sequence[bytes]
) -> Callable[..., Any]:
    """Return the function that implements the subcommand `what`.

    Raises:
        RedisError: the subcommand is unknown, or the number of arguments is wrong.
    """
    name = what.upper().decode("latin-1")
    if name not in known:
        raise RedisError(
            f"ERR unknown subcommand '{_text(what[:128])}'. {command} has {', '.join(known)}."
        )
    run, least, most = known[name]
    if not least <= len(arguments) <= most:
        both = f"{command}|{name}".lower()
        raise RedisError(f"ERR wrong number of arguments for '{both}' command")
    return run


# -- groups and consumers --------------------------------------------------------------------


@command("xgroup", -2, keys=(2, 2, 1))
def xgroup(tx: Transaction, what: bytes, *arguments: bytes) -> Any:
    """XGROUP CREATE | SETID | DESTROY | CREATECONSUMER | DELCONSUMER key group ...."""
    return _subcommand("XGROUP", _XGROUP, what, arguments)(tx, *arguments)


def _existing_stream(tx: Transaction, key: bytes) -> Stream:
    stream = Stream(tx, key)
    if not stream.exists:
        raise RedisError(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may "
            "want to use the MKSTREAM option to create an empty stream automatically."
        )
    return stream


def _existing_group(tx: Transaction, key: bytes, name: bytes) -> Group:
    return _group_of(_existing_stream(tx, key), name)


def _group_of(stream: Stream, name: bytes) -> Group:
    group = Group(stream, name)
    if group.progress is None:
        raise RedisError(
            f"NOGROUP No such consumer group '{_text(name)}' for key name '{_text(stream.name)}'"
        )
    return group


def _entries_read(options: Options) -> int:
    count = integer(options.value_or("ENTRIESREAD", b"-1"))
    if count < -1:
        raise RedisError("ERR value for ENTRIESREAD must be positive or -1")
    return count


def _create(tx: Transaction, key: bytes, name: bytes, id_: bytes, *rest: bytes) -> Any:
    options = Options(rest)
    makes_stream = options.flag("MKSTREAM")
    read = _entries_read(options)
    options.end()
    stream = Stream(tx, key) if makes_stream else _existing_stream(tx, key)
    group = Group(stream, name)
    progress = Progress(stream.state.last if id_ == b"$" else read_id(id_), read)
    if group.progress is not None:
        raise RedisError("BUSYGROUP Consumer Group name already exists")
    group.advance(progress)
    return OK


def _set_id(tx: Transaction, key: bytes, name: bytes, id_: bytes, *rest: bytes) -> Any:
    options = Options(rest)
    read = _entries_read(options)
    options.end()
    group = _existing_group(tx, key, name)
    last = group.stream.state.last if id_ == b"$" else read_interval(id_, id_)[0]
    group.advance(Progress(last, read))
    return OK


def _destroy(tx: Transaction, key: bytes, name: bytes) -> bool:
    group = Group(_existing_stream(tx, key), name)
    if group.progress is None:
        return False
    group.destroy()
    tx.filled[key] = None  # wake blocked consumers, so that they see that the group is gone
    return True


def _create_consumer(tx: Transaction, key: bytes, name: bytes, consumer: bytes) -> bool:
    group = _existing_group(tx, key, name)
    if consumer in group.consumers():
        return False
    group.touch_consumer(consumer)
    return True


def _delete_consumer(tx: Transaction, key: bytes, name: bytes, consumer: bytes) -> int:
    return _existing_group(tx, key, name).forget(consumer)


_XGROUP: Final[_Subcommands] = {
    "CREATE": (_create, 3, float("inf")),
    "SETID": (_set_id, 3, float("inf")),
    "DESTROY": (_destroy, 2, 2),
    "CREATECONSUMER": (_create_consumer, 3, 3),
    "DELCONSUMER": (_delete_consumer, 3, 3),
}


# -- delivery --------------------------------------------------------------------------------


@command(
    "xreadgroup",
    -7,
    finds=lambda arguments: read_arguments("XREADGROUP", arguments).names,
    waits=lambda arguments: read_arguments("XREADGROUP", arguments).seconds,
)
def xreadgroup(tx: Transaction, *arguments: bytes) -> Any:
    """XREADGROUP GROUP group consumer [COUNT n] [BLOCK ms] [NOACK] STREAMS key [key ...] id ...."""
    reading = read_arguments("XREADGROUP", arguments)
    assert reading.group is not None
    name, consumer = reading.group
    tx.find_all(reading.names)
    after = []
    for key, text in zip(reading.names, reading.ids, strict=True):
        _group_at(tx, key, name, " in XREADGROUP with GROUP option")
        if text == b"$":
            raise RedisError(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the "
                "history of this consumer by specifying a proper ID, or use the > ID to get new "
                "messages. The $ ID would just return an empty result set."
            )
        after.append(None if text == b">" else read_id(text))
    answer = Keyed()

    def read(stream: tuple[bytes, bytes | None]) -> None:
        key, id_ = stream
        group = Group(Stream(tx, key), name)
        if id_ is not None:
            group.touch_consumer(consumer)
            answer[key] = _history(group, consumer, id_, reading.most)
        elif entries := group.deliver(reading.most):
            group.touch_consumer(consumer)
            if not reading.acknowledges:
                group.change({one: Delivery(consumer, tx.now_ms, count=1) for one, _ in entries})
            answer[key] = [shown_entry(*entry) for entry in entries]

    each(read, zip(reading.names, after, strict=True))
    if answer:
        return answer
    if reading.seconds is None:
        return NULL_ARRAY
    retry = partial(_read_again, reading.names, arguments)
    return Wait(reading.names, then=retry, notices_deletion=True)


def _read_again(names: Sequence[bytes], arguments: Sequence[bytes], tx: Transaction) -> Any:
    """Retry a blocked XREADGROUP with its original `arguments`, and return the result.

    Raises:
        RedisError: one of the streams in `names` no longer exists.
    """
    if any(kind_of(tx.find(name)) != Stream.kind for name in names):
        raise RedisError("UNBLOCKED the stream key no longer exists")
    return xreadgroup(tx, *arguments)


def _history(group: Group, consumer: bytes, after: bytes, count: int) -> list[Any]:
    """Redeliver a consumer's unacknowledged entries with ids greater than `after`."""
    first = moved(after, 1)
    own = ((id_, one) for id_, one in group.pending(first or LAST_ID) if one.consumer == consumer)
    pending = dict(islice(own, count or None)) if first else {}
    entries = group.stream.values_of(pending)
    group.change(
        {id_: Delivery(consumer, group.stream.tx.now_ms, pending[id_].count + 1) for id_ in entries}
    )
    return [
        shown_entry(id_, entries[id_]) if id_ in entries else [shown_id(id_), NULL_ARRAY]
        for id_ in pending
    ]


@command("xack", -4)
def xack(tx: Transaction, key: bytes, name: bytes, *ids: bytes) -> int:
    """XACK key group id [id ...]."""
    group = Group(Stream(tx, key), name)
    if group.progress is None:
        return 0
    done = group.deliveries({read_id(one) for one in ids})
    if done:
        group.change(dict.fromkeys(done))
    return len(done)


@command("xpending", -3, reads=True)
def xpending(tx: Transaction, key: bytes, name: bytes, *rest: bytes) -> Any:
    """XPENDING key group [[IDLE min-idle-time] start end count [consumer]]."""
    if not rest:
        return _pending_summary(_group_at(tx, key, name))
    idle_ms = 0
    arguments = list(rest)
    if arguments[0].upper() == b"IDLE" and len(arguments) > 1:
        idle_ms = integer(arguments[1])
        del arguments[:2]
    if len(arguments) not in (3, 4):
        raise syntax_error()
    count = max(0, integer(arguments[2]))
    bounds = read_interval(*arguments[:2])
    only_consumer = arguments[3] if len(arguments) == 4 else None
    group = _group_at(tx, key, name)
    found = (
        [shown_id(id_), one.consumer, max(0, tx.now_ms - one.at_ms), one.count]
        for id_, one in group.pending(*bounds)
        if tx.now_ms - one.at_ms >= idle_ms and only_consumer in (None, one.consumer)
    )
    return list(islice(found, count))


def _pending_summary(group: Group) -> list[Any]:
    counts: dict[bytes, int] = {}
    ids = []
    for id_, one in group.pending():
        counts[one.consumer] = counts.get(one.consumer, 0) + 1
        ids.append(id_)
    if not ids:
        return [0, None, None, NULL_ARRAY]
    consumers = [[consumer, b"%d" % count] for consumer, count in sorted(counts.items())]
    return [len(ids), shown_id(ids[0]), shown_id(ids[-1]), consumers]


# -- claims ----------------------------------------------------------------------------------


@command("xclaim", -6)
def xclaim(tx: Transaction, key: bytes, name: bytes, consumer: bytes, *rest: bytes) -> Any:
    """XCLAIM key group consumer min-idle-time id [id ...] [IDLE ms] [RETRYCOUNT n] ...."""
    group = _group_at(tx, key, name)
    idle_ms = _number(rest[0], "min-idle-time argument for XCLAIM")
    ids, after_ids = _leading_ids(rest[1:])
    options = Options(after_ids)
    is_forced = options.flag("FORCE")
    only_ids = options.flag("JUSTID")
    since = options.value("IDLE")
    at = options.value("TIME")
    retries = options.value("RETRYCOUNT")
    last = options.value("LASTID")
    if options.rest:
        raise RedisError(f"ERR Unrecognized XCLAIM option '{_text(options.rest[0])}'")
    at_ms = tx.now_ms
    if since is not None:
        at_ms -= _number(since, "IDLE option argument for XCLAIM")
    elif at is not None:
        at_ms = _number(at, "TIME option argument for XCLAIM")
    at_ms = at_ms if 0 <= at_ms <= tx.now_ms else tx.now_ms
    count = None if retries is None else _number(retries, "RETRYCOUNT option argument for XCLAIM")
    assert group.progress is not None
    if last is not None and read_id(last) > group.progress.last:
        group.advance(Progress(read_id(last), group.progress.entries))
    entries = group.stream.values_of(ids)
    pending = group.deliveries(ids)
    changes: dict[bytes, Delivery | None] = {}
    for id_ in ids:
        old = pending.get(id_)
        if id_ not in entries:
            if old is not None:
                changes[id_] = None
        elif (old is None and is_forced) or (old and tx.now_ms - old.at_ms >= idle_ms):
            if count is not None:
                deliveries = count
            else:
                before = 1 if old is None else old.count
                deliveries = before if only_ids else before + 1
            changes[id_] = Delivery(consumer, at_ms, deliveries)
    return _claimed(group, consumer, changes, entries, only_ids=only_ids)


def _number(text: bytes, what: str) -> int:
    try:
        return integer(text)
    except RedisError:
        raise RedisError(f"ERR Invalid {what}") from None


def _leading_ids(arguments: Sequence[bytes]) -> tuple[list[bytes], Sequence[bytes]]:
    """Split the arguments into the leading stream ids and the options that follow them."""
    ids: list[bytes] = []
    for at, text in enumerate(arguments):
        try:
            ids.append(read_id(text))
        except RedisError:
            return ids, arguments[at:]
    return ids, ()


def _claimed(
    group: Group,
    consumer: bytes,
    changes: dict[bytes, Delivery | None],
    entries: dict[bytes, bytes],
    *,
    only_ids: bool,
) -> list[Any]:
    """Store the changes of an XCLAIM or XAUTOCLAIM, and return the claimed entries for the reply.

    Args:
        group: The consumer group.
        consumer: The consumer that claims the entries.
        changes: The new delivery record of each claimed entry, by id. None removes the id from the
            group's pending entries.
        entries: The stored fields and values of the stream entries, by id.
        only_ids: Whether to return only the ids (JUSTID).
    """
    claimed = [id_ for id_, one in changes.items() if one is not None]
    if changes:
        group.change(changes)
    if claimed:
        group.touch_consumer(consumer)
    return [shown_id(id_) if only_ids else shown_entry(id_, entries[id_]) for id_ in claimed]


@command("xautoclaim", -6)
def xautoclaim(
    tx: Transaction,
    key: bytes,
    name: bytes,
    consumer: bytes,
    idle: bytes,
    start: bytes,
    *rest: bytes,
) -> Any:
    """XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]."""
    idle_ms = _number(idle, "min-idle-time argument for XAUTOCLAIM")
    first, _ = read_interval(start, b"+")
    options = Options(rest)
    most = integer(options.value_or("COUNT", b"100"))
    only_ids = options.flag("JUSTID")
    options.end()
    if not 0 < most <= 2**59:
        raise RedisError("ERR COUNT must be > 0")
    group = _group_at(tx, key, name)
    pending = group.pending(first)
    examined = dict(islice(pending, min(most * _EXAMINED_PER_CLAIM, _EXAMINED_MAX)))
    entries = group.stream.values_of(examined)
    changes: dict[bytes, Delivery | None] = {}
    following = next(pending, (FIRST_ID,))[0]
    for id_, old in examined.items():
        if len(changes) == most:
            following = id_
            break
        if id_ not in entries:
            changes[id_] = None
        elif tx.now_ms - old.at_ms >= idle_ms:
            deliveries = old.count if only_ids else old.count + 1
            changes[id_] = Delivery(consumer, tx.now_ms, deliveries)
    gone = [shown_id(id_) for id_, one in changes.items() if one is None]
    claimed = _claimed(group, consumer, changes, entries, only_ids=only_ids)
    return [shown_id(following), claimed, gone]


# -- introspection ---------------------------------------------------------------------------


@command("xinfo", -2, keys=(2, 2, 1), reads=True)
def xinfo(tx: Transaction, what: bytes, *arguments: bytes) -> Any:
    """XINFO STREAM key [FULL [COUNT count]] | GROUPS key | CONSUMERS key group."""
    run = _subcommand("XINFO", _XINFO, what, arguments)
    stream = Stream(tx, arguments[0])
    if not stream.exists:
        raise RedisError("ERR no such key")
    return run(stream, *arguments[1:])


def _about_consumers(stream: Stream, name: bytes) -> Any:
    group = _group_of(stream, name)
    owners = [one.consumer for _, one in group.pending()]
    return [
        {
            b"name": consumer,
            b"pending": owners.count(consumer),
            b"idle": max(0, stream.tx.now_ms - seen_ms),
        }
        for consumer, seen_ms in group.consumers().items()
    ]


def _about_groups(stream: Stream) -> Any:
    return [
        {
            b"name": group.name,
            b"consumers": len(group.consumers()),
            b"pending": group.pending_count(),
            **_progress_of(group),
        }
        for group in groups_of(stream)
    ]


def _progress_of(group: Group) -> dict[bytes, Any]:
    assert group.progress is not None
    read = group.progress.entries
    return {
        b"last-delivered-id": shown_id(group.progress.last),
        b"entries-read": None if read < 0 else read,
        b"lag": group.lag(),
    }


def _about_stream(stream: Stream, *rest: bytes) -> Any:
    options = Options(rest)
    is_full = options.flag("FULL")
    count = integer(options.value_or("COUNT", b"10")) if is_full else 0
    options.end()
    state = stream.state
    first = stream.entries(0, 1)
    pages = len(stream.roots[0].values) if stream.roots[0].level else 1
    about = {
        b"length": len(stream),
        b"radix-tree-keys": pages,
        b"radix-tree-nodes": pages + 1,
        b"last-generated-id": shown_id(state.last),
        b"max-deleted-entry-id": shown_id(state.deleted),
        b"entries-added": state.added,
        b"recorded-first-entry-id": shown_id(first[0][0] if first else FIRST_ID),
    }
    groups = groups_of(stream)
    if not is_full:
        ends = [*stream.shown_entries(0, 1), *stream.shown_entries(len(stream) - 1, len(stream))]
        return {
            **about,
            b"groups": len(groups),
            b"first-entry": ends[0] if ends else None,
            b"last-entry": ends[-1] if ends else None,
        }
    if count < 0:
        count = 10
    most = count or None
    return {
        **about,
        b"entries": stream.shown_entries(0, min(len(stream), most or len(stream))),
        b"groups": [_about_group_in_full(group, most) for group in groups],
    }


def _about_group_in_full(group: Group, most: int | None) -> dict[bytes, Any]:
    pending = [(shown_id(id_), one) for id_, one in group.pending()]
    consumers = []
    for consumer, seen_ms in group.consumers().items():
        own = [[id_, one.at_ms, one.count] for id_, one in pending if one.consumer == consumer]
        consumers.append(
            {
                b"name": consumer,
                b"seen-time": seen_ms,
                b"pel-count": len(own),
                b"pending": own[:most],
            }
        )
    return {
        b"name": group.name,
        **_progress_of(group),
        b"pel-count": len(pending),
        b"pending": [[id_, one.consumer, one.at_ms, one.count] for id_, one in pending[:most]],
        b"consumers": consumers,
    }


_XINFO: Final[_Subcommands] = {
    "STREAM": (_about_stream, 1, float("inf")),
    "GROUPS": (_about_groups, 1, 1),
    "CONSUMERS": (_about_consumers, 2, 2),
}
