"""`cached` restores the results that numpy, dateutil and SQLModel make."""

from datetime import date

import pytest

from kvstore import recipes

pytestmark = pytest.mark.libraries


def from_cache(db, result, kind=None):
    db.delete_prefix("cache:result:")
    function = recipes.cached(db, ttl=600, name="result", type=kind)([result].pop)
    function()
    return function()  # a second run would raise


def test_numbers_of_numpy(db):
    numpy = pytest.importorskip("numpy")
    for result, kind in [
        (numpy.mean([1, 2]), float),
        (numpy.int64(3), int),
        (numpy.int64(3), float),
        ({"a": [numpy.float32(0.1), numpy.float64("nan"), numpy.True_, numpy.str_("a")]}, None),
    ]:
        assert repr(from_cache(db, result, kind)) == repr(result)


def test_utc_of_dateutil(db):
    result = pytest.importorskip("dateutil.parser").isoparse("2030-01-31T12:00:00Z")
    assert repr(from_cache(db, result)) == repr(result)


def test_rows_of_sqlmodel(db):
    sqlmodel = pytest.importorskip("sqlmodel")

    class Hero(sqlmodel.SQLModel, table=True):
        id: int | None = sqlmodel.Field(None, primary_key=True)
        born: date

    class Team(sqlmodel.SQLModel):
        __keep_stored__ = ()
        heroes: list[Hero]

    engine = sqlmodel.create_engine("sqlite://")
    Hero.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        row = Hero(born=date(2030, 1, 2))
        assert from_cache(db, row, Hero).model_dump() == row.model_dump()
        session.add(row)
        session.commit()  # expires the columns
        assert from_cache(db, row, Hero).id == 1
    with sqlmodel.Session(engine) as session:
        rows = session.exec(sqlmodel.select(Hero)).all()
    engine.dispose()
    assert from_cache(db, rows, list[Hero])[0].born == date(2030, 1, 2)
    assert from_cache(db, Team(heroes=rows), Team).heroes[0].born == date(2030, 1, 2)
