"""The keys of an imitated node in a dict: all operations, with conditions, expiry and their ids."""

from collections import defaultdict
from collections.abc import Callable

import msgpack

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.operations import (
    KEEP_TTL_MS,
    PRESENT,
    Absent,
    Atomic,
    Code,
    Conflict,
    Delete,
    Deleted,
    Done,
    Failed,
    Found,
    Get,
    Incr,
    Number,
    Operation,
    Page,
    Put,
    Result,
    Scan,
    Touch,
    Validated,
)
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import (
    decode_record,
    encode_record,
    expires_at_ms,
    pack_version,
    record_version,
)


class DictStore:
    def __init__(self, slot_count: int, ballot: Ballot, now_ms: Callable[[], int]) -> None:
        self.slot_count = slot_count
        self.records: dict[bytes, bytes] = {}
        self.sequence = 0
        self.answered: dict[tuple[int, int], Result] = {}
        self.page_keys_max = 1_000
        self._ballot = ballot
        self._now_ms = now_ms
        self._indexed_at = (0, 0)
        self._keys_of_slot: defaultdict[int, list[bytes]] = defaultdict(list)

    def once(self, op: Operation, id_: tuple[int, int]) -> Result:
        """Carry out an operation, but a write under the same id only once (rule 5)."""
        if isinstance(op, Get | Scan):
            return self.apply(op)
        if id_ not in self.answered:
            self.answered[id_] = self.apply(op)
        return self.answered[id_]

    def apply(self, op: Operation) -> Result:
        if isinstance(op, Get):
            record = self._live(op.key)
            return Absent() if record is None else Found(record)
        if isinstance(op, Scan) and op.validation is not None:  # there is no key log to ask
            return Validated(is_unchanged=False, positions=op.validation.positions, unfinished=[])
        if isinstance(op, Scan):
            return self._page(op)
        for write in op.writes if isinstance(op, Atomic) else [op]:
            if isinstance(write, Put | Delete | Touch) and not self._holds(write):
                key = write.key if isinstance(op, Atomic) else b""
                return Conflict(self._version_of(write.key), key)
        result = self._change(op, pack_version(self._ballot, self.sequence + 1))
        if not isinstance(result, Failed | Conflict):
            self.sequence += 1
        return result

    def _live(self, key: bytes) -> bytes | None:
        record = self.records.get(key)
        if record is not None and 0 < expires_at_ms(record) <= self._now_ms():
            del self.records[key]
            return None
        return record

    def _version_of(self, key: bytes) -> bytes:
        record = self._live(key)
        return b"" if record is None else record_version(record)

    def _page(self, op: Scan) -> Page:
        if self._indexed_at != (self.sequence, len(self.records)):
            self._indexed_at = (self.sequence, len(self.records))
            self._keys_of_slot.clear()
            for key in sorted(self.records):
                self._keys_of_slot[slot_of(key, self.slot_count)].append(key)
        candidates = self._keys_of_slot.get(op.slot, [])
        begin, stop = op.bounds()
        keys = [key for key in candidates if key.startswith(op.prefix) and key >= begin]
        keys = sorted((key for key in keys if not stop or key < stop), reverse=op.reverse)
        keys = [key for key in keys if self._live(key) is not None]
        some = keys[: min(op.keys_max, self.page_keys_max)]
        records = [self.records[key] for key in some] if op.values else []
        if op.sizes:
            records = [(len(key) + len(self.records[key])).to_bytes(8) for key in some]
        return Page(some, records, len(keys) > len(some))

    def _holds(self, op: Put | Delete | Touch) -> bool:
        if op.expect is None:
            return True
        current = self._version_of(op.key)
        return bool(current) if op.expect == PRESENT else op.expect == current

    def _expiry(self, key: bytes, ttl_ms: int) -> int:
        if ttl_ms == KEEP_TTL_MS:
            old = self._live(key)
            return 0 if old is None else expires_at_ms(old)
        return self._now_ms() + ttl_ms if ttl_ms else 0

    def _change(self, op: Put | Delete | Incr | Touch | Atomic, version: bytes) -> Result:
        match op:
            case Put():
                existed = self._live(op.key) is not None if op.asks else None
                expiry = self._expiry(op.key, op.ttl_ms)
                record = encode_record(version, bytes(op.value), op.content_type, expiry)
                self.records[op.key] = record
                return Done(version, existed)
            case Delete():
                existed = self._live(op.key) is not None
                self.records.pop(op.key, None)
                return Deleted(version, existed)
            case Incr():
                before = self._live(op.key)
                value = 0 if before is None else msgpack.unpackb(decode_record(before).value)
                if type(value) is not int or not -(2**63) <= value + op.step < 2**63:
                    return Failed(Code.WRONG_TYPE, "the stored value is no 64-bit integer")
                expiry = self._expiry(op.key, op.ttl_ms if before is None else KEEP_TTL_MS)
                number = value + op.step
                self.records[op.key] = encode_record(version, msgpack.packb(number), "", expiry)
                return Number(version, number)
            case Touch():
                before = self._live(op.key)
                if before is None:
                    return Conflict(b"")
                old = decode_record(before)
                expiry = self._expiry(op.key, op.lifetime_ms)
                self.records[op.key] = encode_record(version, old.value, old.content_type, expiry)
                return Done(version)
            case Atomic():
                for write in op.writes:
                    self._change(write, version)
                return Done(version)
