"""Store a table in today's format: ``python -m tests.storage.stores.tables``.

Never write an archive again to make a test pass: users have the old data.
"""

import tarfile
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import UUID

import kvstore
from kvstore import keys, recipes
from kvstore.recipes.tables.definition import FORMAT
from tests.storage.stores.make import anonymous


@dataclass
class Member:
    id: int
    email: str | None
    city: str
    joined: datetime
    team: UUID
    born: date | None = None
    score: float = -0.5
    paid: bool = False


MEMBERS = [
    Member(1, "a+{b}@é.org", "New York", datetime(1969, 7, 20, tzinfo=UTC), UUID(int=1)),
    Member(2, None, "New York", datetime(2026, 1, 5, 1, 2, 3, 4, UTC), UUID(int=1), score=7.0),
    Member(
        3, "c", "Rome", datetime(2026, 1, 5, tzinfo=UTC), UUID(int=2), date(1990, 1, 2), paid=True
    ),
]


@dataclass
class Price:
    id: str
    amount: Decimal


PRICES = [Price("a", Decimal("-2.5")), Price("b:{c}", Decimal("9.90")), Price("", Decimal("1E+2"))]
"""Since format 2."""


def prices(db):
    return recipes.table(db, "price", type=Price, index=["amount"])


def members(db, *unique):
    index = ["city+joined", "team+born", "paid+score"]
    return recipes.table(db, "member", type=Member, unique=["email", *unique], index=index)


def write(db):
    members(db).build()
    for member in MEMBERS:
        members(db).put(member)
    members(db).migrate(lambda stored: {n: v for n, v in stored.items() if v != Member.score})
    assert "score" not in db.get(keys.join("member", 1))
    with suppress(KeyboardInterrupt):  # this index stays unready, and has a duplicate
        members(db, "team").build(on_progress=interrupt)
    prices(db).build()
    prices(db).put_many(PRICES)
    prices(db).put(PRICES[0])  # creates a mark, which `table-2` lacks and `table-2-marks` has


def interrupt(_):
    raise KeyboardInterrupt


def main():
    name = f"table-{FORMAT}"
    with TemporaryDirectory() as folder:
        with kvstore.open(folder) as db:
            write(db)
        with tarfile.open(Path(__file__).with_name(f"{name}.tar.xz"), "w:xz") as archive:
            archive.add(folder, name, filter=anonymous)


if __name__ == "__main__":
    main()
