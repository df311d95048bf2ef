"""What a node reads from its disk at the start, and what founding writes there.

The topology on the disk is the newest that the node had. If there is one, this disk has founded or
joined a cluster, and never founds another. See rules 12, 16 and 17 of `protocol.md`.
"""

from collections.abc import Iterator

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.retention import MINUTES_DEFAULT
from kvstore.cluster.replication.slot import SlotRow, decode_row
from kvstore.cluster.topology.codec import decode_topology, encode_topology
from kvstore.cluster.topology.document import Topology
from kvstore.cluster.topology.system_slot import TOPOLOGY_KEY, first_voters, founding_record
from kvstore.storage import keyspace
from kvstore.storage.engine import Engine, Table
from kvstore.storage.group_commit import Commit
from kvstore.storage.tick_store import TickStore


def stored_topology(engine: Engine) -> Topology | None:
    """Read the newest topology on this disk, if there is one.

    Raises:
        TopologyError: it cannot be decoded.
    """
    row = engine.get(Table.META, keyspace.TOPOLOGY)
    return decode_topology(row) if row is not None else None


def stored_founding(engine: Engine) -> Topology | None:
    """Read the topology with which the cluster was founded; None if this node joined later."""
    row = engine.get(Table.META, keyspace.FOUNDING)
    return decode_topology(row) if row is not None else None


def has_founded_alone(engine: Engine) -> bool:
    """Return whether this disk founded its cluster without other founders."""
    founding = stored_founding(engine)
    return founding is not None and len(founding.nodes) == 1


def stored_key_log_age_ms(engine: Engine) -> int:
    """Read the age limit of key logs with which a node last ran on this disk."""
    row = engine.get(Table.META, keyspace.KEY_LOG_AGE)
    return MINUTES_DEFAULT * 60_000 if row is None else int.from_bytes(row)


def store_key_log_age(engine: Engine, age_ms: int) -> None:
    """Write the age limit of key logs for `kvstore compact --data-dir`, without an fsync."""
    if age_ms != stored_key_log_age_ms(engine):
        batch = engine.batch()
        batch.put(Table.META, keyspace.KEY_LOG_AGE, age_ms.to_bytes(8))
        engine.write(batch)


def stored_rows(engine: Engine) -> Iterator[tuple[int, SlotRow]]:
    """Yield the number and stored metadata of each slot, in descending order of number."""
    begin = keyspace.meta_slot_key(0)
    rows = engine.scan(Table.META, begin, keyspace.prefix_end(begin[:1]), limit=1 << 17)
    decoded: dict[bytes, SlotRow] = {}  # thousands of slots have equal rows
    for key, raw in reversed(rows):
        row = decoded.get(raw)
        if row is None:
            row = decode_row(raw)
            decoded[raw] = row
        yield keyspace.parse_meta_slot_key(key), row


def stored_slots(engine: Engine) -> Iterator[tuple[int, SlotRow, int]]:
    """Yield each slot's number, metadata and last log sequence number, highest slot first."""
    log = engine.cursor(Table.LOG)  # shared by all slots: making one takes longer than using it
    newest: bytes | None = None
    for number, row in stored_rows(engine):
        prefix = keyspace.log_prefix(number, row.generation)
        end = keyspace.prefix_end(prefix)
        # The logs of all slots share one table, and a backward seek finds a slot's last entry. If
        # the slot's log is empty, the seek steps over all deleted entries until it finds a live
        # entry of a lower slot. The logs of the slots in between are then known to be empty, so in
        # descending order they need no seek of their own.
        if newest is None or newest >= end:
            found = log.last_below(end)
            newest = found[0] if found is not None else b""
        sequence = keyspace.log_sequence(newest) if newest.startswith(prefix) else 0
        yield number, row, sequence
    log.close()


def store_founding(engine: Engine, store: TickStore, topology: Topology, me: NodeId) -> None:
    """Store a new cluster's topology and initial slot metadata atomically and durably.

    See rule 16 of `protocol.md`.
    """
    if me in first_voters(topology):
        prefix = store.prefix(topology.system_slot, 0)
        store.write(prefix + TOPOLOGY_KEY, founding_record(topology))
    batch = store.finish_batch()
    document = encode_topology(topology)
    batch.put(Table.META, keyspace.TOPOLOGY, document)
    batch.put(Table.META, keyspace.FOUNDING, document)  # for founders that come late
    engine.write(batch)
    engine.sync()


def store_arrival(engine: Engine, topology: Topology) -> None:
    """Write the topology to disk and sync it; called when this node has just joined a cluster."""
    batch = engine.batch()
    batch.put(Table.META, keyspace.TOPOLOGY, encode_topology(topology))
    engine.write(batch)
    engine.sync()


def store_topology(engine: Engine, commit: Commit, topology: Topology) -> None:
    """Write a newer topology to disk, without waiting until it is durable.

    It becomes durable with the next fsync, which it shares with other writes.
    """
    batch = engine.batch()
    batch.put(Table.META, keyspace.TOPOLOGY, encode_topology(topology))
    commit.write(batch, lambda: None)
