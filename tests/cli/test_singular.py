"""Messages about a single key, row or slot."""

import re

import pytest

import kvstore
from tests.support.cluster_processes import command_here


@pytest.mark.long
def test_commands_use_the_singular_for_a_store_with_one_slot_and_one_key(tmp_path):
    url = f"kv+file://{tmp_path}/store"
    folder, dump = str(tmp_path / "backups"), str(tmp_path / "dump.jsonl")
    with kvstore.open(tmp_path / "store", slot_count=1) as db:
        db.put("a", 1)
    for words, expected in [
        (["du"], " in 1 key\n"),
        (["dump", dump], ": 1 key in "),
        (["load", dump], ": 1 row in "),
        (["backup", folder], ": 1 slot in "),
        (
            ["restore", folder, "--keep-existing"],
            "1 key exists and was left unchanged (--replace overwrites it)",
        ),
    ]:
        done = command_here(*words, "--url", url)
        text = done.stdout + done.stderr
        assert expected in text
        assert not re.search(r"\b1 (key|row|slot)s", text)
