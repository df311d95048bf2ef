"""Finds the reasons to refuse a restore, before it writes anything. This module only reads.

- Without a choice, the store must have no keys under the restored prefix. Otherwise the result
  would mix two states.
- A saved job must not have the number of another job, now or later. One of them would be lost.
- The records of a large Redis collection fit only each other, so they are written all or none.
- A Redis database must keep one layout (``--spread``). Gateways refuse a database that has both.

What a token may not read counts as a conflict. The backup's queues and Redis databases are read
only if the store has such keys too, or if the restored prefix may select just a part of one.
"""

from collections.abc import Callable, Iterator
from hashlib import file_digest, sha256
from itertools import filterfalse, islice
from typing import NamedTuple

from kvstore.backup.choice import Choice, Mode
from kvstore.backup.fences import counter_of
from kvstore.backup.folders.protocol import BackupFolder
from kvstore.backup.formats.slots import end_of
from kvstore.backup.formats.values import value_file_name
from kvstore.backup.protection import permanent_keys, read_records
from kvstore.backup.reader import Reader
from kvstore.backup.redis_keys import (
    Layout,
    database_of,
    is_part_of_collection,
    layout_of,
    within_partition,
)
from kvstore.client import Client, ClientCore
from kvstore.client.lowlevel import Flow, refuse, run_flow, shown, text_key
from kvstore.cluster.large_values import manifest_of
from kvstore.cluster.operations import Code, Failed, Page, Scan
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import decode_record, expires_at_ms, is_expired, is_manifest
from kvstore.common.recipe_keys import JOB_KEY, LAST, QUEUES
from kvstore.common.redis_keys import DATABASES_MAX, HEAD, REDIS, heads_prefix, prefix_of
from kvstore.errors import CorruptValue


class Conflict(NamedTuple):
    """Why a restore is refused, and the restores that can be run instead, by their purposes."""

    reason: str
    alternatives: dict[str, Choice]


def find_conflict(
    folder: BackupFolder, reader: Reader, client: Client, choice: Choice, now_ms: int
) -> Conflict | None:
    """Return the first reason to refuse a restore. It skips keys that expire by ``now_ms``."""
    search = _Search(reader, client, choice, permanent_keys(folder, client), now_ms)
    return (
        search.missing_choice()
        or search.job_conflict()
        or search.layout_conflict()
        or search.redis_conflict()
    )


class _Search:
    """Compares the store with the selected keys of a backup."""

    def __init__(
        self,
        reader: Reader,
        client: Client,
        choice: Choice,
        is_permanent: Callable[[bytes], bool],
        now_ms: int,
    ) -> None:
        self._reader = reader
        self._client = client
        self._choice = choice
        self._is_permanent = is_permanent
        self._now_ms = now_ms

    def missing_choice(self) -> Conflict | None:
        """Look for keys in a store that must be empty."""
        target = self._choice.target
        if self._choice.mode is not Mode.REQUIRE_EMPTY:
            return None
        if not run_flow(self._client, _may_read, target):
            keys = f"keys with the prefix {_quoted(target)}" if target else "keys"
            reason = f"the store may have {keys} that this token cannot read"
        elif key := self._first_key(target):
            reason = f"the store already has keys, such as {_quoted(key)}"
        else:
            return None
        modes = {
            "To add only the missing keys, or to continue a restore": Mode.KEEP_EXISTING,
            "To overwrite the existing keys too": Mode.REPLACE,
            "To return to the state of the backup, and delete all other keys": Mode.EXACT,
        }
        return Conflict(
            f"{reason}. Choose what happens to them",
            {purpose: self._choice._replace(mode=mode) for purpose, mode in modes.items()},
        )

    def job_conflict(self) -> Conflict | None:
        """Look for a saved job whose number another job has, or may get."""
        target = self._choice.target
        if self._choice.mode is Mode.EXACT:
            return None
        if not (target.startswith(QUEUES) or self._may_have_keys(QUEUES)):
            return None
        for saved in self._saved(QUEUES):
            jobs = {key: job for key in saved if (job := JOB_KEY.fullmatch(key))}
            counters = {job[1] + LAST.encode() for job in jobs.values()}
            current = run_flow(self._client, read_records, [*jobs, *counters])
            if conflict := self._unreadable(current):
                return conflict
            for key, job in jobs.items():
                queue = job[1]
                counter = queue + LAST.encode()
                if key in current and self._differs(key, saved[key], current[key]):
                    return Conflict(
                        f"{_quoted(key)} is one job in the backup and another in the store, and "
                        "one of them would be lost. Finish or delete the store's job, and repeat "
                        "the command",
                        {"Or, to drop all jobs that the backup lacks": self._of(queue, Mode.EXACT)},
                    )
                is_ahead = int(job[2]) > counter_of(current.get(counter))
                if is_ahead and not counter.startswith(target):
                    return Conflict(
                        f"the prefix leaves out the queue's counter, so a new job could overwrite "
                        f"{_quoted(key)}",
                        {"To add the queue's missing keys": self._of(queue, Mode.KEEP_EXISTING)},
                    )
        return None

    def layout_conflict(self) -> Conflict | None:
        """Look for a Redis database that has only one layout, and would get only the other."""
        current = {
            layout for number in self._selected_databases() for layout in self._layouts_of(number)
        }
        if not current:
            return None
        saved = {layout_of(key) for records in self._saved(REDIS) for key in records}
        for layout in sorted(current - saved):
            if layout.other in saved and layout.other not in current:
                spread, single = ("store", "backup") if layout.spread else ("backup", "store")
                prefixes = [_quoted(prefix_of(layout.number, spread=one)) for one in (False, True)]
                return Conflict(
                    f"Redis database {layout.number} is spread over all nodes in the {spread}, but "
                    f"not in the {single}, and no gateway could serve the mixture. Select other "
                    "keys with --prefix. Or stop the gateways, delete the store's keys with the "
                    f"prefixes {' and '.join(prefixes)}, repeat the command, and change the "
                    "gateways' --spread list",
                    {},
                )
        return None

    def _selected_databases(self) -> list[int]:
        """Return the Redis databases that the restore can write, and that may be in use."""
        target = self._choice.target
        covers_both_layouts = database_of(target) is None
        is_exact = self._choice.mode is Mode.EXACT
        if covers_both_layouts and (is_exact or not self._may_have_keys(REDIS)):
            return []
        return [
            number
            for number in range(DATABASES_MAX)
            if any(_intersection(prefix_of(number, spread=one), target) for one in (False, True))
        ]

    def _layouts_of(self, number: int) -> set[Layout]:
        """Return the layouts of the store's keys that stay, as far as the token may read them."""
        layouts = [Layout(number, spread) for spread in (False, True)]
        records = [key for layout in layouts for key in layout.records]
        keys = [key for key, one in run_flow(self._client, read_records, records).items() if one]
        if not keys:  # release 0.12 stores no record
            for layout in layouts:
                prefix = heads_prefix(number, spread=layout.spread)
                if run_flow(self._client, _may_read, prefix):
                    keys += islice(filter(layout_of, self._keys(prefix)), 1)
        if self._choice.mode is Mode.EXACT:
            keys = [key for key in keys if not key.startswith(self._choice.target)]
        return set(filter(None, map(layout_of, keys)))

    def redis_conflict(self) -> Conflict | None:
        """Look for a large Redis collection of which only some records would be written."""
        choice = self._choice
        part = within_partition(choice.target)
        if part and not part.startswith(HEAD):
            return self._collection_conflict(choice.target)
        if not part and (choice.mode is Mode.EXACT or not self._may_have_keys(REDIS)):
            return None
        for saved in self._saved(REDIS):
            keys = [key for key, record in saved.items() if is_part_of_collection(key, record)]
            current = run_flow(self._client, read_records, keys)
            if conflict := self._unreadable(current):
                return conflict
            for key in keys:
                if key in current:
                    is_torn = choice.overwrites and self._differs(key, saved[key], current[key])
                else:
                    is_torn = bool(part)  # the prefix selects the head without its pages
                if is_torn:
                    return self._collection_conflict(key)
        return None

    def _collection_conflict(self, key: bytes) -> Conflict:
        database = database_of(key) or REDIS
        return Conflict(
            f"this could damage a large collection in the Redis database {_quoted(database)}. "
            "Restore that database as a whole",
            {
                "To add its missing keys": self._of(database, Mode.KEEP_EXISTING),
                "To return it to the backup, with its gateways stopped": self._of(
                    database, Mode.EXACT
                ),
            },
        )

    def _unreadable(self, records: dict[bytes, bytes | None]) -> Conflict | None:
        for key, record in records.items():
            if record is None:
                return Conflict(
                    f"this token cannot read {_quoted(key)}, so the restore might damage the queue "
                    "or Redis collection to which that key belongs",
                    {"With a token that can read the restored keys": self._choice},
                )
        return None

    def _of(self, target: bytes, mode: Mode) -> Choice:
        """Return the options that restore the keys which get the prefix ``target``."""
        into = self._choice.into if target.startswith(self._choice.into) else b""
        return Choice(target.removeprefix(into), into, mode)

    def _may_have_keys(self, prefix: bytes) -> bool:
        """Return whether the store may have keys with both this prefix and the restored one."""
        both = _intersection(prefix, self._choice.target)
        if both is None:
            return False
        return not run_flow(self._client, _may_read, both) or bool(self._first_key(both))

    def _first_key(self, prefix: bytes) -> bytes | None:
        """Return a key of the store with this prefix, not counting the permanent keys."""
        return next(filterfalse(self._is_permanent, self._keys(prefix)), None)

    def _keys(self, prefix: bytes) -> Iterator[bytes]:
        cursor = None
        while True:
            page = self._client.scan_page(prefix, limit=1_000, cursor=cursor, values=False)
            for text in page.keys:
                yield text.encode() if isinstance(text, str) else text
            cursor = page.cursor
            if cursor is None:
                return

    def _saved(self, prefix: bytes) -> Iterator[dict[bytes, bytes]]:
        """Yield the selected records whose keys in the cluster have a prefix, piece by piece."""
        into = self._choice.into
        both = _intersection(prefix, self._choice.target)
        assert both is not None
        begin = both.removeprefix(into)
        for _, rows in self._reader.all_rows(begin, end_of(begin)):
            if not isinstance(rows, CorruptValue):  # the restore reports it
                yield {into + key: one for key, one in rows if not is_expired(one, self._now_ms)}

    def _differs(self, key: bytes, saved: bytes, current: bytes | None) -> bool:
        """Return whether the backup and the store have different values or expiry times."""
        assert current is not None
        if is_manifest(saved) != is_manifest(current):
            return True
        if expires_at_ms(saved) != expires_at_ms(current):
            return True
        manifest = manifest_of(saved)
        if manifest is None:
            return decode_record(saved).value != decode_record(current).value
        digest = sha256()
        try:
            for part in self._reader.value(value_file_name(manifest.content_id)):
                digest.update(part)
            with self._client.open(key) as file:
                return file_digest(file, sha256).digest() != digest.digest()
        except CorruptValue, FileNotFoundError:  # one of the two values is gone anyway
            return False


def _may_read(core: ClientCore, deadline: float, prefix: bytes) -> Flow[bool]:
    """Return whether the token may read all keys with a prefix."""
    yield from core.ready(deadline)
    slot = slot_of(prefix, core.table.slot_count)
    # Without `positions`, a scan silently leaves out the keys that the token may not read.
    scan = Scan(slot, prefix, after=b"", limit=1, values=False, positions=True)
    (page,) = yield from core.execute([scan], [slot], deadline)
    if type(page) is Failed and page.code is Code.FORBIDDEN:
        return False
    if type(page) is not Page:
        refuse(page, f"scan of {_quoted(prefix)}", reads=True)
    return True


def _intersection(one: bytes, other: bytes) -> bytes | None:
    """Return the prefix of the keys that have both prefixes, or None if there can be none."""
    shorter, longer = sorted((one, other), key=len)
    return longer if longer.startswith(shorter) else None


def _quoted(key: bytes) -> str:
    return shown(text_key(key))
