"""Real stores with an ordered index, and the truth with which their sorted pages are compared."""

import sys
from contextlib import contextmanager, suppress
from random import Random

from kvstore.storage.engine import Table
from kvstore.storage.keyspace import ABOVE_ALL, INDEX_ROWS, PREFIX_BYTES, prefix_end
from kvstore.storage.opening import read_store
from kvstore.storage.ordered_index import _record_keys
from tests.support.cluster_processes import make_cluster
from tests.support.disks import table_files
from tests.support.local_clusters import running
from tests.support.waiting import wait_for

PAGE = 20
"""The number of keys in a page that is short enough for the index."""

_NODE = """
import sys
from kvstore.cli.main import main
from kvstore.node import indexer
indexer.PAGES_TO_START = 0
{}
del sys.argv[:sys.argv.index("serve") - 1]
main()
"""


def eager(*lines):
    """Return a `LocalNode.prefix` for a node that runs these lines and starts its index."""
    return [sys.executable, "-c", _NODE.format("\n".join(lines))]


@contextmanager
def indexed_cluster(directory, nodes=3):
    """Run a new cluster whose indexes are ready."""
    cluster = make_cluster(directory, nodes, ["--slot-count", "64", "--scrub-bytes-per-s", "64MiB"])
    for node in cluster.nodes:
        node.prefix = eager()
    with running(cluster):
        wait_for_state("ready", *cluster.nodes)
        yield cluster
    for node in cluster.nodes:  # the scrub would otherwise hide a missing row by a new build
        assert "lacks a key" not in node.log_path.read_text()


def wait_for_state(state, *nodes):
    def states():
        return {(node.fetch("/v1/cluster/node") or {}).get("ordered_index") for node in nodes}

    wait_for(lambda: states() == {state}, f"the index is {state}")


def node_of(db):
    """Return the node of an embedded store that runs in this process."""
    return db._driver.transport.store.node


def wait_until_ready(db):
    wait_for(lambda: node_of(db).indexer.status().state == "ready", "the index is ready")


class Truth(dict):
    """What a store must contain. The keys are random, so that files cannot compress them."""

    def __init__(self):
        self._chance = Random(0)

    def next_change(self, added):
        """Add keys, and delete a tenth of the older ones. Return both, for a writer."""
        deleted = self._chance.sample(sorted(self), len(self) // 10)
        new = {self._chance.randbytes(16).hex(): number for number in range(added)}
        for key in deleted:
            del self[key]
        self.update(new)
        return new, deleted

    def change(self, db, added=500):
        """Make the next change in a store, and return the deleted keys."""
        new, deleted = self.next_change(added)
        db.put_many(new)
        db.delete_many(deleted)
        return deleted

    def check(self, db):
        """Read the whole store in short pages, and its end in reverse."""
        expected = sorted(self.items())
        found = []
        cursor = None
        while True:
            page = db.scan_page(ordered=True, limit=PAGE, cursor=cursor)
            found += zip(page.keys, (entry.value for entry in page.entries), strict=True)
            if (cursor := page.cursor) is None:
                break
        assert found == expected
        last = db.scan_page(ordered=True, reverse=True, limit=PAGE).keys
        assert last == [key for key, _ in expected[: -PAGE - 1 : -1]]


def rows_and_records(directory):
    """Return the record keys that the index of a closed store lists, and those that exist."""
    with read_store(directory) as engine:
        rows = engine.scan(Table.ORDERED_INDEX, INDEX_ROWS, prefix_end(INDEX_ROWS), limit=10**6)
        records = engine.scan(Table.RECORDS, b"", ABOVE_ALL, limit=10**6)
    return set(_record_keys([row for row, _ in rows])), {key for key, _ in records}


def indexed_keys(directory):
    """Return the user keys in the index of a closed store, after checking that none is missing."""
    rows, records = rows_and_records(directory)
    assert rows >= records
    return {row[PREFIX_BYTES:].decode(errors="replace") for row in rows}


def in_index_files(directory, keys):
    """Return those of the keys that the table files of the index contain."""
    while True:
        with suppress(FileNotFoundError):  # a compaction has just replaced a file
            content = b"".join(
                file.read_bytes() for file in table_files(directory / "db", "expiry")
            )
            return {key for key in keys if key[8:24].encode() in content}
