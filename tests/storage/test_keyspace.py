"""Encoded keys sort like their numbers, and the stores of other members are refused."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.topology.codec import encode_topology, found_topology
from kvstore.cluster.topology.document import Node
from kvstore.storage import keyspace
from kvstore.storage.engine import Engine, EngineError, Table
from kvstore.storage.memory import MemoryEngine

SLOTS = st.integers(0, 65_535)
GENERATIONS = st.integers(0, 2**32 - 2)
SEQUENCES = st.integers(0, 2**64 - 1)
USER_KEYS = st.binary(max_size=6)
MEMBER = 0x1234_5678_9ABC


@given(SLOTS, GENERATIONS, SEQUENCES)
def test_log_keys_survive_encoding(slot: int, generation: int, sequence: int) -> None:
    key = keyspace.log_key(keyspace.log_prefix(slot, generation), sequence)
    assert keyspace.log_sequence(key) == sequence


@given(SLOTS)
def test_slot_rows_survive_encoding(slot: int) -> None:
    key = keyspace.meta_slot_key(slot)
    assert keyspace.parse_meta_slot_key(key) == slot
    assert not key.startswith(keyspace.meta_node_key(""))


@given(st.tuples(SLOTS, GENERATIONS, USER_KEYS), st.tuples(SLOTS, GENERATIONS, USER_KEYS))
def test_records_are_ordered_by_slot_generation_and_key(
    low: tuple[int, int, bytes], high: tuple[int, int, bytes]
) -> None:
    low, high = sorted([low, high])
    keys = [keyspace.record_prefix(slot, gen) + key for slot, gen, key in (low, high)]
    assert keys == sorted(keys)


@given(st.lists(SEQUENCES, min_size=2), SLOTS)
def test_log_entries_are_ordered_by_sequence(sequences: list[int], slot: int) -> None:
    prefix = keyspace.log_prefix(slot, 1)
    keys = [keyspace.log_key(prefix, sequence) for sequence in sorted(sequences)]
    assert keys == sorted(keys)


@given(st.binary(min_size=1, max_size=4).filter(lambda p: p.strip(b"\xff")), st.binary(max_size=5))
def test_a_prefix_and_its_end_enclose_exactly_the_keys_with_the_prefix(
    prefix: bytes, other: bytes
) -> None:
    end = keyspace.prefix_end(prefix)
    assert (prefix <= other < end) == other.startswith(prefix)
    assert prefix <= prefix + other < end


def engine_with_rows() -> MemoryEngine:
    engine = MemoryEngine()
    batch = engine.batch()
    for slot, generation in ((7, 1), (7, 2), (8, 1)):
        prefix = keyspace.record_prefix(slot, generation)
        batch.put(Table.RECORDS, prefix, b"")
        batch.put(Table.RECORDS, prefix + b"\xff\xff", b"")
        for sequence in range(1, 6):
            batch.put(Table.LOG, keyspace.log_key(prefix, sequence), b"")
    engine.write(batch)
    return engine


def test_dropping_a_part_of_a_log() -> None:
    engine = engine_with_rows()
    batch = engine.batch()
    keyspace.drop_log(batch, keyspace.log_prefix(7, 2), 1, 4)
    engine.write(batch)
    begin, end = keyspace.log_prefix(7, 0), keyspace.log_prefix(8, 0)
    left = [key for key, _ in engine.scan(Table.LOG, begin, end, limit=100)]
    present = [(1, sequence) for sequence in range(1, 6)] + [(2, 4), (2, 5)]
    assert left == [keyspace.log_key(keyspace.log_prefix(7, g), n) for g, n in present]


def meta(engine: Engine) -> list[tuple[bytes, bytes]]:
    return engine.scan(Table.META, b"", b"\xff", limit=100)


def test_a_fresh_store_is_claimed_durably_and_known_again() -> None:
    engine = MemoryEngine()
    keyspace.claim_store(engine, MEMBER, fresh=True)
    engine.crash()
    keyspace.claim_store(engine, MEMBER, fresh=False)
    # A crash after the store was made, before the directory records it.
    keyspace.claim_store(engine, MEMBER, fresh=True)
    assert engine.get(Table.META, keyspace.MEMBER_ID) == MEMBER.to_bytes(6, "big")


def test_a_newer_format_is_refused_and_left_alone() -> None:
    engine = MemoryEngine()
    keyspace.claim_store(engine, MEMBER, fresh=True)
    newer = (keyspace.FORMAT_VERSION + 1).to_bytes(2, "big")
    batch = engine.batch()
    batch.put(Table.META, keyspace.FORMAT, newer)
    engine.write(batch)
    before = meta(engine)
    with pytest.raises(keyspace.FormatError, match=r"written by a newer release.*Run that release"):
        keyspace.claim_store(engine, MEMBER, fresh=False)
    assert meta(engine) == before


def test_a_store_of_another_member_is_refused() -> None:
    engine = MemoryEngine()
    keyspace.claim_store(engine, MEMBER, fresh=True)
    before = meta(engine)
    with pytest.raises(EngineError, match=f"belongs to member {MEMBER}"):
        keyspace.claim_store(engine, MEMBER + 1, fresh=False)
    assert meta(engine) == before


@pytest.mark.parametrize("table", Table)
@pytest.mark.parametrize("fresh", [True, False])
def test_rows_without_a_format_are_a_foreign_store(table: Table, fresh: bool) -> None:
    engine = MemoryEngine()
    batch = engine.batch()
    batch.put(table, keyspace.record_prefix(0xFFFF, 2**32 - 2), b"")
    engine.write(batch)
    with pytest.raises(keyspace.FormatError, match=table.name):
        keyspace.claim_store(engine, MEMBER, fresh=fresh)
    assert engine.get(Table.META, keyspace.FORMAT) is None


def unmarked_store(*members: int) -> MemoryEngine:
    """Make a store without the mark that names its member, as older releases did."""
    engine = MemoryEngine()
    nodes = [Node(each, f"n{each}", f"h:{each}", f"h:{each + 100}") for each in members]
    batch = engine.batch()
    batch.put(Table.META, keyspace.TOPOLOGY, encode_topology(found_topology("c", "c", nodes)))
    engine.write(batch)
    return engine


def test_an_unmarked_store_belongs_to_the_member_in_its_topology() -> None:
    engine = unmarked_store(1, 2)
    keyspace.claim_store(engine, 1, fresh=False)
    engine.crash()
    with pytest.raises(keyspace.FormatError, match="belongs to member 1"):
        keyspace.claim_store(engine, 2, fresh=False)


def test_an_unmarked_store_that_may_belong_to_another_member_is_left_alone() -> None:
    engine = unmarked_store(1, 2)
    before = meta(engine)
    keyspace.claim_store(engine, 3, fresh=False)  # the member may have been removed
    with pytest.raises(keyspace.FormatError, match="put here from elsewhere"):
        keyspace.claim_store(engine, 1, fresh=True)
    assert meta(engine) == before


def test_an_empty_store_of_an_existing_member_counts_as_lost() -> None:
    """R16: a node with an empty disk never founds a slot again, and its member does not return."""
    engine = MemoryEngine()
    with pytest.raises(keyspace.FormatError, match="lost"):
        keyspace.claim_store(engine, MEMBER, fresh=False)
    assert meta(engine) == []
