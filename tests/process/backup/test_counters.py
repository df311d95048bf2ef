"""A restore only raises the fencing tokens of locks and the counters of queues."""

import json

import pytest

from kvstore import Client, recipes
from tests.support.cluster_processes import command_here

pytestmark = pytest.mark.long

CASES = [
    # key, in the backup, in the store, after --keep-existing, after --replace
    ("fence:{lower}", 5, 3, 5, 5),
    ("fence:{higher}", 5, 7, 7, 7),
    ("fence:{text}", 5, "own", "own", "own"),
    ("queue:{lower}:last", 5, 3, 5, 5),
    ("queue:{higher}:last", 5, 7, 7, 7),
    ("queue:{far}:last", 2**63 - 1, -(2**63), 2**63 - 1, 2**63 - 1),
    ("queue:{text now}:last", 5, "own", "own", 5),
    ("queue:{text then}:last", "own", 7, 7, "own"),
    ("queue:{float}:last", 5, 7.5, 7.5, 5),
    ("queue:{bool}:last", 5, True, True, 5),
    ("queue:{other}:least", 5, 7, 7, 5),
]


@pytest.fixture
def run(node_url, tmp_path):
    def run(command):
        done = command_here(*command.split(), str(tmp_path), url=node_url)
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


@pytest.mark.parametrize("options", ["--keep-existing", "--replace", "--exact --yes"])
def test_only_integers_are_compared_and_the_dry_run_agrees(node_db, run, options):
    saved, current, plain, replaced = ({row[0]: row[n] for row in CASES} for n in range(1, 5))
    expected = plain if options == "--keep-existing" else replaced
    absent = {"queue:{absent}:last": 5}
    node_db.put_many(saved | absent)
    run("backup")
    node_db.delete_many([*absent])
    node_db.put_many(current)
    preview = json.loads(run(f"restore {options} --dry-run -o json"))
    run(f"restore {options}")
    assert dict(node_db.scan()) == expected | absent
    assert preview["created"] == 1
    assert preview["overwritten"] == sum(expected[key] != current[key] for key in current)


def test_exact_deletes_no_counter(node_db, run):
    run("backup")
    recipes.queue(node_db, "mail").put("later")
    last = node_db.get("queue:{mail}:last")
    run("restore --exact --yes")
    assert dict(node_db.scan()) == {"queue:{mail}:last": last}


def test_new_jobs_follow_the_waiting_ones(node_db, run):
    queue = recipes.queue(node_db, "mail")
    for number in range(20):
        queue.put(number)
        if command := {0: "backup", 10: "restore --replace"}.get(number):
            run(command)
    for number in range(20):
        with queue.take(0) as job:
            assert job.value == number


@pytest.mark.parametrize("exists", [True, False])
@pytest.mark.parametrize(("written", "expected"), [(2, 100), (200, 200)])
def test_a_counter_that_changes_during_the_restore(
    node_db, run, monkeypatch, exists, written, expected
):
    def put_after_a_producer(client, puts, put_many=Client.put_many):
        node_db.put(key, written)
        return put_many(client, puts)

    key = "queue:{mail}:last"
    node_db.put(key, 100)
    run("backup")
    node_db.delete(key)
    if exists:
        node_db.put(key, 1)
    monkeypatch.setattr(Client, "put_many", put_after_a_producer)
    run("restore --replace")
    assert node_db.get(key) == expected
