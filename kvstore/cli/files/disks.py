"""Opens the data directories of stopped nodes, and finds the copies of each slot on them.

With ``--even-lost``, a damaged disk is read as far as possible. If its MANIFEST cannot be trusted,
all its table files are read. If its list of slots is lost, the keys of its rows name the slots.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

from kvstore.cluster.ballot import NO_POSITION, NodeId, Position
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication.slot import SlotRow
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.replication.transaction_records import TRANSACTION_RECORDS
from kvstore.cluster.topology.document import Topology
from kvstore.errors import SetupError
from kvstore.node.recovery import stored_rows, stored_slots, stored_topology
from kvstore.storage import keyspace
from kvstore.storage.engine import Engine, EngineError, Table
from kvstore.storage.opening import passes_check, read_all_tables, read_store
from kvstore.storage.process_dirs import further_stores


class Disk(NamedTuple):
    """A data directory that is open for reading."""

    path: str
    engine: Engine
    is_sound: bool
    """False if the disk has failed: it may lack writes that the node acknowledged."""
    topology: Topology | None = None
    """None if the store's metadata is lost. The fields below are then unknown."""
    member: NodeId = 0
    slots: Sequence[tuple[int, SlotRow, int]] = ()
    """The slots on this disk, as returned by `kvstore.node.recovery.stored_slots`."""
    has_transaction_records: bool = False


class Copy(NamedTuple):
    """One disk's copy of a slot."""

    disk: Disk
    position: Position
    config: SlotConfig
    prefix: bytes
    is_whole: bool
    """False if the copy was found damaged."""

    def rank(self) -> tuple[bool, Position, bool]:
        """Return a sort key for the copies of a slot. The copy that is best to read sorts highest.

        Undamaged copies are best. Among equals, the later log position wins, and then the copy on a
        disk that has not failed.
        """
        return self.is_whole, self.position, self.disk.is_sound

    def lacks_records(self) -> bool:
        """Return whether this copy of a slot lost records when its damaged store was rebuilt.

        A rebuild leaves out the records that it cannot read (rule 21 of `protocol.md`).
        """
        if not self.is_whole:
            with suppress(EngineError):  # the scan reports read errors
                marker = self.prefix + keyspace.INCOMPLETE_KEY
                return self.disk.engine.get(Table.RECORDS, marker) is not None
        return False

    def is_equal_to(self, other: Copy) -> bool:
        """Return whether two copies of a slot are both intact and at the same log position.

        Such copies are certain to have the same records.
        """
        is_intact = all(copy.is_whole and copy.disk.is_sound for copy in (self, other))
        return is_intact and self.position == other.position

    def transaction_rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield this copy's transaction records (pending writes and outcomes) with their keys.

        Raises:
            EngineError: They cannot be read.
        """
        begin = self.prefix + TRANSACTION_RECORDS
        end = keyspace.prefix_end(begin)
        with closing(self.disk.engine.cursor(Table.CONTENT, begin, end)) as cursor:
            while (row := cursor.read()) is not None:
                yield row[0][keyspace.PREFIX_BYTES :], row[1]


def open_disks(paths: Sequence[str], opened: ExitStack, *, even_lost: bool) -> list[Disk]:
    """Open data directories for reading, until ``opened`` is closed.

    Raises:
        SetupError: A directory cannot be read.
    """
    disks = []
    for path in _with_process_dirs(paths):
        try:
            disks.append(_open(path, read_store(Path(path)), opened, is_sound=True))
        except SetupError:
            if not even_lost:
                raise
            disks += _open_damaged(path, opened)
    return disks


def _with_process_dirs(paths: Sequence[str]) -> list[str]:
    """Return the data directories ``paths``, plus the additional ones that belong to them.

    With `serve --processes`, each process after the first has a data directory of its own.
    """
    named = {Path(path).resolve() for path in paths}
    further = [folder for path in paths for folder in further_stores(Path(path)).values()]
    return [*paths, *(str(folder) for folder in further if folder.resolve() not in named)]


def _open_damaged(path: str, opened: ExitStack) -> list[Disk]:
    """Open a damaged directory in one or two ways, of which the first is preferred.

    An incomplete MANIFEST is still used as the second way, because only it lists the blob files.
    """
    disks = []
    with suppress(SetupError):
        disks.append(_open(path, read_store(Path(path), even_lost=True), opened, is_sound=False))
    if not (disks and passes_check(Path(path))):
        try:
            disks.insert(0, _open(path, read_all_tables(Path(path)), opened, is_sound=False))
        except SetupError:
            if not disks:
                raise
    return disks


def _open(
    path: str, store: AbstractContextManager[Engine], opened: ExitStack, *, is_sound: bool
) -> Disk:
    with ExitStack() as here:  # closes the engine if a later step fails
        disk = Disk(path, here.enter_context(store), is_sound)
        try:
            disk = _with_metadata(disk)
        except EngineError:
            if is_sound:
                raise
        if disk.topology is None and not keyspace.may_have_rows(disk.engine, Table.RECORDS):
            raise SetupError(
                f"{path} has no data: its node has never joined a cluster, or all its writes were"
                " in a write-ahead log that is lost"
            )
        opened.enter_context(here.pop_all())
        return disk


def _with_metadata(disk: Disk) -> Disk:
    engine = disk.engine
    try:
        slots = list(stored_slots(engine))
    except EngineError:  # the key logs are unreadable
        if disk.is_sound:
            raise
        slots = [(number, row, 0) for number, row in stored_rows(engine)]
    return disk._replace(
        member=int.from_bytes(engine.get(Table.META, keyspace.MEMBER_ID) or b"", "big"),
        topology=stored_topology(engine),
        slots=slots,
        has_transaction_records=keyspace.has_transaction_records(engine),
    )


def copies_by_slot(disks: Sequence[Disk]) -> list[list[Copy]]:
    """Return, for each slot, its copies on these disks, the best first (see `Copy.rank`).

    Raises:
        SetupError: The disks belong to several clusters.
    """
    found = [pair for disk in disks for pair in _copies_on(disk)]
    slot_count = _stored_slot_count(disks) or _count_above(max(dict(found), default=0))
    copies: list[list[Copy]] = [[] for _ in range(slot_count)]
    for number, copy in found:
        if number < slot_count:  # the last one is the system slot
            copies[number].append(copy)
    for of_slot in copies:
        of_slot.sort(key=Copy.rank, reverse=True)
    return copies


def _stored_slot_count(disks: Sequence[Disk]) -> int:
    """Return the cluster's number of slots; 0 if no disk has a readable topology."""
    known = [(disk.path, disk.topology) for disk in disks if disk.topology is not None]
    if not known:
        return 0
    first_path, first = known[0]
    for path, topology in known:
        if topology.cluster_id != first.cluster_id:
            raise SetupError(f"{first_path} and {path} belong to different clusters")
    return first.slot_count


def _count_above(slot: int) -> int:
    """Return the lowest possible number of slots of a cluster that has this slot.

    The real number is a multiple of it, so both give the same slot for the keys up to this slot.
    """
    return 1 << slot.bit_length()


def _copies_on(disk: Disk) -> Iterator[tuple[int, Copy]]:
    """Yield the copies on a disk, each with the number of its slot."""
    if disk.topology is None:
        for prefix in sorted(_prefixes_in_use(disk.engine)):
            copy = Copy(disk, NO_POSITION, SlotConfig(()), prefix, is_whole=False)
            yield keyspace.slot_of_prefix(prefix), copy
        return
    for number, row, sequence in disk.slots:
        if row.holds_state:
            position = Position(row.established, sequence)
            prefix = keyspace.record_prefix(number, row.generation)
            yield number, Copy(disk, position, row.config, prefix, not row.damaged)


def _prefixes_in_use(engine: Engine) -> set[bytes]:
    """Return the storage key prefixes under which a store has readable data of users."""
    prefixes = set()
    for table in (Table.RECORDS, Table.CONTENT):
        with suppress(EngineError), closing(engine.cursor(table)) as cursor:
            for key, _ in iter(cursor.read, None):
                prefix = key[: keyspace.PREFIX_BYTES]
                slot = keyspace.slot_of_prefix(prefix)
                # The keys of the system slot are not placed by their hash.
                hashed_to = slot_of(key.removeprefix(prefix), _count_above(slot))
                if hashed_to == slot or table is Table.CONTENT:
                    prefixes.add(prefix)
                cursor.seek(keyspace.prefix_end(prefix))
    return prefixes
