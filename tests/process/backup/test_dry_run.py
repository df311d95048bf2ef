"""`restore --dry-run` writes nothing and predicts the restore. Both warn if no key is selected."""

import json
import time

import pytest

from kvstore.backup import preview
from kvstore.models import Registry
from tests.support.clocks import told_time
from tests.support.cluster_processes import command_here

pytestmark = pytest.mark.long


@pytest.fixture
def run(node_url, tmp_path):
    def run(command, *options, status=0):
        done = command_here(command, str(tmp_path / "saved"), *options, url=node_url)
        assert done.returncode == status, done.stderr
        return done

    return run


def versions(db):
    return {key: db.get_entry(key).version for key, _ in db.scan()}


def dry_run(run, *options):
    return json.loads(run("restore", "--dry-run", "-o", "json", *options).stdout)


@pytest.mark.parametrize(
    "options",
    ["--keep-existing", "--replace", "--exact --yes", "--exact --yes --prefix a: --into old:"],
)
def test_a_dry_run_writes_nothing_and_predicts_the_restore(node_db, run, options, tmp_path):
    db = node_db
    models = Registry(db, cache=tmp_path / "cache")
    models.publish("chat", {"weights": b"1"})
    db.put_many({"a:1": 1, "a:2": bytes(1_100_000), "b:1": 3, b"\xff": 4, "fence:{f}": 1})
    run("backup")
    models.delete_model("chat")
    db.delete_many(["a:2", b"\xff"])
    db.put_many({"a:1": "newer", "a:3": 5, "old:a:1": 6, "old:a:9": 7, "fence:{g}": 1})
    before = versions(db)

    predicted = dry_run(run, *options.split())
    assert versions(db) == before

    run("restore", *options.split())
    after = versions(db)
    assert predicted["created"] == len(after.keys() - before.keys())
    assert predicted["deleted"] == len(before.keys() - after.keys())
    assert predicted["overwritten"] == sum(after[k] != before[k] for k in after if k in before)


def test_the_largest_prefixes_are_listed_with_examples(node_db, run, monkeypatch):
    monkeypatch.setattr(preview, "GROUPS_MAX", 2)
    keys = ["user:1", "user:2", "user:3", "user:4:cart", "img/a", "img/b", "x:1", "y:1"]
    node_db.put_many(dict.fromkeys(keys, 0))
    run("backup")
    node_db.delete_many(keys)
    node_db.put("later", 1)
    assert run("restore", "--dry-run", "--exact").stdout.splitlines() == [
        "PREFIX    WOULD-BE  KEYS  EXAMPLES",
        "'user:'   created   4     'user:1', 'user:2', 'user:3'",
        "'img/'    created   2     'img/a', 'img/b'",
        "(others)  created   2     -",
        "''        deleted   1     'later'",
    ]
    assert dry_run(run, "--prefix", "user:4")["prefixes"] == [
        {"prefix": "user:4:", "change": "created", "keys": 1, "examples": ["user:4:cart"]}
    ]
    assert run("restore", "--dry-run", "-o", "name").stdout.split() == ["img/", "user:"]
    assert "requires --dry-run" in run("restore", "-o", "json", status=2).stderr


def test_expired_keys_would_not_be_created(node_db, run, monkeypatch):
    node_db.put("session:1", 1, ttl=600)
    run("backup")
    node_db.delete("session:1")
    monkeypatch.setattr(preview, "cluster_time", told_time(time.time() + 700))
    predicted = dry_run(run)
    assert predicted["expired"] == 1
    assert predicted["created"] == 0


def test_a_dry_run_reports_damage(node_db, run, tmp_path):
    node_db.put("a", 1)
    run("backup")
    for path in (tmp_path / "saved").glob("*/*"):
        path.unlink()
    assert "is damaged" in run("restore", "--dry-run", status=2).stderr


@pytest.mark.parametrize("options", ["", "--dry-run", "--exact --yes", "--exact --dry-run"])
def test_a_restore_that_selects_no_key_warns(node_db, run, options):
    warning = "has no keys with the prefix"
    node_db.put("{user:1}:name", "Ada")
    run("backup")
    node_db.delete("{user:1}:name")
    said = run("restore", "--prefix", "user:", *options.split()).stderr
    assert said.count(warning) == 1
    assert "--name" in said
    assert "--prefix '{user:'" in said
    assert warning not in run("restore", "--prefix", "{user:", *options.split()).stderr


def test_an_empty_prefix_needs_all_except_in_a_dry_run(node_db, run):
    node_db.put("acme:plan", "free")
    run("backup")
    node_db.put("globex:order", 1)
    assert dry_run(run, "--exact", "--prefix", "")["deleted"] == 1
    run("restore", "--exact", "--yes", "--prefix", "", status=2)
    run("restore", "--exact", "--yes", "--prefix", "acme:", "--all")
    assert node_db.get("globex:order") == 1
    run("restore", "--exact", "--yes", "--prefix", "", "--all")
    assert dict(node_db.scan()) == {"acme:plan": "free"}
