"""The examples of docs/operate/maintain.md, against real nodes."""

import os
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

import kvstore
from kvstore import recipes
from tests.support import secure_cluster
from tests.support.cluster_processes import make_cluster
from tests.support.doc_blocks import BLOCK, run
from tests.support.local_clusters import stop
from tests.support.paths import ROOT
from tests.support.tables import New, assert_indexes_match, new_code, old_code
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

GUIDE = "docs/operate/maintain.md"

UNUSUAL = {"id": 2**60 + 1, "score": 1.0, "photo": b"\xff", "at": datetime(2026, 1, 5, tzinfo=UTC)}
"""Fields that a careless edit of JSON would change."""


@pytest.fixture
def production(tmp_path, monkeypatch):
    """A secure node, for which the environment has an administrator's token."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    options = ["--slot-count", "16", "--audit-log", str(tmp_path / "audit.log")]
    cluster = make_cluster(tmp_path / "production", 1, options)
    try:
        secure_cluster.start(cluster, tls=True)
        monkeypatch.setenv("KVSTORE_URL", cluster.url)
        yield cluster
    finally:
        stop(cluster)


@pytest.fixture
def confirming(monkeypatch):
    """Give commands a terminal on which the user answers both questions of the page with yes."""
    keyboard, terminal = os.openpty()
    os.write(keyboard, b"y\ny\n")
    monkeypatch.setattr(subprocess, "run", partial(subprocess.run, stdin=terminal))
    yield
    os.close(keyboard)
    os.close(terminal)


def test_every_example_has_its_effect(production, confirming, fresh, monkeypatch):
    monkeypatch.setenv("STAGING_URL", fresh.url)
    sections = (ROOT / GUIDE).read_text().split("\n## ")
    session = {"__name__": "__main__"}

    def run_section(title):
        section = sections.pop(0)
        assert section.startswith(title)
        run(BLOCK.finditer(section), production, session)

    run_section("# Maintain your data")
    with session["db"] as db, kvstore.connect(fresh.url) as staging:
        bob = db.get("user:u1") | UNUSUAL
        db.put("user:u1", bob, ttl=3_600)
        expiry = db.get_entry("user:u1").expires_at
        run_section("Correct one record")
        assert repr(db.get("user:u1")) == repr(bob | {"name": "Robert"})

        db.put("user:photo", random.Random(0).randbytes(1_500_000), content_type="image/png")
        users = {key.replace("user:", "member:"): repr(user) for key, user in db.scan("user:")}
        run_section("Copy or rename a prefix")
        assert {key: repr(user) for key, user in db.scan("member:")} == users
        assert db.get_entry("member:u1").expires_at == expiry
        assert db.get_entry("member:photo").content_type == "image/png"
        assert not db.count("user:")

        staging.put("left over", 1)
        run_section("Copy production to staging")
        assert dict(staging.scan()) == dict(db.scan())

        run_section("Erase a person's data")
        assert db.get("member:u1") is None

        run_section("Give one application a token")
        assert not sections
        use_the_token(production, db)


def use_the_token(production, admin):
    """Use each recipe, also with waiters. Locks ignore some refusals, but they are audited."""
    (node,) = production.nodes
    token = Path("shop.token").read_text().strip()
    url = f"kv://{token}@{node.address}/?certs={node.credentials.certs}"
    with kvstore.connect(url) as db, ThreadPoolExecutor(1) as other:
        db.transact(lambda tx: [tx.put(key, 1) for key in ("shop:a", "{shop:cart}:b")])

        def hold_lock():
            with recipes.lock(db, "shop:checkout") as lock:
                db.transact(lambda tx: (lock.check(tx=tx), tx.incr("shop:a")))
                return lock.fence

        with recipes.lock(db, "shop:checkout") as first:
            waiter = other.submit(hold_lock)
            wait_for(lambda: admin.count("waiting:{lock:shop:checkout}:place:"), "a caller waits")
            fence = first.fence
        assert waiter.result() > fence

        jobs = recipes.queue(db, "shop:mail", attempts=1)
        worker = other.submit(jobs.take)
        wait_for(lambda: admin.count("queue:{shop:mail}:idle-place:"), "a worker waits")
        db.transact(lambda tx: jobs.put("welcome", tx=tx))
        worker.result().fail("no address")
        (failed,) = jobs.failed()
        failed.retry()
        with jobs.take() as job:
            assert job.value == "welcome"

        calls = []
        stock = recipes.cached(db, ttl=3_600, name="shop:stock")(lambda item: calls.append(item))
        stock("tea")
        stock("tea")
        stock.invalidate("tea")
        stock("tea")
        assert calls == ["tea", "tea"]

        recipes.table(db, "shop:user", type=New, index=["city"]).build()
        assert recipes.rate_limit(db, "shop:login", 1, 3_600).allow()
        assert "outside its prefixes" not in Path("audit.log").read_text()

        with pytest.raises(kvstore.AuthError):
            recipes.queue(db, "blog:mail").put(1)
        wait_for(lambda: "outside its prefixes" in Path("audit.log").read_text(), "it is logged")


def test_a_table_needs_only_its_two_prefixes(production):
    rights = [word for at in ("user:", "user.") for word in ("--read", at, "--write", at)]
    command = ["kvstore", "tokens", "create", "users", *rights]
    token = subprocess.check_output(command, text=True, timeout=WAIT_S).strip()
    (node,) = production.nodes
    with kvstore.connect(f"kv://{token}@{node.address}/?certs={node.credentials.certs}") as db:
        users = new_code(db)
        users.put(New(1, None, "Rome"))
        users.build()
        users.put(New(2, "a", "Rome"))
        assert len(db.transact(lambda tx: users.page("plan", tx=tx)).records) == 2
        assert users.migrate(lambda stored: stored | {"city": "Oslo"}) == 2
        assert users.delete(1)
        assert users.repair() == 0
        assert_indexes_match(db)
        old_code(db).drop("plan")
    assert "outside its prefixes" not in Path("audit.log").read_text()
