"""The restores that are refused, the commands that they offer, and the keys that they spare."""

import shlex
import signal
import subprocess

import pytest

import kvstore
from kvstore import recipes
from kvstore.backup.restoring import Restoring
from kvstore.client.address import parse_url
from kvstore.errors import DiskFull
from tests.support.cluster_processes import command_here, make_cluster, running
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long

HOUR_S = 3_600


@pytest.fixture
def run(node_url, tmp_path):
    def run(command, *options, status=0, url=node_url):
        done = command_here(*command.split(), str(tmp_path / "a b"), *options, url=url)
        assert done.returncode == status, done.stderr
        return done.stderr

    return run


@pytest.fixture
def refused(run, node_db):
    """Runs a restore that must change nothing, and returns the commands that it offers."""

    def refused(*options):
        before = {key: entry.version for key, entry in node_db.scan_entries()}
        said = run("restore", *options, status=2)
        assert {key: entry.version for key, entry in node_db.scan_entries()} == before
        return offered(said)

    return refused


def offered(said):
    return [line.strip() for line in said.splitlines() if line.startswith("  kvstore restore ")]


def follow(line, *options):
    done = command_here(*shlex.split(line)[1:], *options)
    assert done.returncode == 0, done.stderr


def test_a_store_with_keys_needs_a_choice(node_db, run, refused):
    node_db.put_many({"open:7": 30, "price": 1})
    run("backup")
    node_db.batch({"paid:7": 30, "price": 2}, deletes=["open:7"])
    keep, replace, exact = refused()
    assert "would create 1 key, overwrite 0 and delete 0" in run("restore --dry-run")
    assert "cannot be combined" in run("restore --keep-existing --replace", status=2)
    run("backup")  # the offered commands stay with their backup
    follow(keep)
    assert dict(node_db.scan()) == {"open:7": 30, "paid:7": 30, "price": 2}
    follow(replace)
    assert dict(node_db.scan()) == {"open:7": 30, "paid:7": 30, "price": 1}
    follow(exact, "--yes")
    assert dict(node_db.scan()) == {"open:7": 30, "price": 1}


def test_only_keys_under_the_restored_prefix_count(node_db, run, refused):
    node_db.put_many({"a:1": 1, "b:1": 2})
    run("backup")
    node_db.delete("a:1")
    for options in (["--prefix", "a:"], ["--into", "old:"]):
        run("restore", *options)
        assert refused(*options)


def test_a_shell_reads_the_offered_prefix_as_it_was_given(node_db, run, refused):
    prefix = "$(a) '\x1b[0m"
    node_db.put(prefix, 1)
    run("backup")
    line, *_ = refused("--prefix", prefix)
    assert line.isprintable()
    words = subprocess.check_output(["bash", "-c", f"printf '%s\\n' {line}"], text=True)
    assert words.splitlines()[-2:] == [prefix, "--keep-existing"]


def test_an_interrupted_restore_says_how_to_continue(node_db, run, monkeypatch):
    def disk_is_full(*_):
        raise DiskFull("the disk is full")

    large = bytes(1_100_000)
    node_db.put("large", large)
    recipes.queue(node_db, "mail").put("saved")
    run("backup")
    node_db.delete_prefix("", all=True)
    with monkeypatch.context() as patch:
        patch.setattr(Restoring, "_write", disk_is_full)
        (line,) = offered(run("restore", status=3))
    follow(line)
    assert node_db.get("large") == large
    assert recipes.queue(node_db, "mail").waiting() == 1


def test_sigterm_interrupts_a_restore_as_ctrl_c_does(node_db, run, monkeypatch, request):
    node_db.put("price", 1)
    run("backup")
    node_db.delete("price")
    before = signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a failure must not end pytest
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, before))
    with monkeypatch.context() as patch:
        patch.setattr(Restoring, "run", lambda *_: signal.raise_signal(signal.SIGTERM))
        (line,) = offered(run("restore", status=130))
    follow(line)
    assert node_db.get("price") == 1


@pytest.mark.parametrize("size", [10, 1_100_000])
@pytest.mark.parametrize("option", ["--keep-existing", "--replace"])
def test_two_jobs_with_one_number(node_db, run, refused, option, size):
    recipes.queue(node_db, "mail").put(b"a" * size)
    ((key, _),) = node_db.scan("queue:{mail}:job:")
    run("backup")
    run("restore", option)  # it is the same job
    node_db.put(key, b"b" * size)
    node_db.put("other", 1)
    assert refused(option, "--dry-run")
    (exact,) = refused(option)
    follow(exact, "--yes")
    assert node_db.get_many([key, "other"]) == {key: b"a" * size, "other": 1}


def test_jobs_are_not_restored_ahead_of_their_counter(node_db, run, refused):
    queue = recipes.queue(node_db, "mail")
    queue.put("saved")
    run("backup")
    node_db.delete_prefix("queue:{mail}:job:")
    run("restore", "--prefix", "queue:{mail}:job:")  # the store still has the counter
    node_db.delete_prefix("queue:")
    (whole,) = refused("--prefix", "queue:{mail}:job:")
    follow(whole)
    assert queue.waiting() == 1


def test_replace_displaces_no_holder(node_db, run):
    def holds():
        return [
            recipes.lock(node_db, "{a}", ttl=HOUR_S),
            recipes.lease(node_db, "leader", ttl=HOUR_S),
            recipes.lease(node_db, "{shard}leader", ttl=HOUR_S),
            recipes.election(node_db, "a", "me", ttl=HOUR_S),
            recipes.semaphore(node_db, "a", 1, ttl=HOUR_S),
        ]

    queue = recipes.queue(node_db, "mail", ttl=HOUR_S)
    queue.put("job")
    node_db.put("session", "old", ttl=HOUR_S)
    node_db.put_many({"election:2024": "old", "lock:deploy": "blocked"})
    earlier = holds()
    for hold in earlier:
        hold.acquire()
    job = queue.take(0)
    run("backup")
    job.give_back()
    for hold in earlier:
        hold.release()
    node_db.delete("lock:deploy")
    node_db.put_many({"session": "new", "election:2024": "new"})

    current = [*holds(), recipes.lock(node_db, "deploy", ttl=HOUR_S)]
    for hold in current:
        hold.acquire()
    with queue.take(0) as job:
        run("restore", "--replace")
        node_db.transact(
            lambda tx: [hold.check(tx=tx) for hold in (*current, job)] and tx.put("a", 1)
        )
    for hold in current:
        hold.release()
    assert node_db.get("session") == node_db.get("election:2024") == "old"


def test_a_token_that_cannot_read(certs, tmp_path, run):
    cluster = make_cluster(
        tmp_path / "node", 1, ["--slot-count", "4", "--certs", str(certs / "node")]
    )
    (node,) = cluster.nodes
    admin = f"kv://{node.address}/?certs={certs}"
    node.credentials = parse_url(admin).credentials
    counter = "queue:{mail}:last"
    with running(cluster), kvstore.connect(admin, timeout=WAIT_S) as db:
        made = command_here("tokens", "create", "t", "--write-all", "--read", "a", url=admin)
        token = made.stdout.strip()
        url = f"kv://{token}@{node.address}/?certs={certs / 'client'}"
        db.put(counter, 5)
        run("backup", url=admin)
        db.put(counter, 7)
        said = run("restore", "--url", url, status=2)
        assert "this token cannot read" in said
        assert token not in said
        assert all("kv://TOKEN@" in line for line in offered(said))
        for options in ("--replace", "--exact --yes"):
            run(f"restore {options}", url=url)
            assert db.get(counter) == 7

        recipes.queue(db, "mail").put("job")
        run("backup", url=admin)
        assert "this token cannot read" in run("restore --keep-existing", url=url, status=2)
