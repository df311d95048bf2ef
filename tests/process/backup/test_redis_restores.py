"""Restores of a Redis database in which a collection with pages was renamed after the backup."""

import pytest
import redis

from tests.support.cluster_processes import command_here
from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

ITEMS = [b"%0100d" % number for number in range(1_500)]
ADVICE = "--exact --prefix '{redis:0}'"


@pytest.fixture
def run(node_url, tmp_path):
    def run(command, *options):
        done = command_here(command, str(tmp_path), *options, url=node_url)
        assert done.returncode == 0, done.stderr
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


def test_a_plain_restore_skips_the_old_name(node_url, run):
    for options in (["--dry-run"], []):
        said = run("restore", *options)
        assert "1 Redis key was renamed" in said
        assert ADVICE not in said
    assert lists(node_url) == {"yesterday": ITEMS, "lost": ITEMS}


def test_the_old_name_gets_its_pages_back_once_the_new_name_is_gone(node_db, node_url, run):
    node_db.delete("{redis:0}kyesterday")  # like an expiry, this leaves the pages
    pages = node_db.count("{redis:0}p")
    run("restore", "--prefix", "{redis:0}ktoday")
    assert node_db.count("{redis:0}p") == pages
    run("restore")
    assert {owner for _, owner in node_db.scan("{redis:0}o")} == {b"today", b"lost"}
    assert lists(node_url) == {"today": ITEMS, "lost": ITEMS}


@pytest.mark.parametrize("last_name", ["today", "yesterday"])
def test_newer_pages_of_an_expired_collection_are_replaced(node_db, node_url, run, last_name):
    with gateway(node_url) as port, connect(port) as client:
        client.rename("yesterday", last_name)
        client.lset(last_name, 700, "changed")
    node_db.delete("{redis:0}k" + last_name)
    run("restore")
    assert lists(node_url) == {"today": ITEMS, "lost": ITEMS}


def test_overwriting_warns_and_its_advice_repairs_the_database(node_url, run):
    assert ADVICE not in run("restore", "--replace", "--into", "copy:")
    assert ADVICE in run("restore", "--exact", "--dry-run", "--prefix", "{redis:0}ktoday")
    assert ADVICE in run("restore", "--replace", "--dry-run")
    assert ADVICE in run("restore", "--replace")
    assert ADVICE not in run("restore", "--exact", "--yes", "--prefix", "{redis:0}")
    assert lists(node_url) == {"today": ITEMS, "lost": ITEMS}
