"""The table of docs/use/recipes.md says which prefixes a token needs. Nothing may use others."""

import re
from itertools import takewhile

import pytest

import kvstore
from kvstore import models, recipes
from tests.support.paths import ROOT

PAGE = ROOT / "docs/use/recipes.md"


def hold(thing):
    with thing:
        pass


def work(db, folder):
    jobs = recipes.queue(db, "a")
    jobs.put(1)
    hold(jobs.take())


def publish(db, folder):
    (folder / "weights").write_bytes(b"1")
    registry = models.Registry(db)
    registry.publish("digits", folder)
    registry.clean()


USES = {
    "`lock`": lambda db, _: hold(recipes.lock(db, "a")),
    "`election`": lambda db, _: hold(recipes.election(db, "a", "me")),
    "`lease`, `announce`": lambda db, _: hold(recipes.announce(db, "your key")),
    "`semaphore`": lambda db, _: hold(recipes.semaphore(db, "a", 1)),
    "`queue`": work,
    "`rate_limit`": lambda db, _: recipes.rate_limit(db, "a", 1, 60).allow(),
    "[models](models.md)": publish,
}


@pytest.mark.parametrize("name", USES)
def test_the_page_names_each_prefix(name, tmp_path):
    (row,) = (line for line in PAGE.read_text().splitlines() if line.startswith(f"| {name} |"))
    named = (*re.findall(r"`(\w\S*:)`", row), "your key")
    (tmp_path / "files").mkdir()
    with kvstore.open(tmp_path / "store", durability="os") as db, db.watch() as changes:
        USES[name](db, tmp_path / "files")
        db.put("the end", 1)
        used = {event.key for event in takewhile(lambda event: event.key != "the end", changes)}
    assert used
    assert {key for key in used if not key.startswith(named)} == set()
