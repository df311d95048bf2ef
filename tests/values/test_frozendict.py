"""The `frozendict` of Python 3.15 gets every check that a dict gets. No test needs a store."""

import builtins
from dataclasses import dataclass
from uuid import UUID

import pydantic
import pytest

from kvstore import BadRequest, WrongType
from kvstore.client.typed import converter, keeper_of
from kvstore.recipes.cache.descriptions import Description
from kvstore.values.codec import pack_value, pack_values, unpack_value

frozendict = getattr(builtins, "frozendict", None)
pytestmark = pytest.mark.skipif(frozendict is None, reason="it needs Python 3.15")


@dataclass
class Item:
    price: int


@dataclass
class TaxedItem(Item):
    tax: int


def order_class(library):
    if library == "model":
        return pydantic.create_model("Order", items=(frozendict[str, Item], ...))
    return dataclass(type("Order", (), {"__annotations__": {"items": frozendict[str, Item]}}))


@pytest.mark.parametrize("library", ["model", "dataclass", None])
def test_records_keep_the_fields_that_their_class_lacks(library):
    items = {"tea": {"price": 3, "tax": 1}}
    stored = {"items": items} if library else items
    kind = order_class(library) if library else frozendict[str, Item]
    value = converter(kind)(stored, "order")
    assert keeper_of(value, pack_value(value)).merged(stored) == stored


@pytest.mark.parametrize("library", ["model", "dataclass"])
def test_a_subclass_is_refused(library):
    order = order_class(library)(items=frozendict(tea=TaxedItem(3, 1)))
    with pytest.raises(WrongType, match=r"`Item \| TaxedItem` - at `\$\.items\['tea'\]`"):
        pack_value(order)


def nested(depth):
    return frozendict(inner=nested(depth - 1)) if depth else 0


@pytest.mark.parametrize("pack", [pack_value, lambda value: pack_values([1, value])])
def test_a_value_that_no_read_could_decode_is_refused(pack):
    for value, reason in [
        ({frozendict(rate=0.1): 1}, "the key frozendict.* use a text as key"),
        ([frozendict({frozendict(): 1})], "the key frozendict"),
        (nested(200), "nested deeper"),
        (frozendict(id=UUID(int=1)), r"value\['id'\] is a?n? UUID"),
    ]:
        with pytest.raises(BadRequest, match=reason):
            pack(value)


def test_a_plain_one_is_stored_as_a_map():
    assert unpack_value(pack_value(frozendict(a=[frozendict(b=1)]))) == {"a": [{"b": 1}]}


def test_it_can_be_the_argument_of_a_cached_function():
    description = Description()
    assert description.of(frozendict(a=1)) != description.of(frozendict(a=2))
    assert not description.all_opaque
