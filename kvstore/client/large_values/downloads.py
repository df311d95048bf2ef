"""Reading a large value, or a range of its bytes.

A `Content` is the value as it was when its manifest was read. Its parts never change. After the key
is overwritten, the nodes delete the parts when the upload record has not changed for half a minute
(`cluster.large_values`). So a reader that goes on reading writes that record again, and keeps its
version. One that pauses for too long, or may not write the key, gets an error, never a mix.
"""

from collections.abc import Sequence
from io import BytesIO
from itertools import chain, islice
from typing import Final, cast

import msgspec
from msgspec import DecodeError

from kvstore.client.core import ClientCore, Outcome
from kvstore.client.exchange import Flow
from kvstore.client.large_values.late_parts import read_parts
from kvstore.client.large_values.uploads import STEP_TIMEOUT_S_MIN
from kvstore.client.outcomes import Key, refuse, shown
from kvstore.cluster.large_values import manifest_of, upload_key
from kvstore.cluster.operations import Absent, Found, Get, Put
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import RecordError, decode_record, era_of, record_version
from kvstore.errors import CorruptValue, ValueReplaced
from kvstore.values.codec import check_key

WINDOW_PARTS: Final = 8
"""The most parts that are fetched at the same time."""

REPLACEMENT_CHECK_S: Final = 10.0
"""Interval at which a reader checks whether its value was replaced: several times per
`READERS_MS`."""

_decode: Final = msgspec.msgpack.Decoder(memoryview).decode


class Content:
    """Reads byte ranges of one version of a large value, which is stored in parts.

    Args:
        core: The client's sans-I/O core, which executes the reads.
        key: The key of the value.
        record: The record stored under ``key``. It holds the manifest that describes the parts.

    Raises:
        CorruptValue: the manifest cannot be decoded.
    """

    def __init__(self, core: ClientCore, key: Key, record: bytes) -> None:
        self._core = core
        self._key = key
        try:
            manifest = manifest_of(record)
        except RecordError as error:
            raise CorruptValue(f"key {shown(key)}: {error}; replace or delete it") from error
        assert manifest is not None, "the caller asks `is_manifest`"
        self._manifest = manifest
        self._era = _era_of(record)
        self.now = core.now
        self.size = manifest.size
        self.part_bytes = manifest.part_bytes
        self.sha256 = manifest.sha256
        self._checked_at = core.now()

    def read(self, begin: int, end: int, deadline: float) -> Flow[list[memoryview]]:
        """Return the value's bytes from offset ``begin`` to ``end``, as one buffer for each part.

        At most `WINDOW_PARTS` parts are fetched, so the result can stop before ``end``.

        Raises:
            ValueReplaced: the key was overwritten, and the parts of this value are gone.
            Unavailable: the nodes did not answer before the deadline.
        """
        size = self.part_bytes
        first = begin // size
        end = min(end, self.size)
        last = min((end + size - 1) // size, first + WINDOW_PARTS)
        if begin >= end:
            return []
        if self.now() - self._checked_at >= REPLACEMENT_CHECK_S:
            yield from self.keep_parts_alive(max(deadline, self.now() + STEP_TIMEOUT_S_MIN))
        found = yield from self._parts(range(first, last), deadline)
        if last * size > end:
            found[-1] = found[-1][: end - (last - 1) * size]
        if begin > first * size:
            found[0] = found[0][begin - first * size :]
        return found

    def _parts(self, numbers: range, deadline: float) -> Flow[list[memoryview]]:
        """Fetch the large value's parts with these numbers, and return their contents."""
        deadline = max(deadline, self.now() + STEP_TIMEOUT_S_MIN)
        # Parts never change, so any replica may answer. Appended bytes are the exception and are
        # read from primaries: under the same key, a replica may still have the bytes of another
        # append that never committed.
        appended = self._manifest.appended
        eventual = appended is None or numbers[-1] < appended.from_part
        found = yield from self._read_records(numbers, deadline, eventual=eventual)
        parts = dict(zip(numbers, map(self._content_of, found, numbers), strict=True))
        missing = [number for number, part in parts.items() if part is None]
        if missing:
            # Read missing or damaged parts again from the slot's primary, which gets them from
            # another replica or knows that they are lost.
            found = yield from self._read_records(missing, deadline, eventual=False)
            for number, outcomes in zip(missing, found, strict=True):
                parts[number] = self._content_of(outcomes, number)
                if parts[number] is None:
                    yield from self._raise_for_bad_part(outcomes, number, deadline)
        return [part for part in parts.values() if part is not None]

    def _read_records(
        self, numbers: Sequence[int], deadline: float, *, eventual: bool
    ) -> Flow[list[list[Outcome]]]:
        """Read the records of the given parts; return a list of `Found` or `Absent` for each part.

        A part has several records if it was built by appends.
        """
        manifest = self._manifest
        core = self._core
        yield from core.ready(deadline)  # the manifest may have come without a routing table
        of_parts = [manifest.keys_of(number) for number in numbers]
        keys = list(chain.from_iterable(of_parts))
        if eventual:
            outcomes = yield from read_parts(core, keys, deadline)
        else:
            slots = [slot_of(key, core.table.slot_count) for key in keys]
            size = len(numbers) * manifest.part_bytes
            outcomes = yield from core.execute([*map(Get, keys)], slots, deadline, size_bytes=size)
        for outcome in outcomes:
            if type(outcome) is not Found and type(outcome) is not Absent:
                refuse(outcome, f"get of {shown(self._key)}", reads=True)
        if manifest.appended and any(
            type(outcome) is Found and _era_of(outcome.record) > self._era for outcome in outcomes
        ):
            yield from self._check_era(deadline)
        rest = iter(outcomes)
        return [list(islice(rest, len(of_part))) for of_part in of_parts]

    def _check_era(self, deadline: float) -> Flow[None]:
        """Check that this reader does not mix bytes from before and after `kvstore accept-loss`.

        That command recovers a slot from a copy that may lack recent writes. So it can undo an
        append to the value that is being read. A later append then stores different bytes in the
        place of the lost ones.

        Each recovery increases the *era*, a number in the slot's versions (rule 19 of
        `protocol.md`). This method reads the value's key again, and takes the era of its current
        version. If the key is absent, it takes the current era of the key's slot.

        Raises:
            ValueReplaced: that era is higher than the era of the version that is being read.
        """
        core = self._core
        raw_key = check_key(self._key)
        now = yield from core.execute_one(Get(raw_key), raw_key, deadline)
        if type(now) is Found:
            era = _era_of(now.record)
        elif type(now) is Absent:
            yield from core.refresh(deadline)
            era = era_of(core.table.positions[slot_of(raw_key, core.table.slot_count)])
        else:
            refuse(now, f"get of {shown(self._key)}", reads=True)
        if era > self._era:
            raise self._replaced()

    def _content_of(self, outcomes: list[Outcome], number: int) -> memoryview | None:
        """Return the content of a part without copying it; None if it is absent or damaged."""
        records = [memoryview(each.record) for each in outcomes if type(each) is Found]
        try:
            pieces = [_decode(decode_record(cast("bytes", each)).value) for each in records]
        except RecordError, DecodeError:
            return None
        part = pieces[0] if len(pieces) == 1 else memoryview(b"".join(pieces))
        return part if len(part) == self._manifest.part_size(number) else None

    def keep_parts_alive(self, deadline: float) -> Flow[None]:
        """If the key was overwritten during this download, delay the deletion of the old value.

        Nodes delete the old value's parts once its upload record (the record that tracks these
        parts) has not changed for a while. So this writes that record again.
        """
        self._checked_at = self.now()
        if (yield from self._is_current(deadline)):
            return
        key = upload_key(self._manifest.upload)
        found = yield from self._core.execute_one(Get(key), check_key(self._key), deadline)
        if type(found) is Found:  # ignore failures: the next read detects missing parts
            record = msgspec.Raw(decode_record(found.record).value)
            renewal = Put(key, record, expect=record_version(found.record))
            yield from self._core.execute_one(renewal, check_key(self._key), deadline)

    def _is_current(self, deadline: float) -> Flow[bool]:
        """Return whether the key still holds the large value that is being read."""
        raw_key = check_key(self._key)
        now = yield from self._core.execute_one(Get(raw_key), raw_key, deadline)
        manifest = manifest_of(now.record) if type(now) is Found else None
        return manifest is not None and manifest.upload == self._manifest.upload

    def _raise_for_bad_part(
        self, outcomes: list[Outcome], number: int, deadline: float
    ) -> Flow[None]:
        """Raise the error for part `number` of a large value, which is missing or damaged.

        `outcomes` are the results of reading the part's records.

        Raises:
            ValueReplaced: the part is missing because the key was overwritten or deleted.
            CorruptValue: the part is damaged, or is missing although the key still has this value.
        """
        if all(type(outcome) is Found for outcome in outcomes):
            raise CorruptValue(
                f"key {shown(self._key)}: part {number} does not match what was stored"
            )
        if (yield from self._is_current(deadline)):
            raise CorruptValue(
                f"key {shown(self._key)}: a part of the value is missing; replace or delete it"
            )
        raise self._replaced()

    def _replaced(self) -> ValueReplaced:
        return ValueReplaced(
            f"key {shown(self._key)}: the value was replaced or removed while it was being read;"
            " read it again"
        )


def _era_of(record: bytes) -> int:
    return era_of(record_version(record))


class Reading:
    """Reads a large value from any position, with read-ahead and a cache of the last fetched parts.

    A large value is stored in parts (chunks). The read-ahead doubles with each sequential fetch. So
    reading a whole value is fast, and a small random read fetches only one part.

    Args:
        content: Fetches byte ranges of the value.
        timeout_s: Timeout for each fetch, in seconds. A fetch gets at least `STEP_TIMEOUT_S_MIN`.
    """

    def __init__(self, content: Content, timeout_s: float) -> None:
        self.content = content
        self._timeout_s = timeout_s
        self._first = 0
        self._parts: list[memoryview] = []
        self._read_ahead_parts = 1

    def at(self, position: int) -> Flow[memoryview]:
        """Return the value's bytes from `position` to the end of the part (chunk) that holds it.

        The result is empty at the end of the value.
        """
        size = self.content.part_bytes
        number, begin = divmod(position, size)
        if not 0 <= number - self._first < len(self._parts):
            is_sequential = number == self._first + len(self._parts)
            self._read_ahead_parts = (
                min(2 * self._read_ahead_parts, WINDOW_PARTS) if is_sequential else 1
            )
            self._parts = []  # first, so that an interrupt cannot leave parts under a wrong number
            self._first = number
            end = (number + self._read_ahead_parts) * size
            deadline = self.content.now() + self._timeout_s
            self._parts = yield from self.content.read(number * size, end, deadline)
        return self._parts[number - self._first][begin:] if self._parts else memoryview(b"")


def fetch(core: ClientCore, key: Key, record: bytes, timeout_s: float) -> Flow[bytes]:
    """Download a large value, which is stored in parts, and return all its bytes.

    Args:
        core: The client's sans-I/O core, which executes the reads.
        key: The key of the value.
        record: The record stored under ``key``. It holds the manifest that describes the parts.
        timeout_s: Seconds for each step of the transfer.

    Raises:
        ValueReplaced: the value was replaced, and its parts are gone.
        Unavailable: no answer in time.
    """
    content = Content(core, key, record)
    whole = BytesIO()  # its `getvalue` makes no copy
    while whole.tell() < content.size:
        at = whole.tell()
        whole.writelines((yield from content.read(at, content.size, core.now() + timeout_s)))
    return whole.getvalue()
