"""The manual's recipe for changing a class can be repeated, and passes a type checker."""

import subprocess
import sys
from functools import partial

import pytest

import kvstore
from tests.support.doc_blocks import BLOCK, in_python
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S


def setup_and_recipe():
    page = (ROOT / "docs/use/typed-values.md").read_text()
    section = page.partition("## Change a class")[2]
    return BLOCK.search(page)["source"], BLOCK.search(section)["source"]


def test_a_second_run_changes_nothing(monkeypatch):
    setup, recipe = setup_and_recipe()
    session = {"__name__": "__main__"}
    with kvstore.open(":memory:", timeout=WAIT_S) as db:
        monkeypatch.setattr(kvstore, "connect", lambda: db)
        in_python(setup, session)
        db.put("flag:dark", db.get("flag:dark"), ttl=3_600)
        before = db.get_entry("flag:dark")
        in_python(recipe, session)
        migrated = db.get_entry("flag:dark")
        assert migrated.value == {"percent": 100, "since": "2026-01-05"}
        assert migrated.expires_at == before.expires_at
        in_python(recipe, session)
        assert db.get_entry("flag:dark") == migrated
        db.transact(partial(session["migrate"], "flag:deleted"))
        assert db.count() == 1


@pytest.mark.long
@pytest.mark.longest
def test_mypy_accepts_the_recipe():
    pytest.importorskip("mypy")
    command = [sys.executable, "-m", "mypy", "--config-file=", "--strict"]
    command += ["--follow-imports=silent", "-c", "".join(setup_and_recipe())]
    subprocess.run(command, cwd=ROOT, check=True)
