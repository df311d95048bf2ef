"""What type checkers must conclude about a user's program. It is checked, never run.

Each ``type: ignore`` marks a mistake that they must report.
"""

# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from dataclasses import dataclass
from typing import Any, assert_type

import kvstore
from kvstore import recipes


@dataclass
class Flag:
    on: bool


def plain(db: kvstore.Client, entry: kvstore.Entry, event: kvstore.WatchEvent) -> None:
    assert_type(db.get("k"), Any)
    assert_type(db.get("k", 0), Any)
    assert_type(entry.value, Any)
    assert_type(event.value, Any)
    assert_type(db.get_entry("k"), kvstore.Entry[Any] | None)
    assert_type(db.get_many(["k"]), dict[Any, Any])
    assert_type(db.update("k", lambda old: old + 1), Any)
    assert_type(next(db.scan()), tuple[Any, Any])
    assert_type(next(db.watch()).value, Any)
    assert_type(db.mapping()["k"], Any)
    db.get("k", consistency="eventual")
    db.get("k", consistency="evntual")  # type: ignore
    db.get_entry("k", consistency="evntual")  # type: ignore
    db.get_many(["k"], consistency="evntual")  # type: ignore


def unions(db: kvstore.Client, tx: kvstore.Transaction) -> None:
    assert_type(db.get_entry("k", type=int | None), kvstore.Entry[int | None] | None)
    assert_type(db.get_many(["k"], type=int | None), dict[Any, int | None])
    assert_type(db.get_many(["k"], type=None), dict[Any, Any])
    assert_type(db.update("k", lambda old: old, type=int | None), int | None)
    assert_type(next(db.scan(type=int | str))[1], int | str)
    assert_type(next(db.scan_entries(type=int | None))[1].value, int | None)
    assert_type(db.scan_page(type=int | None).entries[0].value, int | None)
    watch = db.watch(type=int | None)
    assert_type(next(watch).value, int | None)
    assert_type(db.mapping(type=int | None)["k"], int | None)
    assert_type(tx.get_many(["k"], type=int | None), dict[Any, int | None])


def typed(db: kvstore.Client) -> None:
    assert_type(db.get("k", type=Flag), Flag | None)
    assert_type(db.get("k", Flag(True), type=Flag), Flag)
    assert_type(db.get("k", type=list[Flag]), list[Flag] | None)
    assert_type(db.get("k", type=int | str), int | str | None)
    assert_type(db.get_entry("k", type=Flag), kvstore.Entry[Flag] | None)
    assert_type(db.get_many(["k"], type=Flag), dict[Any, Flag])
    assert_type(db.update("k", lambda old: old or Flag(True), type=Flag), Flag)
    assert_type(next(db.scan(type=Flag))[1], Flag)
    assert_type(next(db.scan_entries(type=Flag))[1].value, Flag)
    assert_type(db.scan_page(type=Flag).entries[0].value, Flag)
    assert_type(next(db.watch(type=Flag)).value, Flag | None)
    assert_type(db.mapping(type=Flag).pop("k"), Flag)
    db.mapping(type=Flag)["k"] = 3  # type: ignore


async def typed_async(db: kvstore.AsyncClient) -> None:
    assert_type(await db.get("k", type=Flag), Flag | None)
    async for _, flag in db.scan(type=Flag):
        assert_type(flag, Flag)
    async for event in db.watch(type=Flag):
        assert_type(event.value, Flag | None)


def switch(tx: kvstore.Transaction) -> bool:
    assert_type(tx.get("k"), Any)
    assert_type(tx.get("k", type=Flag), Flag | None)
    assert_type(tx.get_many(["k"], type=Flag), dict[Any, Flag])
    return tx.get("k", Flag(False), type=Flag).on


async def switch_async(tx: kvstore.AsyncTransaction) -> bool:
    return (await tx.get("k", Flag(False), type=Flag)).on


async def transactions(db: kvstore.Client, async_db: kvstore.AsyncClient) -> None:
    assert_type(db.transact(switch), bool)
    assert_type(db.transact(switch, operation_id="id"), bool | None)
    assert_type(await async_db.transact(switch_async), bool)
    db.transact(switch_async)  # type: ignore


async def tables(db: kvstore.Client, async_db: kvstore.AsyncClient) -> None:
    flags = recipes.table(db, "flag", type=Flag)
    assert_type(flags.get(7), Flag | None)
    assert_type(flags.update(7, lambda flag: Flag(not flag.on)), Flag | None)
    records, _ = flags.page("on")
    assert_type(records, list[Flag])
    flags.put(3)  # type: ignore
    assert_type(await recipes.table(async_db, "flag", type=Flag).find("on", True), Flag | None)
