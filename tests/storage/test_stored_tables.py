"""Today's code reads and continues a table of each format, which `stores/tables.py` has written."""

import tarfile
from dataclasses import replace
from uuid import UUID

import pytest

import kvstore
from kvstore import recipes
from kvstore.recipes import Duplicate, IndexNotReady
from tests.storage.stores.tables import MEMBERS, PRICES, Price, members, prices
from tests.storage.test_formats import STORES
from tests.support.waiting import WAIT_S


@pytest.mark.parametrize("name", ["table-1", "programs-0.13", "table-2", "table-2-marks"])
def test_a_stored_table_is_read_and_continued(name, tmp_path):
    with tarfile.open(STORES / f"{name}.tar.xz") as archive:
        archive.extractall(tmp_path)
    first, second, third = MEMBERS
    number = 2 if name.startswith("table-2") else 1
    with kvstore.open(tmp_path / name, durability="os", timeout=WAIT_S) as db:
        table = members(db, "team")
        assert table.find("email", first.email) == first
        assert table.page("city+joined", "New York").records == [first, second]
        assert table.page("team+born", third.team, start=third.born).records == [third]
        assert table.page("paid+score", False, first.score).records == [first]
        with pytest.raises(Duplicate):
            table.put(replace(second, email=third.email))
        with pytest.raises(IndexNotReady):
            table.find("team", third.team)
        table.migrate(lambda stored: stored | {"team": str(UUID(int=10 + stored["id"]))})
        table.build()
        assert table.find("team", UUID(int=13)).id == 3
        assert table.repair() == 0
        assert db.count("member.index:") == 14
        assert db.get("member.table")["format"] == number
        table.convert()
        assert table.page("city+joined", "New York").records == [*table.get_many([1, 2]).values()]
        assert (table.repair(), db.count("member.index:")) == (0, 14)
        if number == 2:
            assert [*prices(db).scan("amount")] == PRICES
            assert prices(db).repair() == 0


def test_a_stored_mark_is_used_and_a_new_index_deletes_it(tmp_path):
    with tarfile.open(STORES / "table-2-marks.tar.xz") as archive:
        archive.extractall(tmp_path)
    with kvstore.open(tmp_path / "table-2-marks", durability="os", timeout=WAIT_S) as db:
        (mark,) = dict(db.scan("price.table{"))
        prices(db).put(PRICES[0])
        assert [*dict(db.scan("price.table{"))] == [mark]
        recipes.table(db, "price", type=Price, index=["amount", "amount+id"]).build()
        assert mark not in dict(db.scan("price.table{"))
