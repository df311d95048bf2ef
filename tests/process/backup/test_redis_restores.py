"""Restores of a Redis database in which a collection with pages was renamed after the backup."""

import pytest
import redis

from tests.support.cluster_processes import command_here
from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

ITEMS = [b"%0100d" % number for number in range(1_500)]
ADVICE = "--prefix '{redis:0}' --exact"


@pytest.fixture
def run(node_url, tmp_path):
    def run(command, *options, status=0):
        done = command_here(command, str(tmp_path), *options, url=node_url)
        assert done.returncode == status, done.stderr
        return done.stderr

    return run


@pytest.fixture(autouse=True)
def renamed(node_db, node_url, run):
    """After the backup, the list `today` is renamed, and the list `lost` is deleted."""
    with gateway(node_url) as port, connect(port) as client:
        client.rpush("today", *ITEMS)
        client.rpush("lost", *ITEMS)
        run("backup")
        client.rename("today", "yesterday")
        client.delete("lost")
        wait_for(lambda: node_db.count("{redis:0}o") == 1, "the deleted pages are removed")


def connect(port):
    return redis.Redis("127.0.0.1", port, socket_timeout=WAIT_S)


def lists(url):
    """Read all lists through a gateway that has no cached pages."""
    with gateway(url) as port, connect(port) as client:
        return {key.decode(): client.lrange(key, 0, -1) for key in client.scan_iter()}


def test_keep_existing_skips_the_old_name(node_url, run):
    for options in (["--dry-run"], ["--keep-existing"]):
        said = run("restore", *options)
        assert "1 Redis key was renamed" in said
    assert lists(node_url) == {"yesterday": ITEMS, "lost": ITEMS}


def test_the_old_name_gets_its_pages_back_once_the_new_name_is_gone(node_db, node_url, run):
    node_db.delete("{redis:0}kyesterday")  # like an expiry, this leaves the pages
    run("restore", "--keep-existing")
    assert {owner for _, owner in node_db.scan("{redis:0}o")} == {b"today", b"lost"}
    assert lists(node_url) == {"today": ITEMS, "lost": ITEMS}


@pytest.mark.parametrize("last_name", ["today", "yesterday"])
def test_newer_pages_of_an_expired_collection_are_replaced(node_db, node_url, run, last_name):
    with gateway(node_url) as port, connect(port) as client:
        client.rename("yesterday", last_name)
        client.lset(last_name, 700, "changed")
    node_db.delete("{redis:0}k" + last_name)
    run("restore", "--keep-existing")
    assert lists(node_url) == {"today": ITEMS, "lost": ITEMS}


def test_restores_that_would_damage_a_collection_are_refused(node_db, node_url, run):
    before = dict(node_db.scan())
    for options in (
        "--replace",
        "--replace --dry-run",
        "--exact --yes --prefix {redis:0}ktoday",
        "--exact --yes --prefix {redis:0}p",
        "--keep-existing --prefix {redis:0}k",
        "--prefix {redis:0}klost",
    ):
        assert ADVICE in run("restore", *options.split(), status=2)
    assert dict(node_db.scan()) == before
    run("restore", "--replace", "--into", "copy:")
    run("restore", "--exact", "--yes", "--prefix", "{redis:0}")
    run("restore", "--replace")  # the collections equal those of the backup
    assert lists(node_url) == {"today": ITEMS, "lost": ITEMS}


def test_small_values_can_be_replaced_by_prefix(node_db, run):
    node_db.put("{redis:0}kcolor", b"red")
    run("backup")
    node_db.put("{redis:0}kcolor", b"blue")
    run("restore", "--replace", "--prefix", "{redis:0}k")
    assert node_db.get("{redis:0}kcolor") == b"red"


def test_the_draft_of_a_committed_write_does_not_return(node_db, run):
    """A gateway would remove the pages of the collections that it names."""
    ((owner, _),) = node_db.scan("{redis:0}o")
    collection = (owner.encode() if isinstance(owner, str) else owner).removeprefix(b"{redis:0}o")
    draft = b"{redis:0}d" + collection
    node_db.put(draft, [collection])
    run("backup")
    node_db.delete(draft)
    for option in ("--keep-existing", "--replace"):
        run("restore", option)
        assert node_db.get(draft) is None
