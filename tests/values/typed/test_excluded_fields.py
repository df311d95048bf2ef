"""A write never loses the value of a field that Pydantic leaves out."""

from typing import Any

import pydantic
import pytest

from kvstore import WrongType, recipes
from kvstore.values.codec import pack_value
from kvstore.values.unknown_fields.noting import lacking
from tests.values.typed.test_hooks import make_class, plain


class User(pydantic.BaseModel):
    id: int = 1
    name: str = "Ada"
    secret: str | None = pydantic.Field(None, exclude=True)


class OpenUser(User, extra="allow"):
    pass


class Team(pydantic.BaseModel):
    members: list[User]


@pytest.fixture(autouse=True)
def fresh_process():
    yield
    lacking.clear()


@pytest.mark.parametrize("library", ["model", "pydantic dataclass"])
@pytest.mark.parametrize("keep", [None, []])
@pytest.mark.parametrize(
    "options",
    [{"exclude": True}, {"exclude_if": lambda secret: secret.startswith("$")}],
    ids=["always", "if"],
)
def test_only_the_default_may_be_left_out(library, keep, options):
    cls = make_class(library, {"secret": str}, keep=keep, secret=pydantic.Field("$", **options))
    assert plain(cls()) == {}
    with pytest.raises(WrongType, match=r"omits `secret`.*private attribute"):
        pack_value(cls(secret="$hash"))


@pytest.mark.parametrize("keep", [None, []])
def test_a_required_field_may_not_be_left_out(keep):
    cls = make_class("model", {"secret": str}, keep=keep, secret=pydantic.Field(exclude=True))
    with pytest.raises(WrongType, match=r"omits `secret`.*private attribute"):
        pack_value(cls(secret="hash"))


def test_a_field_that_a_hook_derives_may_be_left_out():
    def derive(self):
        self.size = len(self.name)

    size = pydantic.Field(0, exclude=True)
    cls = make_class("model", {"name": str, "size": int}, derive, size=size)
    assert plain(cls(name="Ada")) == {"name": "Ada"}


def test_a_reference_to_the_parent_is_named():
    class Folder(pydantic.BaseModel):
        children: list[Folder] = []
        parent: Any = pydantic.Field(None, exclude=True)

        def model_post_init(self, _):
            for child in self.children:
                child.parent = self

    with pytest.raises(WrongType, match=r"omits `parent`.*`\$\.children\[0\]`"):
        pack_value(Folder(children=[Folder(), Folder()]))


CHANGES = {
    "another field": lambda user: user.model_copy(update={"name": "Bea"}),
    "the default": lambda user: user.model_copy(update={"secret": None}),
    "a new instance": lambda user: type(user)(name="Bea"),
}


@pytest.mark.parametrize("cls", [User, OpenUser])
@pytest.mark.parametrize("change", CHANGES)
def test_a_stored_value_is_not_erased(db, cls, change):
    stored = {"id": 1, "name": "Ada", "secret": "hash"}
    db.put("user", stored)
    with pytest.raises(WrongType, match="`secret`"):
        db.update("user", CHANGES[change], type=cls)
    with pytest.raises(WrongType, match="`secret`"):
        db.put("user", CHANGES[change](db.get("user", type=cls)))
    assert db.get("user") == stored


def test_a_nested_value_is_not_erased(db):
    db.put("team", {"members": [{"secret": "hash"}]})
    with pytest.raises(WrongType, match="`secret`"):
        db.update("team", lambda _: Team(members=[User(name="Bea")]), type=Team)


def test_a_value_under_an_alias_is_not_erased(db):
    cls = make_class("model", {"secret": str}, secret=pydantic.Field("", exclude=True, alias="pw"))
    db.put("user", {"pw": "hash"})
    with pytest.raises(WrongType, match="`secret`"):
        db.update("user", lambda _: cls(), type=cls)


def test_a_table_refuses_until_the_value_is_removed_on_purpose(db):
    earlier = pydantic.create_model("User", id=(int, ...), secret=(str | None, None))
    recipes.table(db, "hidden", type=earlier).put_many(
        [earlier(id=1, secret="hash"), earlier(id=2)]
    )
    users = recipes.table(db, "hidden", type=User)
    users.put(User(id=2))
    with pytest.raises(WrongType, match="`secret`"):
        users.put(User(id=1))
    assert users.get(1).secret == "hash"
    users.migrate(lambda user: user | {"secret": None})
    users.put(User(id=1))
    assert users.get(1) == User(id=1)
