"""Backups of a store whose large values have lost a part."""

import shlex

import pytest

from kvstore.backup.lost_values import KEYS_NAMED_MAX, LostValues
from kvstore.backup.nodes import Nodes
from kvstore.cli.output import describe
from kvstore.client.address import parse_url
from kvstore.client.lowlevel import run_flow
from kvstore.cluster.large_values import manifest_of
from kvstore.cluster.operations import Delete, Get
from tests.support.cluster_processes import command_here
from tests.support.pages import Terminal
from tests.support.points import content_at

LARGE = bytes(1_200_000)


def lose_last_part(core, deadline, key):
    found = yield from core.execute_one(Get(key), key, deadline)
    part = manifest_of(found.record).keys_of(1)[-1]
    yield from core.execute_one(Delete(part), part, deadline)


@pytest.mark.long
def test_the_error_has_a_command_that_deletes_all_lost_values(node_url, node_db, tmp_path):
    lost = [b"-a", b"it's $HOME", b"\xff\n", b"appended"]
    for key in [*lost, "intact"]:
        node_db.put(key, LARGE)
    with node_db.open("appended", "ab") as file:
        file.write(b"more")
    for key in lost:
        run_flow(node_db, lose_last_part, key)
    place = tmp_path / "backups"
    for _ in ("first attempt", "with its files"):
        failed = command_here("backup", str(place), url=node_url)
        assert failed.returncode == 3
        assert "4 large values" in failed.stderr
    terminal = Terminal(tmp_path, {})
    terminal.variables["KVSTORE_URL"] = f"kv+file://{tmp_path}/another-store"
    terminal.paste(failed.stderr[failed.stderr.index("kvstore delete") :])
    assert command_here("backup", str(place), url=node_url).returncode == 0
    assert content_at(place) == {"intact": LARGE}


@pytest.mark.parametrize(("key_bytes", "named"), [(3, KEYS_NAMED_MAX), (500, 2), (2_000, 0)])
def test_the_command_has_only_whole_keys(key_bytes, named):
    keys = [b"%0*d" % (key_bytes, number) for number in range(30)]
    message = describe(LostValues(keys))
    assert "30 large values" in message
    assert message.partition("kvstore delete -- ")[2].encode().split() == keys[:named]


@pytest.mark.parametrize(
    ("given", "named"),
    [("kv://secret@127.0.0.1:1,[::1]:2", "kv://127.0.0.1:1,[::1]:2"), ("kv+file:///a%20b",) * 2],
)
def test_the_command_names_the_store_without_its_token(given, named):
    message = str(LostValues([b"a"], Nodes(parse_url(given)).url))
    command = shlex.split(message[message.index("kvstore delete") :])
    assert command == ["kvstore", "delete", "--url", named, "--", "a"]
