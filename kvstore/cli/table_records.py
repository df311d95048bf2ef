"""How `kvstore put --json` and `delete` write a record of a table, with its index entries."""

from typing import Any

from kvstore.backup.tables import write_records
from kvstore.client import UNCONDITIONAL, Client, Key
from kvstore.client.flows import Ttl, put_operation
from kvstore.cluster.operations import Delete, Put
from kvstore.errors import BadRequest, InTable
from kvstore.recipes import Duplicate
from kvstore.recipes.sync.table_writer import TableWriter
from kvstore.recipes.tables.schema import Layout
from kvstore.values.codec import check_key, pack_value, version_from_text


def put_record(
    client: Client,
    refusal: InTable,
    key: Key,
    value: Any,
    *,
    ttl: Ttl,
    if_version: str,
    if_absent: bool,
) -> str:
    """Store a record with its entries. Return its version, or "OK" if it has changed again."""
    _check_is_record(key, refusal)
    definition, _ = TableWriter(client, Layout(refusal.table)).read(None)
    if definition and not definition.key:
        raise BadRequest(
            f"the table {refusal.table!r} does not say yet which types its records have; nothing"
            " was written. Call its build() with release 0.14 or later, and try again"
        )
    put = put_operation(key, value, ttl, if_version, "", if_absent=if_absent)
    _write(client, refusal.table, put)
    stored = client.get_entry(key)  # a commit across slots returns no version
    return stored.version if stored and pack_value(stored.value) == bytes(put.value) else "OK"


def delete_record(client: Client, refusal: InTable, key: Key, if_version: str) -> bool:
    """Delete a record and its entries, and return whether it existed."""
    _check_is_record(key, refusal)
    delete = Delete(
        check_key(key), None if if_version == UNCONDITIONAL else version_from_text(if_version)
    )
    existed = client.get_entry(key) is not None
    _write(client, refusal.table, delete)
    return existed


def _write(client: Client, table: str, write: Put | Delete) -> None:
    for error in write_records(client, table, [write]).values():
        raise BadRequest(f"{error}; nothing was written") if isinstance(error, Duplicate) else error


def _check_is_record(key: Key, refusal: InTable) -> None:
    if not check_key(key).startswith(f"{refusal.table}:".encode()):
        raise refusal
