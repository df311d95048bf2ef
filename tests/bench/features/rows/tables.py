"""Tables with a unique and a sorted index.

The rows of one size share their table, so those that only read it come first.
"""

from dataclasses import astuple, dataclass, replace
from typing import Any, Final

from kvstore import Client, keys, recipes
from tests.bench.features.peers import Sqlite
from tests.bench.features.stores import OURS, SQLITE
from tests.bench.features.subject import Subject
from tests.bench.features.trial import Trial

TABLES: Final = Subject("tables")


@dataclass
class User:
    id: int
    email: str
    city: str
    visits: int = 0


def _user(number: int) -> User:
    return User(number, f"{number}@example.org", f"city {number % 2}")


def _declared(db: Client, name: str) -> recipes.Table[User]:
    return recipes.table(db, name, type=User, unique=["email"], index=["city"])


def _unindexed(db: Client, t: Trial, name: str) -> recipes.Table[User]:
    t.fill({keys.join(name, number): _user(number) for number in range(t.size)})
    return _declared(db, name)


def _table(db: Client, t: Trial) -> recipes.Table[User]:
    name = f"users{t.size}"
    if db.get(keys.join(name, 0)) is None:
        _unindexed(db, t, name).build()
    return _declared(db, name)


def _new_users(t: Trial) -> list[User]:
    """Return `size` records that no earlier call of the trial has had."""
    return [*map(_user, range(t.calls * t.size, (t.calls + 1) * t.size))]


def _create(db: Sqlite, t: Trial, name: str) -> None:
    users = [astuple(_user(number)) for number in range(t.size)]
    db.sql.execute(f"create table {name} (id integer primary key, email, city, visits)")
    db.transact(lambda _: db.sql.executemany(f"insert into {name} values (?, ?, ?, ?)", users))


def _index(db: Sqlite, name: str) -> None:
    db.sql.execute(f"create unique index {name}_email on {name} (email)")
    db.sql.execute(f"create index {name}_city on {name} (city)")


def _sql_table(db: Sqlite, t: Trial) -> None:
    _create(db, t, t.name)
    _index(db, t.name)


def _select(db: Sqlite, name: str, condition: str, *values: Any) -> list[User]:
    return [User(*row) for row in db.sql.execute(f"select * from {name} where {condition}", values)]


@TABLES.row("find one of {} records", 100, *OURS)
def find(db: Client, t: Trial) -> None:
    users = _table(db, t)
    t.expect(t.time(lambda: users.find("email", "7@example.org")), _user(7))


@TABLES.also(SQLITE)
def select(db: Sqlite, t: Trial) -> None:
    _sql_table(db, t)
    t.expect(t.time(lambda: _select(db, t.name, "email = ?", "7@example.org")), [_user(7)])


@TABLES.row("page of 20 of {} records", 100, *OURS)
def page(db: Client, t: Trial) -> None:
    users = _table(db, t)
    found, _ = t.time(lambda: users.page("city", "city 1", limit=20))
    t.expect(found, [*map(_user, range(1, 40, 2))])


@TABLES.also(SQLITE)
def select_page(db: Sqlite, t: Trial) -> None:
    _sql_table(db, t)
    found = t.time(lambda: _select(db, t.name, "city = ? order by id limit 20", "city 1"))
    t.expect(found, [*map(_user, range(1, 40, 2))])


@TABLES.row("get {} records in a call", 100, *OURS)
def get_many(db: Client, t: Trial) -> None:
    users = _table(db, t)
    found = t.time(lambda: users.get_many(range(t.size)))
    t.expect([*found.values()], [*map(_user, range(t.size))])


@TABLES.also(SQLITE)
def select_many(db: Sqlite, t: Trial) -> None:
    _sql_table(db, t)
    condition = f"id in ({','.join('?' * t.size)})"
    found = t.time(lambda: _select(db, t.name, condition, *range(t.size)))
    t.expect(found, [*map(_user, range(t.size))])


@TABLES.row("scan half of {} records", 100, *OURS)
def scan(db: Client, t: Trial) -> None:
    users = _table(db, t)
    t.expect(t.time(lambda: [*users.scan("city", "city 1")]), [*map(_user, range(1, t.size, 2))])


@TABLES.also(SQLITE)
def select_half(db: Sqlite, t: Trial) -> None:
    _sql_table(db, t)
    found = t.time(lambda: _select(db, t.name, "city = ? order by id", "city 1"))
    t.expect(found, [*map(_user, range(1, t.size, 2))])


@TABLES.row("count half of {} records", 100, *OURS)
def count(db: Client, t: Trial) -> None:
    users = _table(db, t)
    t.expect(t.time(lambda: users.count("city", "city 1")), t.size // 2)


@TABLES.also(SQLITE)
def select_count(db: Sqlite, t: Trial) -> None:
    _sql_table(db, t)
    query = f"select count(*) from {t.name} where city = ?"
    t.expect(t.time(lambda: db.sql.execute(query, ["city 1"]).fetchone()), (t.size // 2,))


@TABLES.row("add to a table of {} records", 100, *OURS)
def add(db: Client, t: Trial) -> None:
    users = _table(db, t)
    t.time(lambda: users.put(_user(t.size + t.calls)))
    t.expect(users.find("email", _user(t.size).email), _user(t.size))


@TABLES.also(SQLITE)
def insert_in_sql(db: Sqlite, t: Trial) -> None:
    _sql_table(db, t)
    statement = f"insert into {t.name} values (?, ?, ?, ?)"
    t.time(lambda: db.sql.execute(statement, [*vars(_user(t.size + t.calls)).values()]))
    t.expect(len(_select(db, t.name, "id >= ?", t.size)), t.calls)


@TABLES.row("insert into a table of {} records", 100, *OURS)
def insert(db: Client, t: Trial) -> None:
    users = _table(db, t)
    first = 10**9  # above the ids of the row before
    t.time(lambda: users.insert(_user(first + t.calls)))
    t.expect(users.find("email", _user(first).email), _user(first))


TABLES.also(SQLITE)(insert_in_sql)


@TABLES.row("put {} records in a call", 100, *OURS)
def put_many(db: Client, t: Trial) -> None:
    users = _declared(db, t.name)
    users.build()
    t.time(lambda: users.put_many(_new_users(t)))
    t.expect(users.count("email"), t.calls * t.size)


@TABLES.also(SQLITE)
def insert_many(db: Sqlite, t: Trial) -> None:
    def put(_: object) -> None:
        rows = [[*vars(user).values()] for user in _new_users(t)]
        db.sql.executemany(f"insert or replace into {t.name} values (?, ?, ?, ?)", rows)

    _sql_table(db, t)
    db.sql.execute(f"delete from {t.name}")
    t.time(lambda: db.transact(put))
    t.expect(len(_select(db, t.name, "true")), t.calls * t.size)


@TABLES.row("update one of {} records", 100, *OURS)
def update(db: Client, t: Trial) -> None:
    users = _table(db, t)
    t.time(lambda: users.update(0, lambda user: replace(user, visits=user.visits + 1)))
    t.expect(users.get(0), replace(_user(0), visits=t.calls))


@TABLES.also(SQLITE)
def update_in_sql(db: Sqlite, t: Trial) -> None:
    _sql_table(db, t)
    t.time(lambda: db.sql.execute(f"update {t.name} set visits = visits + 1 where id = 0"))
    t.expect(_select(db, t.name, "id = 0"), [replace(_user(0), visits=t.calls)])


@TABLES.row("build two indexes of {} records", 100, *OURS)
def build(db: Client, t: Trial) -> None:
    made: list[recipes.Table[User]] = []
    t.time(
        lambda: made[-1].build(),
        before=lambda: made.append(_unindexed(db, t, f"{t.name}x{t.calls}")),
    )
    t.expect(made[-1].find("email", _user(t.size - 1).email), _user(t.size - 1))


@TABLES.also(SQLITE)
def create_index(db: Sqlite, t: Trial) -> None:
    t.time(
        lambda: _index(db, f"{t.name}x{t.calls}"),
        before=lambda: _create(db, t, f"{t.name}x{t.calls}"),
    )
    t.expect(len(db.sql.execute(f"pragma index_list({t.name}x0)").fetchall()), 2)
