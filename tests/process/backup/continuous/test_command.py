"""`kvstore backup --every` as a process: the guide, TLS, and faults."""

import random
import re
import shutil
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial

import pytest

import kvstore
from kvstore.backup.folders.local import LocalFolder
from kvstore.backup.folders.opening import open_folder
from kvstore.backup.folders.protocol import data_files
from kvstore.client.address import parse_url
from kvstore.client.lowlevel import run_flow
from kvstore.cluster.large_values import manifest_of, upload_key
from kvstore.cluster.operations import Absent, Found, Get
from kvstore.errors import KVError
from tests.support.cluster_processes import command_here, kill, make_cluster, running_cluster
from tests.support.local_clusters import running
from tests.support.owners import end_owner, kill_owner
from tests.support.pages import Terminal, commands
from tests.support.paths import ROOT
from tests.support.points import (
    content_at,
    content_of,
    history_of,
    running_command,
    wait_until_saved,
)
from tests.support.s3_server import BUCKET, running_s3
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

PAGE = "operate/backup.md"
SLOTS = ["--slot-count", "16"]
ACCOUNTS = [f"account:{number}" for number in range(20)]
LARGE = random.Random(1).randbytes(1_200_000)


def stop(process):
    process.terminate()
    assert process.wait(WAIT_S) == 0


def test_the_guide_works_for_a_directory(node_url, node_db, tmp_path, request):
    def start(line, url):
        line = line.replace("s3://bucket", str(tmp_path)).replace("10s", "0.2s")
        return running_command(url, *line.split()[1:])

    def saved_point():
        wait_until_saved(db, place, backup)
        with kvstore.open(place, read_only=True) as saved:
            return saved.point

    place = tmp_path / "ringkv"
    store = tmp_path / "store"
    url = f"kv+file://{store}"
    request.addfinalizer(lambda: end_owner(store))
    terminal = Terminal(tmp_path, {"s3://bucket": tmp_path})
    terminal.variables["KVSTORE_URL"] = url
    every, listing, check = commands(PAGE, "Continuous backups")
    with kvstore.open(store, shared=True, timeout=WAIT_S) as db, start(every, url) as backup:
        saved_point()
        db.put_many({"user:1": "Ada", "price:42": 10, "price:2": 20})
        terminal.words["at=7000"] = f"at={saved_point()}"
        db.delete_prefix("user:")
        db.put_many({"price:42": 0, "price:2": 0})
        terminal.words["at=7024"] = f"at={saved_point()}"
        db.put_many({"price:42": 0, "price:2": 21})  # the bad value again, with a new version
        assert re.search(r"(?s)points 1 to (\d+).*since point \1:", terminal.paste(listing))
        assert "intact" in terminal.paste(check)

        counts, names, values, get, preview, restore = commands(PAGE, "Undo a mistake")
        _, _, before, *deleted = terminal.paste(counts).splitlines()[-1].split()
        assert deleted[1:] == ["0", "0", "1", "0"]
        assert terminal.paste(names).split()[-2:] == ["deleted", "user:1"]
        terminal.words["--at 5640"] = f"--at {before}"
        assert [line.split()[-1] for line in terminal.paste(values).splitlines()[1:]] == ["10", "0"]
        assert terminal.paste(get) == "Ada\n"

        assert "user:1" in terminal.paste(preview)
        assert db.get("user:1") is None
        terminal.paste(restore)

        # `test_docs` runs the `python` blocks of this page, which need no continuous backup.
        (program,) = re.findall(r"(?s)```py\n(.*?)```", (ROOT / "docs" / PAGE).read_text())
        assert terminal.paste(f"python <<'END'\n{program}END").endswith("alone: price:2\n")

        kill_owner(store)
        saved_point()
        expected = {"user:1": "Ada", "price:42": 10, "price:2": 21, "saved": db.get("saved")}
    end_owner(store)
    shutil.rmtree(store)

    restore, every = commands("operate/disaster-recovery.md", "Restore a continuous backup")
    terminal.variables["KVSTORE_URL"] = node_url
    terminal.paste(restore)
    assert content_of(node_db) == expected
    with start(every, node_url) as backup:
        wait_until_saved(node_db, tmp_path / "ringkv-2", backup)


def test_sigterm_saves_a_last_point_with_tls_and_the_backup_token(certs, tmp_path):
    def as_user(name, *rights):
        made = command_here("tokens", "create", name, *rights, url=f"{url}/?certs={certs}")
        assert made.returncode == 0, made.stderr
        return f"kv://{made.stdout.strip()}@{address}/?certs={certs / 'client'}"

    place = tmp_path / "points"
    every = ["backup", "--every", "1h", str(place)]
    cluster = make_cluster(tmp_path / "node", 1, [*SLOTS, "--certs", str(certs / "node")])
    (node,) = cluster.nodes
    address = node.address
    url = f"kv://{address}"
    node.credentials = parse_url(f"{url}/?certs={certs}").credentials
    with running(cluster):
        assert "--backup" in command_here(*every, url=as_user("reader", "--read", "a")).stderr
        backup_url = as_user("backup", "--backup")
        with running_command(backup_url, *every, log=subprocess.PIPE) as backup:
            assert any(b"can be restored" in line for line in backup.stderr)
            with kvstore.connect(f"{url}/?certs={certs}", timeout=WAIT_S) as db:
                db.put("large", LARGE)
            stop(backup)
        assert command_here("backup", "--stopped", url=backup_url).returncode == 0
    assert content_at(place) == {"large": LARGE}


@pytest.mark.longest
def test_sigterm_ends_the_command_while_the_bucket_does_not_respond(node_url, node_db, tmp_path):
    place = f"s3://{BUCKET}/points"
    every = ["backup", "--every", "1s", place]
    with (
        running_s3(tmp_path) as server,
        running_command(node_url, *every, log=subprocess.PIPE) as backup,
    ):
        wait_until_saved(node_db, place, backup)
        server.process.send_signal(signal.SIGSTOP)
        stop(backup)
        assert b"does not respond" in backup.stderr.read()
        server.process.send_signal(signal.SIGCONT)
        assert content_at(place) == content_of(node_db)


@contextmanager
def running_transfers(db):
    def transfer(tx):
        source, target = random.sample(ACCOUNTS, 2)
        tx.put(source, tx.get(source) - 7)
        tx.put(target, tx.get(target) + 7)

    def keep_transferring():
        while not ended.wait(0.03):
            with suppress(KVError):
                db.transact(transfer)

    ended = threading.Event()
    with ThreadPoolExecutor() as threads:
        workers = [threads.submit(keep_transferring) for _ in range(2)]
        try:
            yield
        finally:
            ended.set()
    for worker in workers:
        worker.result()


def get_record(core, deadline, key):
    return (yield from core.execute_one(Get(key), b"large", deadline))


def is_lockable(place):
    with suppress(KVError), closing(open_folder(place)) as folder, folder.locked():
        return True


@pytest.mark.longest
@pytest.mark.timeout(900)
def test_every_point_has_the_total_while_processes_are_killed(node_url, node_db, tmp_path_factory):
    place = f"s3://{BUCKET}/points"
    log = tmp_path_factory.mktemp("log") / "backup"
    with ExitStack() as stack:
        enter = stack.enter_context
        server = enter(running_s3(tmp_path_factory.mktemp("s3")))
        cluster = enter(running_cluster(tmp_path_factory.mktemp("nodes"), 3, SLOTS))
        db = enter(kvstore.connect(cluster.url, timeout=WAIT_S))
        every = ["backup", "--every", "1s", "--keep-for", "7d", place]
        start = partial(running_command, cluster.url, *every, log=enter(log.open("ab")))
        db.put_many(dict.fromkeys(ACCOUNTS, 100))
        db.put("large", LARGE)
        with running_transfers(db):
            backup = enter(start())
            wait_until_saved(db, place, backup)

            kill(cluster.nodes[0])
            wait_until_saved(db, place, backup)
            cluster.start_node(cluster.nodes[0])

            server.kill()
            wait_for(lambda: re.search("no point.*s3://", log.read_text()), "retries end", 300)
            server.start()
            wait_until_saved(db, place, backup)

            backup.kill()
            wait_for(lambda: is_lockable(place), "the lock expires")
            backup = enter(start())
            wait_until_saved(db, place, backup)

            upload = upload_key(manifest_of(run_flow(db, get_record, b"large").record).upload)
            assert isinstance(run_flow(db, get_record, upload), Found)
            db.put("large", LARGE[1:])
            wait_for(lambda: run_flow(db, get_record, upload) == Absent(), "it is collected", 300)
        wait_until_saved(db, place, backup)
        stop(backup)
        assert is_lockable(place)

        copy = tmp_path_factory.mktemp("copy")  # opening each point in the bucket takes minutes
        with closing(open_folder(place)) as folder:
            for name in folder.names() | folder.names("changes/") | data_files(folder):
                LocalFolder(copy).write(name, [folder.read(name)])
        balances = set()
        for point in history_of(place).restorable:
            content = content_at(copy, point.number)
            assert content["large"] in (LARGE, LARGE[1:])
            balances.add(tuple(content[account] for account in ACCOUNTS))
        assert len(balances) > 5
        assert set(map(sum, balances)) == {100 * len(ACCOUNTS)}
        assert command_here("backup", "--check", place).returncode == 0
        assert command_here("restore", place, "--at", "latest", url=node_url).returncode == 0
        assert content_of(node_db) == content_of(db)
