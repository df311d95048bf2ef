"""A write validates the fields that Pydantic has not, but never lets a hook undo a change."""

import enum
from copy import deepcopy
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID

import pydantic
import pytest

from kvstore import WrongType, recipes
from kvstore.values.codec import pack_value
from tests.values.typed.test_hooks import LIBRARIES, make_class, plain, read


class Address(pydantic.BaseModel, from_attributes=True):
    city: str
    zip_code: str | None = pydantic.Field(None, alias="zipCode")


class Town(pydantic.BaseModel):
    city: str
    mayor: str


class PostalAddress(Address):
    code: str


class State(enum.Enum):
    NEW = "new"


def after(kind, function):
    return Annotated[kind, pydantic.AfterValidator(function)]


class Customer(pydantic.BaseModel):
    id: int = 1
    mail: after(str, str.lower) = "nobody"
    nickname: after(str | None, lambda text: text or None) = None
    roles: after(list[str], sorted) = []
    address: Address | None = None
    former: list[Address] = []
    tags: set[str] = set()
    state: State = State.NEW
    money: Decimal = 0
    reference: str | UUID = ""
    anything: Any = None
    is_admin: after(bool, lambda _: False) = False
    visits: after(int, lambda count: 2 * count) = 0
    text: pydantic.Base64Str = ""
    phone: after(str, lambda text: text.replace(" ", "")) = ""
    home: pydantic.HttpUrl | None = None
    office: Address = Address(city="Rome")
    status: after(str, lambda _: "new") = "new"
    notes: after(list[str], lambda _: []) = pydantic.Field(default_factory=list)
    steps: Annotated[list[int], pydantic.BeforeValidator(lambda xs: xs.sort() or xs)] = []
    numbers: list[pydantic.OnErrorOmit[int]] = []


@pytest.mark.parametrize(
    "changes",
    [
        {"address": {"city": "Rome"}, "former": [{"city": "Oslo"}]},
        {"mail": "A@B"},
        {"mail": "Nobody"},
        {"nickname": ""},
        {"roles": ["b", "a"]},
        {"tags": ["a"]},
        {"tags": []},
        {"state": "new"},
        {"money": 1.1},
        {"phone": "+1 555"},
        {"home": "https://example.org"},
        {"office": {"city": "Rome"}},
        {"steps": [3, 1]},
    ],
    ids=str,
)
def test_a_changed_copy_is_stored_as_the_constructor_would_make_it(changes):
    changed = Customer(text="WVdKag==").model_copy(update=deepcopy(changes))
    assert read(changed, Customer) == Customer(text="WVdKag==", **deepcopy(changes))
    assert {name: getattr(changed, name) for name in changes} == changes


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("address", PostalAddress(city="Rome", code="1")),
        ("address", {"town": "Rome"}),
        ("reference", UUID(int=1)),
        ("anything", UUID(int=1)),
        ("is_admin", True),
        ("visits", 3),
        ("address", {"city": "Rome", "code": "1"}),
        ("address", Town(city="Rome", mayor="Ada")),
        ("status", "paid"),
        ("notes", ["paid"]),
        ("numbers", [1, "many"]),
    ],
)
def test_a_change_that_would_be_lost_stays_refused(name, value):
    with pytest.raises(WrongType, match=name):
        pack_value(Customer().model_copy(update={"tags": [], name: value}))


def test_a_nested_dict_may_have_the_names_of_fields_with_aliases():
    changes = Customer(address={"city": "Rome", "zipCode": "00100"}).model_dump(exclude_unset=True)
    assert read(Customer().model_copy(update=changes), Customer).address.zip_code == "00100"


def test_an_item_that_is_changed_in_place_keeps_the_fields_that_its_class_lacks(db):
    def change(shop):
        shop.customers[0].money = 1.1
        return shop

    shop = make_class("model", {"customers": list[Customer]})
    db.put("shop", {"customers": [{"id": 1, "new": 1}, {"id": 2, "new": 2}]})
    db.update("shop", change, type=shop)
    first, second = db.get("shop")["customers"]
    assert (first["money"], first["new"], second["new"]) == ("1.1", 1, 2)


def test_a_hook_of_the_whole_model_may_not_undo_a_change():
    def reset(self):
        self.state = "new"

    ticket = make_class("model", {"state": str, "tags": set[str]}, reset, tags=[])(state="")
    assert plain(ticket) == {"state": "new", "tags": []}
    ticket.state = "used"
    with pytest.raises(WrongType, match="changes the stored `state`"):
        pack_value(ticket)


class Tagged(pydantic.BaseModel):
    tags: set[str] = []


@pydantic.dataclasses.dataclass(frozen=True, slots=True)
class Labelled:
    tags: set[str] = ()


@pytest.mark.parametrize("inner", [Tagged, Labelled])
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_default_of_another_type_is_stored_inside_any_record(library, inner):
    cls = make_class(library, {"items": dict[str, list[inner]]})
    value = cls(items={"a": [inner()]})
    assert read(value, cls).items["a"][0].tags == set()
    assert value.items["a"][0].tags != set()


def test_a_nested_dict_keeps_the_fields_that_its_class_lacks(store):
    store.put("customer", {"address": {"city": "Oslo", "floor": 3}})
    moved = {"address": {"city": "Rome"}}
    store.update("customer", lambda old: old.model_copy(update=moved), type=Customer)
    assert store.get("customer")["address"] == {"city": "Rome", "zip_code": None, "floor": 3}


def test_a_table_indexes_and_returns_the_validated_record(db):
    customers = recipes.table(db, "patched", type=Customer, unique=["mail"])
    customers.build()
    customers.put(Customer())
    changed = customers.update(1, lambda old: old.model_copy(update={"mail": "A@B"}))
    assert changed == customers.find("mail", "a@b") == Customer(mail="a@b")


def test_a_valid_value_is_not_copied_or_validated_again():
    seen = []
    cls = make_class("model", {"name": after(str, lambda name: seen.append(name) or name)})
    pack_value(cls.model_construct(name="a"))
    assert seen == ["a"]
