"""Follow the pages on backup and disaster recovery, on this machine.

`test_docs` runs the top of the first, and `test_pages_on_machines` the lines that need services.
"""

import pytest

import kvstore
from tests.support.cluster_processes import command_here, running_cluster
from tests.support.pages import Terminal, commands

KEYS = {f"user:{number}": number for number in range(100)}
SLOTS = ["--slot-count", "16"]


def keys_of(cluster):
    with kvstore.connect(cluster.url, timeout=60) as db:
        return dict(db.scan())


@pytest.mark.long
def test_the_way_back_after_two_disasters(fresh, tmp_path):
    terminal = Terminal(tmp_path, {"/backups": tmp_path, "/opt/ringkv/bin/": ""})
    nightly = commands("operate/backup.md", "Every night")[0]
    move, *_, restore, _, status = commands(
        "operate/disaster-recovery.md", "The whole cluster is lost"
    )
    dump, load = commands("operate/disaster-recovery.md", "Read the disks that are left")[-2:]
    example = "kv://10.0.0.1:7401,10.0.0.2:7401"

    with kvstore.connect(fresh.url, timeout=60) as db:
        db.put_many(KEYS)
        terminal.paste(nightly, **{example: fresh.url})
        db.delete_many(KEYS)

    with running_cluster(tmp_path / "new", 1, SLOTS) as new:
        refused = command_here("backup", str(tmp_path / "ringkv"), url=new.url)
        assert refused.returncode == 2
        assert "If that cluster is lost, move the folder away" in refused.stderr
        terminal.variables["KVSTORE_URL"] = new.url
        for command in (move, restore, nightly, status):
            terminal.paste(command, **{example: new.url})
        assert keys_of(new) == KEYS
    with kvstore.open(tmp_path / "ringkv", read_only=True) as backup:
        assert dict(backup.scan()) == KEYS

    terminal.variables["KVSTORE_URL"] = fresh.url
    terminal.paste(dump, **{"/disks": new.directory, " --data-dir /disks/n3": ""})
    terminal.paste(load)
    assert keys_of(fresh) == KEYS
