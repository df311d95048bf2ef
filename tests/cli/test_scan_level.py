"""`kvstore scan`: `--separator`, and large values."""

import pytest

import kvstore
from kvstore.cluster.large_values import PART_BYTES
from tests.support.cluster_processes import command_here


def scan(*words):
    done = command_here("scan", *words)
    return done.returncode, done.stdout + done.stderr


@pytest.fixture(autouse=True)
def db(monkeypatch):
    with kvstore.open(":memory:") as store:
        store.put_many({"a:": 1, "a:b:1": 1, "a:b:2": 1, "a:c\x1b": 1, b"\xff:1": 1})
        monkeypatch.setattr(kvstore.Client, "__exit__", lambda *_: None)
        monkeypatch.setattr("kvstore.cli.data.connect", lambda *_: store)
        yield store
        store.close()


def test_keys_and_groups_are_sorted_together_and_told_apart():
    table = "NAME     KIND\na:       key\na:b:     group\na:c\\x1b  key\n"
    assert scan("a:", "--separator", ":") == (0, table)
    assert scan("a:", "--separator", ":", "-o", "name", "--limit", "2") == (0, "a:\na:b:\n")
    lines = '{"key":"a:"}\n{"group":"a:b:"}\n{"key":"a:c\\u001b"}\n'
    assert scan("a:", "--separator", ":", "-o", "json") == (0, lines)
    assert "b'\\xff:'  group" in scan("--separator", ":")[1]


def test_an_empty_level_says_so():
    assert scan("b", "--separator", "/") == (0, "kvstore: no key begins with 'b'\n")


@pytest.mark.parametrize("words", [[""], [":", "--reverse"], [":", "--ordered", "--start", "a"]])
def test_an_empty_separator_and_ranges_are_refused(words):
    status, text = scan("--separator", *words)
    assert status == 2
    assert "separator" in text


def test_a_pipe_is_told_if_a_table_lacks_a_large_value(db):
    db.put_many({"big:1": bytes(PART_BYTES + 1), "big:2": "small"})
    for output in ("table", "wide"):
        status, said = scan("big:", "-o", output)
        assert status == 2
        assert all(text in said for text in ("(1.0MiB)", "small", "1 large value", "kvstore dump"))
    assert [scan("big:", "-o", output)[0] for output in ("json", "name")] == [0, 0]
