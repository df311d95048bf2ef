"""Tables during deployments: failed builds, changed classes, other tables, and the old format."""

import asyncio
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel, ConfigDict, StringConstraints, field_validator

import kvstore
from kvstore import BadRequest, keys, recipes
from kvstore.recipes import Duplicate, IndexNotReady
from tests.support.tables import (
    New,
    Old,
    as_in_0_13,
    assert_indexes_match,
    bypass,
    new_code,
    old_code,
)
from tests.support.waiting import WAIT_S


@pytest.fixture
def db():
    with kvstore.open(":memory:", timeout=WAIT_S, slot_count=4) as db:
        yield db


def interrupt(_):
    raise KeyboardInterrupt


def running_release(db, records=3):
    users = old_code(db)
    users.convert()
    for number in range(records):
        users.put(Old(number, f"e{number}", "Rome"))
    return users


def with_unique_plan(db):
    return recipes.table(db, "user", type=New, unique=["email", "plan"], index=["city"])


def test_a_failed_build_leaves_none_of_its_indexes(db):
    running = running_release(db)
    before = db.get("user.table")
    with pytest.raises(IndexNotReady, match="with `migrate`") as raised:
        with_unique_plan(db).build()
    assert len(raised.value.problems) == 2
    assert (db.get("user.table"), db.count("user.index:")) == (before, 0)
    running.put(Old(7, "e1", "Rome"))


def test_a_failed_first_build_leaves_plain_keys(db):
    db.put("user:junk", 1)
    with pytest.raises(IndexNotReady):
        new_code(db).build()
    db.put("user:junk", 2)
    assert dict(db.scan()) == {"user:junk": 2}


def test_the_indexes_of_a_killed_builder_refuse_no_write_of_other_code(db):
    running = running_release(db, 1)
    with pytest.raises(KeyboardInterrupt):
        with_unique_plan(db).build(on_progress=interrupt)
    with pytest.raises(IndexNotReady):
        with_unique_plan(db).put(New(5, "e5", "Rome"))
    for number in range(1, 30):  # each slot gets a mark in between
        running.put(
            Old(
                number,
                f"e{number}" if number < 25 else "e1",
                "x" * 5_000 if number == 20 else "Rome",
            )
        )
    assert db.get("user.table")["indexes"] == []
    running.build()
    assert (db.count("user:"), db.count("user.index:")) == (30, 0)


def test_a_build_fails_if_other_code_writes_a_duplicate_behind_it(db):
    running = running_release(db)
    with pytest.raises(IndexNotReady, match=r"dropped during its build.*'user:0+7'"):
        new_code(db).build(on_progress=lambda _: running.put(Old(7, "e1", "Rome")))
    assert db.count("user.index:") == 0
    running.delete(7)
    new_code(db).build()
    assert_indexes_match(db)


def test_the_next_build_finishes_an_interrupted_drop(db, monkeypatch):
    new_code(db).build()
    new_code(db).put(New(1, "a", "Rome"))
    with monkeypatch.context() as patch:
        patch.setattr(type(db), "delete_prefix", lambda *_: interrupt(0))
        with pytest.raises(KeyboardInterrupt):
            old_code(db).drop("email")
    old_code(db).build()
    assert db.count("user.index:email:") == 0


class Plain(BaseModel):
    __keep_stored__ = ()
    id: int
    email: str


class WithValidator(Plain):
    @field_validator("email")
    @classmethod
    def lowered(cls, email):
        return email.lower()


class WithAnnotation(Plain):
    email: Annotated[str, AfterValidator(str.lower)]


class WithConstraint(Plain):
    email: Annotated[str, StringConstraints(to_lower=True)]


class WithConfiguration(Plain):
    model_config = ConfigDict(str_to_lower=True)


@dataclass
class Stripping:
    __keep_stored__ = ()
    id: int
    email: str

    def __post_init__(self):
        self.email = self.email.strip()


class Lowering(Stripping):
    def __post_init__(self):
        self.email = self.email.strip().lower()


class Undeclared(WithValidator):
    """Without the declaration, this class cannot read a record that its validator changes."""

    __keep_stored__ = None


class WithInit(Plain):
    def __init__(self, **fields):
        super().__init__(**fields | {"email": fields["email"].lower()})


class KeepingB(Stripping):
    def __post_init__(self):
        self.email = self.email.replace("B", "b")


class KeepingA(Stripping):
    def __post_init__(self):
        self.email = self.email.replace("A", "a")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (Plain, WithValidator),
        (Plain, WithAnnotation),
        (Plain, WithConstraint),
        (Plain, WithConfiguration),
        (Plain, Undeclared),
        (Plain, WithInit),
        (Stripping, Lowering),
        (KeepingB, KeepingA),
    ],
)
def test_a_class_that_reads_a_field_differently_waits_for_the_migration(db, before, after):
    old, new = (recipes.table(db, "user", type=kind, unique=["email"]) for kind in (before, after))
    old.build()
    old.put(before(id=1, email="Ada"))
    for refused in (
        lambda: new.find("email", "ada"),
        new.build,
        lambda: new.put(after(id=2, email="ada")),
        lambda: new.count("email"),
    ):
        with pytest.raises(IndexNotReady):
            refused()
    old.build()
    assert old.find("email", "Ada").id == 1
    new.migrate(lambda stored: stored | {"email": stored["email"].lower()})
    new.build()
    with pytest.raises(Duplicate):
        new.put(after(id=2, email="ada"))
    assert old.find("email", "ada").id == 1


@pytest.mark.parametrize("text", ["2026-01-01T00:00:00Z", "yesterday"])
def test_text_that_becomes_a_datetime_is_noticed_also_in_a_table_of_0_13(db, text):
    @dataclass
    class Later:
        id: int
        city: datetime
        score: float | None = None

    as_in_0_13(db)
    new_code(db).put(New(1, None, text))
    later = recipes.table(db, "user", type=Later, index=["city+score"])
    for refused in later.build, lambda: later.page("city+score"):
        with pytest.raises(IndexNotReady):
            refused()
    assert new_code(db).count("city+score", text) == 1, "the running release goes on"
    later.migrate(lambda stored: stored | {"city": datetime(2026, 1, 1, tzinfo=UTC)})
    later.build()
    assert later.count("city+score", start=datetime(2025, 1, 1, tzinfo=UTC)) == 1


def test_a_build_checks_an_index_that_another_class_has_finished_meanwhile(db):
    @dataclass
    class Other(New):
        def __post_init__(self):
            pass

    def build_the_other(_):
        new_code(db).build()

    running_release(db)
    recipes.table(db, "user", type=New, unique=["email"]).build()
    other = recipes.table(db, "user", type=Other, unique=["email"], index=["plan"])
    other.build(on_progress=build_the_other)
    assert other.count("plan") == 3


def test_a_new_index_keeps_no_entry_that_a_writer_with_an_old_mark_has_left(db, monkeypatch):
    running = running_release(db, 0)
    for _ in range(3):
        running.put(Old(1, "a", "Rome"))
    with monkeypatch.context() as patch:
        patch.setattr(type(db), "delete_prefix", lambda *_: interrupt(0))
        with pytest.raises(KeyboardInterrupt):
            new_code(db).build()
    running.put_many([Old(1, "b", "Oslo"), Old(2, "c", "Oslo")])  # this checks the definition
    running.delete(1)
    new_code(db).build()
    assert_indexes_match(db)


def test_a_build_with_nothing_to_do_takes_one_read(db, monkeypatch):
    def counted(sends, deadline):
        requests.extend(send.frame for send in sends)
        return exchange(sends, deadline)

    running_release(db)
    new_code(db).build()
    requests, exchange = [], db._driver.transport.exchange
    monkeypatch.setattr(db._driver.transport, "exchange", counted)
    new_code(db).build()
    old_code(db).build()
    assert [[op.key for op in request.ops] for request in requests] == [[b"user.table"]] * 2


@pytest.mark.parametrize(
    "names", [("order", "order:item"), ("search", "search.index"), ("a", "a.index:b")]
)
@pytest.mark.parametrize("order", [1, -1])
def test_two_tables_cannot_overlap(db, names, order):
    first, second = (recipes.table(db, name, type=Old, index=["city"]) for name in names[::order])
    first.build()
    before = dict(db.scan())
    with pytest.raises(BadRequest, match="would overlap"):
        second.build()
    assert dict(db.scan()) == before
    first.put(Old(1, None, "Rome"))


async def test_two_overlapping_tables_cannot_be_built_at_once():
    async with kvstore.open_async(":memory:", timeout=WAIT_S) as db:
        builds = (recipes.table(db, name, type=Old).build() for name in ("order:item", "order"))
        errors = await asyncio.gather(*builds, return_exceptions=True)
        assert await db.count() == errors.count(None) < 2


def test_a_table_does_not_take_over_other_keys(db):
    db.put("user:1:avatar", b"")
    with pytest.raises(BadRequest, match="'user:1:avatar' cannot be a record"):
        old_code(db).build()


def test_names_that_only_look_alike_are_valid(db):
    @dataclass
    class Page:
        id: str

    db.put("shop.table", "oak")
    db.put("shop:customer:my.table", Page("my.table"))
    for name in "shop:customer", "shop:customers", "shop:customer.indexer", "shop:order":
        recipes.table(db, name, type=Page).build()
    db.put("shop:open", True)


def test_a_table_is_converted_beside_writers_and_cursors(db, monkeypatch):
    def write(done):
        writer.put(New(100 + done, f"n{done}", "Oslo"))
        writer.update(done % 20, lambda user: replace(user, plan="pro"))
        assert writer.count("city+score", "Rome") == 20

    monkeypatch.setattr("kvstore.recipes.sync.batches.BATCH_KEYS_MAX", 24)
    as_in_0_13(db)
    writer = new_code(db)
    writer.build()
    writer.put_many(New(n, f"e{n}", "Rome") for n in range(20))
    first, cursor = writer.page("city+score", "Rome", limit=7)
    with pytest.raises(KeyboardInterrupt):
        old_code(db).convert(on_progress=interrupt)
    old_code(db).convert(on_progress=write)
    rest, _ = writer.page("city+score", "Rome", cursor=cursor)
    assert [user.id for user in first + rest] == [*range(20)]
    assert all(key.endswith("}") for key, _ in db.scan("user.index:plan:"))
    assert_indexes_match(db)


def test_a_table_of_format_1_gets_no_marks_and_no_decimal_index(db):
    from decimal import Decimal

    @dataclass
    class Paying(New):
        paid: Decimal = Decimal(0)

    as_in_0_13(db)
    paying = recipes.table(db, "user", type=Paying, index=["paid"])
    with pytest.raises(BadRequest, match=r"call its convert\(\)"):
        paying.build()
    for number in range(20):
        paying.put(Paying(number, None, "Rome"))
    assert db.count("user.table{") == 0
    paying.convert()
    assert paying.count("paid", 0) == 20


def test_the_first_build_gives_the_entries_of_0_13_the_expiry_of_their_records(db):
    key = keys.join("user", 1)
    as_in_0_13(db)
    new_code(db).put(New(1, "private", "Rome"))
    bypass(db, {key: db.get(key)}, ttl=3_600)
    new_code(db).build()
    expiries = [db.get_entry(entry).expires_at for entry, _ in db.scan("user.index:")]
    assert expiries == [db.get_entry(key).expires_at] * 3
