"""The stores that run inside a program, behind one interface.

With durability "disk" each write is synced before it returns. With "os" it is only handed to the
operating system. Each call encodes its values: diskcache with pickle, the others with msgpack.
Each store is imported when it is opened, so that a script pays only for its own.
"""

from collections.abc import Callable
from itertools import islice
from typing import Any, Final

type Body = Callable[[Callable[[str], Any], Callable[[str, Any], object]], None]
"""The body of a transaction, which is called with the transaction's get and put."""


class Embedded:
    """An open store."""

    get: Callable[[str], Any]
    put: Callable[[str, Any], object]
    get_many: Callable[[list[str]], dict[str, Any]]
    put_many: Callable[[dict[str, Any]], object]
    transact: Callable[[Body], object]
    sorted_page: Callable[[str, int], list[Any]] | None = None
    """Takes the first key and a limit, and returns keys with their values."""
    close: Callable[[], object]

    def prepare_pages(self) -> None:
        """Reach the state that the store has after many sorted pages."""


class Ringkv(Embedded):
    """`kvstore.open`."""

    def __init__(
        self, path: str, durability: str, *, shared: bool = False, slot_count: int | None = None
    ) -> None:
        import kvstore

        db = kvstore.open(
            path, durability=durability, timeout=60, shared=shared, slot_count=slot_count
        )
        self._db = db
        self._shared_url = f"kv+file://{path}?durability={durability}" if shared else None
        self._has_one_slot = slot_count == 1
        self.get, self.put, self.close = db.get, db.put, db.close
        self.get_many, self.put_many = db.get_many, db.put_many
        self.transact = lambda body: db.transact(lambda tx: body(tx.get, tx.put))
        self.sorted_page = lambda start, limit: [*db.scan(ordered=True, start=start, limit=limit)]

    def prepare_pages(self) -> None:
        """Let the store build its ordered index. With one slot, it never has one."""
        from tests.bench.speed.indexing import make_embedded_index_ready, make_shared_index_ready

        if self._shared_url is not None:
            make_shared_index_ready(self._db, self._shared_url)
        elif not self._has_one_slot:
            make_embedded_index_ready(self._db)


class Diskcache(Embedded):
    """A cache of diskcache that evicts nothing."""

    def __init__(self, path: str, durability: str) -> None:
        from importlib import import_module

        synchronous = 2 if durability == "disk" else 1
        make = import_module("diskcache").Cache
        db = self._db = make(path, sqlite_synchronous=synchronous, eviction_policy="none")
        self.get, self.put, self.close = db.get, db.set, db.close
        self.get_many = lambda keys: {key: db.get(key) for key in keys}
        self.put_many = self._put_many
        self.transact = self._transact

    def _transact(self, body: Body) -> None:
        with self._db.transact():
            body(self.get, self.put)

    def _put_many(self, pairs: dict[str, Any]) -> None:
        with self._db.transact():
            for key, value in pairs.items():
                self.put(key, value)


class Sqlite(Embedded):
    """One table of `sqlite3`, with a write-ahead log."""

    def __init__(self, path: str, durability: str) -> None:
        import sqlite3

        from msgspec.msgpack import decode, encode

        db = sqlite3.connect(path, isolation_level=None)
        db.execute("pragma journal_mode=wal")
        db.execute(f"pragma synchronous={2 if durability == 'disk' else 1}")
        db.execute("create table if not exists kv (k text primary key, v) without rowid")

        def get(key: str) -> Any:
            return decode(db.execute("select v from kv where k=?", (key,)).fetchone()[0])

        def put(key: str, value: Any) -> None:
            db.execute("replace into kv values (?, ?)", (key, encode(value)))

        def put_many(pairs: dict[str, Any]) -> None:
            db.execute("begin immediate")
            with db:
                for key, value in pairs.items():
                    put(key, value)

        def transact(body: Body) -> None:
            db.execute("begin immediate")
            with db:
                body(get, put)

        def sorted_page(start: str, limit: int) -> list[Any]:
            rows = db.execute("select k, v from kv where k>=? order by k limit ?", (start, limit))
            return [(key, decode(value)) for key, value in rows]

        self.transact, self.sorted_page = transact, sorted_page
        self.get, self.put, self.put_many, self.close = get, put, put_many, db.close
        self.get_many = lambda keys: {key: get(key) for key in keys}


class Lmdb(Embedded):
    """LMDB. Without syncs a power cut may damage its file, so its "os" promises less."""

    def __init__(self, path: str, durability: str) -> None:
        from importlib import import_module

        from msgspec.msgpack import decode, encode

        db = import_module("lmdb").open(path, map_size=1 << 30, sync=durability == "disk")

        def get(key: str) -> Any:
            with db.begin() as transaction:
                return decode(transaction.get(key.encode()))

        def get_many(keys: list[str]) -> dict[str, Any]:
            with db.begin() as transaction:
                return {key: decode(transaction.get(key.encode())) for key in keys}

        def put_many(pairs: dict[str, Any]) -> None:
            with db.begin(write=True) as transaction:
                for key, value in pairs.items():
                    transaction.put(key.encode(), encode(value))

        def transact(body: Body) -> None:
            with db.begin(write=True) as transaction:
                body(
                    lambda key: decode(transaction.get(key.encode())),
                    lambda key, value: transaction.put(key.encode(), encode(value)),
                )

        def sorted_page(start: str, limit: int) -> list[Any]:
            with db.begin() as transaction:
                cursor = transaction.cursor()
                cursor.set_range(start.encode())
                return [(key.decode(), decode(value)) for key, value in islice(cursor, limit)]

        self.transact, self.sorted_page = transact, sorted_page
        self.get, self.get_many, self.put_many, self.close = get, get_many, put_many, db.close
        self.put = lambda key, value: put_many({key: value})


ONE_SLOT: Final = "ringkv, one slot"
SHARED: Final = "ringkv, shared"
STORES: Final[dict[str, Callable[[str, str], Embedded]]] = {
    "ringkv": Ringkv,
    ONE_SLOT: lambda path, durability: Ringkv(path, durability, slot_count=1),
    SHARED: lambda path, durability: Ringkv(path, durability, shared=True),
    "diskcache": Diskcache,
    "sqlite3": Sqlite,
    "LMDB": Lmdb,
}
