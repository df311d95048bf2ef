"""The existing keys that a restore leaves alone, although it was told to overwrite.

``--replace`` writes jobs, locks and the records of large Redis collections only if they are absent.
The nodes check that condition, so it also holds while programs run. If leaving such a key alone
would give a wrong result, `conflicts` refuses the restore beforehand. Counters have their own rule
(`fences`).

A lock is a key that expires, and that has the name of a recipe's lock. A lease can have any name,
so it is recognised by its fencing token, which the backup has in the same slot.
"""

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final

from kvstore.backup.choice import Choice, Mode
from kvstore.backup.folders.cluster import ClusterFolder
from kvstore.backup.folders.protocol import BackupFolder
from kvstore.backup.formats.slots import end_of
from kvstore.backup.reader import Reader
from kvstore.backup.redis_keys import is_part_of_collection
from kvstore.client import Client, ClientCore
from kvstore.client.lowlevel import Flow, cluster_id_of, refuse, run_flow, shown
from kvstore.cluster.operations import Absent, Code, Failed, Found, Get
from kvstore.cluster.placement.slots import slots_of
from kvstore.cluster.records import expires_at_ms
from kvstore.common.recipe_keys import FENCES, JOB_KEY, LOCK_KEY, is_counter, lock_key_of
from kvstore.common.redis_keys import REDIS
from kvstore.errors import CorruptValue

_SLOTS_CACHED: Final = 8


class Protection:
    """Decides which keys a restore may overwrite. This is thread-safe."""

    def __init__(self, reader: Reader, client: Client, choice: Choice) -> None:
        self._reader = reader
        self._client = client
        self._choice = choice
        self._leases = lru_cache(_SLOTS_CACHED)(self._read_leases)

    def overwritable(self, slot: int, records: Mapping[bytes, bytes]) -> set[bytes]:
        """Return those keys of ``records`` that may be overwritten, unless they are counters.

        Args:
            slot: The number of a slot of the backup.
            records: Some of its records, by their keys in the cluster.
        """
        if not self._choice.overwrites:
            return set()
        keys = {key for key in records if not key.startswith(FENCES)}
        if self._choice.mode is Mode.EXACT:
            return keys
        keys = {key for key in keys if not self._is_protected(slot, key, records[key])}
        # Such a key was no lock when the backup was taken, but it may be one now.
        named_like_locks = [key for key in keys if LOCK_KEY.match(key)]
        for key, record in run_flow(self._client, read_records, named_like_locks).items():
            if record is None or expires_at_ms(record):
                keys.remove(key)
        return keys

    def _is_protected(self, slot: int, key: bytes, record: bytes) -> bool:
        if JOB_KEY.fullmatch(key) or (key.startswith(REDIS) and is_part_of_collection(key, record)):
            return True
        return bool(expires_at_ms(record) and (LOCK_KEY.match(key) or key in self._leases(slot)))

    def _read_leases(self, slot: int) -> set[bytes]:
        return {
            self._choice.into + lock_key_of(key)
            for rows in self._reader.rows(slot, FENCES, end_of(FENCES))
            if not isinstance(rows, CorruptValue)
            for key, _ in rows
        }


def permanent_keys(folder: BackupFolder, client: Client) -> Callable[[bytes], bool]:
    """Return a test for the keys that no restore deletes, and that an empty store may have.

    These are the counters, and the files of ``folder`` if the client's cluster stores them.
    """
    if isinstance(folder, ClusterFolder) and folder.cluster_id == cluster_id_of(client):
        files = folder.prefix.encode()
        return lambda key: is_counter(key) or key.startswith(files)
    return is_counter


def read_records(
    core: ClientCore, deadline: float, keys: list[bytes]
) -> Flow[dict[bytes, bytes | None]]:
    """Return the records of the keys that exist, and None for keys that the token may not read."""
    if not keys:
        return {}
    yield from core.ready(deadline)
    slots = slots_of(keys, core.table.slot_count)
    outcomes = yield from core.execute([Get(key) for key in keys], slots, deadline)
    records: dict[bytes, bytes | None] = {}
    for key, outcome in zip(keys, outcomes, strict=True):
        match outcome:
            case Found(record=record):
                records[key] = record
            case Failed(code=Code.FORBIDDEN):
                records[key] = None
            case Absent():
                pass
            case _:
                refuse(outcome, f"get of {shown(key)}", reads=True)
    return records
