"""Typed values and arrays. The alternatives pickle them, and so check no types."""

from dataclasses import dataclass, replace
from datetime import date
from typing import Any, Final

import msgspec
import pydantic

from kvstore import Client
from tests.bench.features.clients import Resp
from tests.bench.features.peers import Diskcache
from tests.bench.features.stores import DISKCACHE, OURS, REDIS
from tests.bench.features.subject import Subject
from tests.bench.features.trial import Trial

TYPED: Final = Subject("typed values")


@dataclass
class Item:
    name: str
    price: float
    day: date


@dataclass
class Order:
    number: int
    items: list[Item]


class ItemModel(pydantic.BaseModel):  # type: ignore[misc]
    name: str
    price: float
    day: date


class OrderModel(pydantic.BaseModel):  # type: ignore[misc]
    number: int
    items: list[ItemModel]


type Json = dict[str, Json] | list[Json] | str | int | float | bool | None


@dataclass
class Document:
    body: Json


def _document(t: Trial) -> Document:
    return Document([{"id": n, "tags": ["a", "b"], "size": {"kg": n / 4}} for n in range(t.size)])


def _order(t: Trial) -> Order:
    return Order(0, [Item(f"item {n}", n / 4, date(2026, 3, 9)) for n in range(t.size)])


def _model(t: Trial) -> Any:
    return OrderModel(**msgspec.to_builtins(_order(t)))


def _array(t: Trial) -> Any:
    import numpy

    return numpy.random.default_rng(0).random(t.size // 4, dtype="float32")


def _get(db: Any, t: Trial, value: object) -> Any:
    db.put(t.name, value)
    return t.time(lambda: db.get(t.name, type=type(value)))


def _put(db: Any, t: Trial, value: object) -> Any:
    t.time(lambda: db.put(f"{t.name}/{t.calls}", value))
    return db.get(f"{t.name}/{t.calls - 1}", type=type(value))


@TYPED.row("get a dataclass with {} items", 10, *OURS, DISKCACHE, REDIS)
def get_dataclass(db: Client | Diskcache | Resp, t: Trial) -> None:
    t.expect(_get(db, t, _order(t)), _order(t))


@TYPED.row("put a dataclass with {} items", 10, *OURS, DISKCACHE, REDIS)
def put_dataclass(db: Client | Diskcache | Resp, t: Trial) -> None:
    t.expect(_put(db, t, _order(t)), _order(t))


@TYPED.row("update a dataclass with {} items", 10, *OURS)
def update_dataclass(db: Client, t: Trial) -> None:
    def change(old: Any) -> Any:
        return replace(old, number=old.number + 1)

    db.put(t.name, _order(t))
    t.time(lambda: db.update(t.name, change, type=Order))
    t.expect(db.get(t.name)["number"], t.calls)


@TYPED.also(DISKCACHE)
def update_pickle(db: Diskcache, t: Trial) -> None:
    def update() -> None:
        with db.cache.transact():
            old = db.get(t.name)
            db.put(t.name, replace(old, number=old.number + 1))

    db.put(t.name, _order(t))
    t.time(update)
    t.expect(db.get(t.name).number, t.calls)


@TYPED.row("get a Pydantic model with {} items", 10, *OURS, DISKCACHE, REDIS)
def get_model(db: Client | Diskcache | Resp, t: Trial) -> None:
    t.expect(_get(db, t, _model(t)), _model(t))


@TYPED.row("put a Pydantic model with {} items", 10, *OURS, DISKCACHE, REDIS)
def put_model(db: Client | Diskcache | Resp, t: Trial) -> None:
    t.expect(_put(db, t, _model(t)), _model(t))


@TYPED.row("get a JSON field with {} items", 10, *OURS, DISKCACHE, REDIS)
def get_document(db: Client | Diskcache | Resp, t: Trial) -> None:
    t.expect(_get(db, t, _document(t)), _document(t))


@TYPED.row("put a JSON field with {} items", 10, *OURS, DISKCACHE, REDIS)
def put_document(db: Client | Diskcache | Resp, t: Trial) -> None:
    t.expect(_put(db, t, _document(t)), _document(t))


@TYPED.row("get an array of {} bytes", 10_000, *OURS, DISKCACHE, REDIS)
def get_array(db: Client | Diskcache | Resp, t: Trial) -> None:
    t.expect(_get(db, t, _array(t)).tobytes(), _array(t).tobytes())


@TYPED.row("put an array of {} bytes", 10_000, *OURS, DISKCACHE, REDIS)
def put_array(db: Client | Diskcache | Resp, t: Trial) -> None:
    t.expect(_put(db, t, _array(t)).tobytes(), _array(t).tobytes())
