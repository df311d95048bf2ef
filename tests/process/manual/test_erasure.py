"""Searches real files for erased keys and values, as the table in docs/operate/maintain.md says."""

import gzip
import random
from contextlib import suppress

import pytest

import kvstore
from tests.support.cluster_processes import command_here, running_cluster
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long

_chance = random.Random(0)
SECRETS = {kind: [_chance.randbytes(16).hex() for _ in range(20)] for kind in ("keys", "values")}
"""Random, so that compression leaves them readable."""


def found_in(folder):
    """Return which kinds of secrets the files of a folder contain."""
    content = b""
    for file in folder.rglob("*"):
        with suppress(IsADirectoryError, FileNotFoundError):  # a node deletes files meanwhile
            data = file.read_bytes()
            content += gzip.decompress(data) if data.startswith(b"\x1f\x8b") else data
    return {
        kind for kind, texts in SECRETS.items() if any(t[8:24].encode() in content for t in texts)
    }


def test_where_erased_keys_and_values_remain(tmp_path):
    backups = tmp_path / "backups"
    options = ["--slot-count", "16", "--key-log-minutes", "0", "--durability", "os"]
    with (
        running_cluster(tmp_path / "cluster", 1, options) as cluster,
        kvstore.connect(cluster.url, timeout=WAIT_S) as db,
    ):
        (node,) = cluster.nodes

        def command(*words):
            done = command_here(*map(str, words), url=cluster.url)
            assert done.returncode == 0, done.stderr

        # A table file's first and last key stay in the MANIFEST until a restart.
        db.put_many({"{t}a": 1, "{t}z": 1})
        people = {f"{{t}}email:{key}": value for key, value in zip(*SECRETS.values(), strict=True)}
        db.put_many(people)
        command("backup", backups)
        db.delete_many(people)
        assert found_in(node.directory) == {"keys", "values"}

        command("compact")
        assert not found_in(node.directory)

        command("backup", backups, "--keep", 2)
        assert found_in(backups) == {"keys", "values"}
        command("backup", backups, "--keep", 2)
        assert not found_in(backups)
