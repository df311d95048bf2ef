"""The examples of docs/operate/maintain.md, against real nodes."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

import kvstore
from kvstore import keys, recipes
from scripts.common import secure_cluster
from scripts.common.cluster import stop
from tests.support.cluster_processes import make_cluster
from tests.support.doc_blocks import BLOCK, run
from tests.support.maintenance_guide import GUIDE, definitions
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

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
        run_section("Look around")

        bob = db.get("user:u1") | UNUSUAL
        db.put("user:u1", bob, ttl=3_600)
        expiry = db.get_entry("user:u1").expires_at
        run_section("Correct one record")
        assert repr(db.get("user:u1")) == repr(bob | {"name": "Robert"})

        run_section("Migrate live records")
        assert [user["plan"] for _, user in db.scan("user:")] == ["free", "free"]
        assert db.get("user-by-city:London:u1") == "u1"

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
        assert not db.get_many(["member:u1", "user-by-city:London:u1"])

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

        assert recipes.rate_limit(db, "shop:login", 1, 3_600).allow()
        assert "outside its prefixes" not in Path("audit.log").read_text()

        with pytest.raises(kvstore.AuthError):
            recipes.queue(db, "blog:mail").put(1)
        wait_for(lambda: "outside its prefixes" in Path("audit.log").read_text(), "it is logged")


KILLED_MIDWAY = """
import os, signal
seen = set()

def change(tx, key, user):
    seen.add(key)
    if len(seen) == 800:
        os.kill(os.getpid(), signal.SIGKILL)
    {0}(tx, key, user)

migrate("user:", change)
"""


def test_a_killed_migration_and_a_new_index_end_correctly_beside_writers(fresh):
    def migrate(program):
        source = (
            f"{definitions()}\ndb = kvstore.connect({fresh.url!r}, timeout={WAIT_S})\n{program}"
        )
        return subprocess.run([sys.executable, "-c", source], timeout=5 * WAIT_S).returncode

    def visit(user_id, city, tx):
        """The new application code: it writes the new form, and maintains the index."""
        user = {"plan": "paid"} | tx.get(f"user:{user_id}")
        tx.delete(keys.join("user-by-city", user["city"], user_id))
        tx.put(f"user:{user_id}", user | {"city": city, "visits": user["visits"] + 1})
        tx.put(keys.join("user-by-city", city, user_id), user_id)

    def write(user_ids):
        rng = random.Random(0)
        visits = Counter()
        while not is_done.wait(0.005):
            user_id = rng.choice(user_ids)
            db.transact(partial(visit, user_id, rng.choice(["Rome", "Oslo", "Bern"])))
            visits[f"user:{user_id}"] += 1
        return visits

    is_done = threading.Event()
    ids = [f"u{number}" for number in range(1_200)]
    with kvstore.connect(fresh.url) as db, ThreadPoolExecutor(2) as application:
        db.put_many({f"user:{user_id}": {"city": "Paris", "visits": 0} for user_id in ids})
        writers = [application.submit(write, user_ids) for user_ids in (ids[:1], ids[1:20])]
        try:
            for change in "add_plan", "index_city":
                assert migrate(KILLED_MIDWAY.format(change)) == -signal.SIGKILL
                assert migrate(f"migrate('user:', {change})") == 0
        finally:
            is_done.set()
        visits = sum((writer.result() for writer in writers), Counter())
        users = dict(db.scan("user:"))
        assert all("plan" in user for user in users.values())
        assert Counter({key: user["visits"] for key, user in users.items()}) == visits
        assert {key for key, _ in db.scan("user-by-city:")} == {
            keys.join("user-by-city", users[f"user:{user_id}"]["city"], user_id) for user_id in ids
        }
