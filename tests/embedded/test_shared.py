"""Several processes use one directory, which an owner process serves."""

import os
import pickle
import random
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import psutil
import pytest

import kvstore
from kvstore.client.address import parse_url
from kvstore.client.exchange import Broken
from kvstore.common import shared_directory
from kvstore.common.shared_directory import has_owner
from kvstore.embedded import owner as embedded_owner
from kvstore.recipes import JobLost, LiveCopy, Lock, Queue
from tests.support.cluster_processes import command_here
from tests.support.owners import end_owner, kill_owner, owner_of, wait_until_free
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="it has no owner processes")


@pytest.fixture
def folder(tmp_path):
    """Its path is too long for the address of a socket, and needs quoting in a URL."""
    directory = tmp_path / ("Long name? 100% " + "x" * 100)
    yield directory
    end_owner(directory)


def shared(folder, **settings):
    return kvstore.open(folder, shared=True, timeout=WAIT_S, **settings)


def address_of(folder):
    return f"{shared_directory.SharedAddress(str(folder))}?timeout={WAIT_S}"


def python(program, *arguments):
    # On a busy machine an owner starts so slowly that its client logs a warning.
    quiet = "import logging; logging.getLogger('kvstore.client.delays').disabled = True\n"
    done = subprocess.run(
        [sys.executable, "-c", quiet + program, *map(str, arguments)],
        capture_output=True,
        text=True,
        check=False,
        timeout=WAIT_S,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


async def test_all_kinds_of_client_share_a_directory(folder):
    with shared(folder) as db, kvstore.connect(address_of(folder)) as by_address:
        with db.watch("a") as watch, pickle.loads(pickle.dumps(db)) as copy:
            copy.put("a", 1)
            assert next(watch).value == by_address.get("a") == 1
        db.transact(lambda tx: tx.put("a", tx.get("a") + 1))
        async with (
            kvstore.open_async(folder, shared=True, timeout=WAIT_S) as adb,
            adb.watch("b") as watch,
        ):
            db.put("b", await adb.get("a"))
            assert (await anext(watch)).value == 2
        with Lock(db, "lock"):
            Queue(db, "jobs").put("job")
        with Queue(by_address, "jobs").take() as job:
            assert job.value == "job"
        assert (folder.stat().st_mode | (folder / "SOCKET-disk").stat().st_mode) & 0o077 == 0
        assert owner_of(folder) not in [child.pid for child in psutil.Process().children()]


def test_an_address_never_creates_a_store(tmp_path):
    for directory in (tmp_path, tmp_path / "absent"):
        with (
            kvstore.connect(address_of(directory)) as db,
            pytest.raises(kvstore.Unavailable, match="there is no store in"),
        ):
            db.put("a", 1)
    assert not list(tmp_path.iterdir())


def test_the_parts_of_an_address(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    target = parse_url("kv+file://./my%20data?timeout=2&durability=os")
    (seed,) = target.seeds
    assert (seed.path, seed.durability) == (str(tmp_path.resolve() / "my data"), "os")
    assert target.timeout == 2
    for wrong in ("kv+file://", "kv+file:///a?durability=disc", "kv+file:///a?tls=1"):
        with pytest.raises(kvstore.BadRequest):
            parse_url(wrong)
    with pytest.raises(kvstore.BadRequest, match="is an address"):
        kvstore.open("kv+file:///a")


def test_another_user_starts_no_owner(tmp_path, monkeypatch):
    kvstore.open(tmp_path).close()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(kvstore.SetupError, match="belongs to user"):
        shared(tmp_path)
    with (
        kvstore.connect(address_of(tmp_path)) as db,
        pytest.raises(kvstore.Unavailable, match="belongs to user"),
    ):
        db.get("a")
    assert not has_owner(str(tmp_path))


def test_both_sides_check_the_user_of_the_other(tmp_path, monkeypatch):
    name = shared_directory.socket_path(str(tmp_path), "disk")
    with embedded_owner._listen(str(tmp_path), name) as listener:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
        with pytest.raises(shared_directory.CannotShare, match="belongs to user"):
            shared_directory.connect_to_owner(str(tmp_path), "disk")
        assert not embedded_owner._accept(listener, store=None)


def test_no_socket_is_made_where_others_can_write(tmp_path):
    tmp_path.chmod(0o777)
    with pytest.raises(PermissionError, match="other users may write"):
        embedded_owner._listen(str(tmp_path), str(tmp_path / "SOCKET-disk"))


@pytest.mark.long
def test_openers_at_the_same_time_get_one_owner_which_ends_after_them(folder):
    def count(_):
        with shared(folder) as db:
            return db.incr("n")

    with ThreadPoolExecutor(6) as pool:
        assert sorted(pool.map(count, range(6))) == [1, 2, 3, 4, 5, 6]
    wait_until_free(folder)
    assert not list(folder.glob("SOCKET*"))
    assert "no clients" in (folder / "OWNER.log").read_text()
    with kvstore.open(folder) as db:
        assert db.get("n") == 6


@pytest.mark.long
def test_the_reason_of_an_owner_that_cannot_start_is_reported(tmp_path):
    (tmp_path / "notes.txt").touch()
    with pytest.raises(kvstore.SetupError, match="not a data directory"):
        shared(tmp_path)
    assert [file.name for file in tmp_path.iterdir()] == ["notes.txt"]
    with (
        kvstore.open(tmp_path / "store"),
        kvstore.connect(address_of(tmp_path / "store")) as db,
        pytest.raises(kvstore.Unavailable, match=r"is in use by process.*shared=True"),
    ):
        db.get("a")


@pytest.mark.long
def test_nobody_gets_less_durability_than_asked_for(folder):
    with shared(folder, durability="os") as fast:
        fast.put("a", 1)
        with pytest.raises(kvstore.SetupError, match='is open with durability="os"'):
            shared(folder)
        with (
            kvstore.connect(address_of(folder)) as default,
            pytest.raises(kvstore.Unavailable, match=r"add .*\?durability=os"),
        ):
            default.put("a", 2, timeout=1)  # it waits, because the owner may be about to exit
        with kvstore.connect(f"{address_of(folder)}&durability=os") as informed:
            assert informed.get("a") == 1
    with shared(folder) as safe, shared(folder, durability="os") as fast:
        assert safe.get("a") == 1
        kill_owner(folder)
        wait_until_free(folder)
        fast.put("a", 2)  # it starts the next owner, which the other client must accept
        assert safe.get("a") == 2


@pytest.mark.long
def test_a_stopped_owner_is_not_replaced_and_calls_keep_their_timeout(folder):
    with shared(folder) as db:
        db.put("a", 1)
        owner = owner_of(folder)
        os.kill(owner, signal.SIGSTOP)
        try:
            wait_for(lambda: psutil.Process(owner).status() == "stopped", "the owner stops")
            with kvstore.connect(address_of(folder)) as other, pytest.raises(kvstore.Unavailable):
                other.get("a", timeout=0.2)
        finally:
            os.kill(owner, signal.SIGCONT)
        assert (db.get("a"), owner_of(folder)) == (1, owner)


SWAP_INSIDE_OWNER = """
import os, sys
from kvstore.system import resources
from kvstore.embedded import owner as embedded_owner

steps = {"opening": (resources, "raise_open_files"), "listening": (embedded_owner, "_listen")}
module, name = steps[sys.argv[2]]
path, step = sys.argv[1], getattr(module, name)

def swap_first(*arguments):
    os.rename(path, f"{path}.old")
    os.rename(f"{path}.new", path)
    return step(*arguments)

setattr(module, name, swap_first)
embedded_owner.main("shared", path, "disk", "")
"""


@pytest.mark.long
@pytest.mark.parametrize("before", ["opening", "listening"])
def test_an_owner_leaves_the_store_alone_that_replaces_its_directory(tmp_path, before):
    def files_in(directory):
        files = filter(os.path.isfile, directory.rglob("*"))
        return {file.relative_to(directory): file.read_bytes() for file in files}

    for name in ("data", "data.new"):
        kvstore.open(tmp_path / name).close()
    (tmp_path / "data.new" / "SOCKET-disk").touch()
    files = files_in(tmp_path / "data.new")
    command = [sys.executable, "-c", SWAP_INSIDE_OWNER, tmp_path / "data", before]
    subprocess.run(command, capture_output=True, check=True, timeout=WAIT_S)
    wait_until_free(tmp_path / "data.old")
    assert files_in(tmp_path / "data") == files


@pytest.mark.long
def test_a_switched_symlink_does_not_affect_an_open_store(folder, tmp_path):
    folder.mkdir()
    current = tmp_path / "current"
    current.symlink_to(folder)
    with shared(current) as db:
        db.incr("n")
        current.unlink()
        current.symlink_to(tmp_path / "other")
        kill_owner(folder)
        assert db.incr("n") == 2


@pytest.mark.long
def test_a_removed_store_stays_removed_and_its_owner_ends(folder):
    with shared(folder) as old:
        old.put("old", 1)
        owner = psutil.Process(owner_of(folder))
        shutil.rmtree(folder)
        wait_for(lambda: not owner.is_running() or owner.status() == "zombie", "the owner ends")
        with pytest.raises(kvstore.KVError, match="there is no store in"):
            old.get("old", timeout=0.5)
        assert not folder.exists()
    with shared(folder) as new:
        assert new.get("old") is None


@pytest.mark.long
def test_commands_work_beside_a_program(folder):
    def command(*words):
        return subprocess.run(
            [sys.executable, "-m", "kvstore", *words],
            env={**os.environ, "KVSTORE_URL": f"{address_of(folder)}&durability=os"},
            capture_output=True,
            text=True,
            check=True,
        ).stdout

    with shared(folder, durability="os") as db:
        db.put("city:1", "Berlin")
        assert "Berlin" in command("get", "city:1")
        assert "city:1" in command("scan", "city:")


@pytest.mark.parametrize("command", ["members", "rebalance", "accept-loss"])
def test_commands_for_clusters_refuse_a_directory(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    refused = command_here(*command.split(), url=address_of(tmp_path))
    assert refused.returncode == 2
    assert "is a directory, and this command" in refused.stderr


FORKING = """
import multiprocessing, sys
import kvstore

db = kvstore.open(sys.argv[1], shared=True, timeout=100)
db.incr("n")
fork = multiprocessing.get_context("fork")
children = [fork.Process(target=db.incr, args=("n",)) for _ in range(3)]
for child in children:
    child.start()
for child in children:
    child.join()
print(db.get("n"))
"""


@pytest.mark.long
def test_a_client_works_after_a_fork(folder):
    assert python(FORKING, folder) == "4\n"


COUNTING = """
import os, sys
import kvstore

db = kvstore.open(sys.argv[1], shared=True, timeout=100)
while True:
    os.write(int(sys.argv[3]), b"%d\\n" % db.incr(sys.argv[2]))
"""


@pytest.mark.long
def test_no_increment_is_lost_or_doubled_while_owners_and_clients_are_killed(folder, tmp_path):
    chance, clients = random.Random(1), []

    def start_client():
        name = str(len(clients))
        with (tmp_path / name).open("wb") as results:
            command = [sys.executable, "-c", COUNTING, str(folder), name, str(results.fileno())]
            clients.append(subprocess.Popen(command, pass_fds=[results.fileno()]))
        return len(clients) - 1

    def results_of(client):
        return [int(line) for line in (tmp_path / str(client)).read_text().split()]

    def wait_for_progress(client, calls):
        wanted = len(results_of(client)) + calls
        wait_for(lambda: len(results_of(client)) >= wanted, "a client counts")

    running = [start_client() for _ in range(3)]
    try:
        for _ in range(8):
            for client in running:
                wait_for_progress(client, chance.randint(2, 20))
            victims = chance.choice(["owner", "owner", "client", "owner and client"])
            if "owner" in victims:
                kill_owner(folder)
            if "client" in victims:
                clients[running.pop(chance.randrange(len(running)))].kill()
                running.append(start_client())
        for client in running:
            wait_for_progress(client, 2)
    finally:
        for process in clients:
            process.kill()
    assert {process.wait() for process in clients} == {-signal.SIGKILL}
    with shared(folder) as db:
        for client in range(len(clients)):
            results = results_of(client)
            assert results == list(range(1, len(results) + 1))
            assert db.get(str(client)) - len(results) in (0, 1)  # its last call was cut off


WORKERS = """
import asyncio, multiprocessing, os, pickle, sys
import kvstore

def writes_much(path):
    with kvstore.open(path, timeout=100) as db:
        for number in range(30):  # so that RocksDB flushes
            db.put(str(number), os.urandom(900_000))
        with db.watch("done") as watch:
            db.put("done", 1)
            next(watch)
        assert not [name for name in os.listdir(path) if "SOCKET" in name]
        try:
            pickle.dumps(db)
        except TypeError:
            db.put("refused", True)
    assert "PID" not in os.listdir(path)
    with kvstore.open(path, timeout=100) as db:
        assert db.get("refused")

def never_closes(path):
    global db
    db = kvstore.open(path, timeout=100)
    db.put("done", 1)

def uses_asyncio(path):
    async def main():
        async with kvstore.open_async(path, timeout=100) as db:
            await db.put("done", 1)
    asyncio.run(main())

def opens_that_of_the_parent(_):
    try:
        kvstore.open(f"{sys.argv[1]}/parent")
    except kvstore.SetupError as error:
        print("in use" in str(error), flush=True)

with kvstore.open(f"{sys.argv[1]}/parent", timeout=100):
    for work in (writes_much, never_closes, uses_asyncio, opens_that_of_the_parent):
        path = f"{sys.argv[1]}/{work.__name__}"
        worker = multiprocessing.get_context("fork").Process(target=work, args=(path,))
        worker.start()
        worker.join()
        with kvstore.open(path, timeout=100) as result:
            print(worker.exitcode, result.get("done"), flush=True)
"""


@pytest.mark.long
def test_a_forked_worker_opens_a_store_of_its_own(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONWARNINGS", "ignore::DeprecationWarning")  # a fork with threads
    assert python(WORKERS, tmp_path).splitlines() == ["0 1", "0 1", "0 1", "True", "0 None"]


UNUSUAL_WORKERS = """
import multiprocessing, os, sys
import kvstore

def cannot_run_python(path):  # as after a change to a user who may not read it
    sys.executable = f"{path}/python"
    return kvstore.open(path, timeout=100)

def starts_a_python_that_fails(path):
    os.environ["PYTHONHASHSEED"] = "not a number"
    return kvstore.open(path, timeout=100)

def is_frozen(path):
    sys.frozen = True
    return kvstore.open(path, timeout=100)

def has_no_child_to_wait_for(path):
    db = kvstore.open(path, timeout=100)
    try:
        os.waitpid(-1, os.WNOHANG)
    except ChildProcessError:
        return db

def work(opens):
    global db
    try:
        db = opens(f"{sys.argv[1]}/{opens.__name__}")
        print(db.incr("n"), flush=True)
    except kvstore.SetupError as error:
        print(error, flush=True)

kvstore.open(f"{sys.argv[1]}/parent").close()
sys.stderr = sys.stdout
for opens in (cannot_run_python, starts_a_python_that_fails, is_frozen, has_no_child_to_wait_for):
    worker = multiprocessing.get_context("fork").Process(target=work, args=(opens,))
    worker.start()
    worker.join()
"""


@pytest.mark.long
def test_a_forked_worker_that_cannot_start_an_owner_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONWARNINGS", "ignore::DeprecationWarning")  # a fork with threads
    lines = python(UNUSUAL_WORKERS, tmp_path).splitlines()
    assert ["spawn start method" in line for line in lines] == [True, True, True, False]
    assert lines[-1] == "1"


def test_a_network_file_system_gets_a_warning(folder, monkeypatch, caplog):
    shared(folder).close()
    assert "network file system" not in caplog.text
    mount = SimpleNamespace(mountpoint=str(folder.parent.resolve()), fstype="nfs4")
    mounts = [*psutil.disk_partitions(all=True), mount]
    monkeypatch.setattr(psutil, "disk_partitions", lambda **_: mounts)
    with shared(folder) as db:
        assert db.incr("visits") == 1
    assert "is on a network file system (nfs4)" in caplog.text


def test_a_volume_of_root_gets_the_advice_to_use_a_subdirectory(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    message = shared_directory._other_user_message("/volume", user=0)
    assert "/volume/store" in message
    assert "sudo" not in message


@pytest.mark.long
def test_a_stopped_store_can_be_copied_and_keeps_its_durability(folder, tmp_path):
    with shared(folder) as safe:
        safe.put("a", 1)
        end_owner(folder)
        shutil.copytree(folder, tmp_path / "copy")
        with shared(folder, durability="os"):
            assert safe.get("a") == 1
            kill_owner(folder)
    wait_until_free(folder)
    kvstore.open(folder).close()
    assert (folder / "SOCKET-disk").is_file()


@pytest.mark.long
def test_a_store_opens_beside_the_files_of_a_project(folder, tmp_path, monkeypatch):
    (tmp_path / "types.py").write_text("UserId = int")
    monkeypatch.syspath_prepend(tmp_path)
    folder.mkdir()
    files = [folder / name for name in (".gitkeep", ".gitignore", ".DS_Store")]
    for file in files:
        file.touch()
    shared(folder).close()
    assert all(file.exists() for file in files)


ADOPTING = """
import ctypes, os, pathlib, signal, subprocess, sys
import kvstore

PR_SET_CHILD_SUBREAPER = 36
ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
other_child = subprocess.Popen(["sh", "-c", "exit 7"])
db = kvstore.open(sys.argv[1], shared=True, timeout=100)
db.incr("n")
owner = int(pathlib.Path(sys.argv[1], "PID").read_text())
os.kill(owner, signal.SIGKILL)
os.waitid(os.P_PID, owner, os.WEXITED | os.WNOWAIT)
db.incr("n")
print(os.path.exists(f"/proc/{owner}"), other_child.wait())
"""


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="it needs a subreaper")
def test_a_program_that_adopts_owners_reaps_them_and_no_other_child(folder):
    assert python(ADOPTING, folder) == "False 7\n"


def test_the_error_for_a_path_shows_its_address(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(kvstore.BadRequest) as refused:
        kvstore.connect("./data")
    assert f"kv+file://{tmp_path.resolve()}/data?create=true" in str(refused.value)


@pytest.mark.long
def test_an_address_with_create_makes_the_store_only_once(folder):
    address = f"{address_of(folder)}&create=true"
    with kvstore.connect(address) as db:
        assert db.incr("n") == 1
        with kvstore.connect(address) as unused, pickle.loads(pickle.dumps(db)) as copy:
            end_owner(folder)
            shutil.rmtree(folder)
            for client in (db, unused, copy):
                with pytest.raises(kvstore.Unavailable):
                    client.get("n", timeout=0.2)
    assert not folder.exists()


@pytest.mark.long
def test_an_owner_does_not_recreate_a_store_that_was_deleted_while_it_started(tmp_path):
    with shared_directory.spawn_owner("shared", str(tmp_path), "os", None, creates=False) as owner:
        assert b"was removed" in owner.stdout.read()
    assert not list(tmp_path.iterdir())


@pytest.mark.long
@pytest.mark.parametrize("is_copy", [False, True])
async def test_only_new_calls_reach_a_store_that_replaces_the_old_one(folder, tmp_path, is_copy):
    with kvstore.open(tmp_path / "next", timeout=WAIT_S) as db:
        db.put("key:new", 1)
    if is_copy:
        shutil.copytree(tmp_path / "next", folder)

    def replace_after_reading(tx):
        tx.get("absent")
        end_owner(folder)
        shutil.rmtree(folder)
        shutil.copytree(tmp_path / "next", folder)
        with tx.outside():
            assert dict(db.scan("key:")) == {"key:new": 1}
        tx.put("absent", 1)

    with shared(folder) as db, Lock(db, "lock", ttl=10 * WAIT_S) as lock:
        async with kvstore.connect_async(address_of(folder)) as adb:
            await adb.put("key:old", 1)
            with db.watch("key:") as watch:
                with pytest.raises(kvstore.Unavailable, match="was replaced"):
                    db.transact(replace_after_reading)
                with pytest.raises(kvstore.Unavailable, match="was replaced"):
                    next(watch)
            assert not lock.is_held
            assert await adb.incr("absent") == 1


@pytest.mark.long
def test_a_write_in_progress_is_not_repeated_in_a_new_store(folder, tmp_path, monkeypatch):
    with kvstore.open(tmp_path / "next", timeout=WAIT_S) as db:
        db.put("key:new", 1)
    with shared(folder) as db, LiveCopy(db, "key:") as live:
        db.put("key:old", 1)
        wait_for(lambda: "key:old" in live, "the live copy has the key")
        ask = db._driver._ask

        def lose_reply(*request):
            monkeypatch.undo()
            ask(*request)
            moved = folder.rename(tmp_path / "moved")
            wait_until_free(moved)
            (tmp_path / "next").rename(folder)
            return Broken("closed by the node")

        monkeypatch.setattr(db._driver, "_ask", lose_reply)
        monkeypatch.setattr(db._core.table, "refresh_at", float("inf"))
        with pytest.raises(kvstore.OutcomeUnknown, match="was replaced"):
            db.put("a", 1)
        assert db.get("a") is None
        wait_for(lambda: list(live) == ["key:new"], "the live copy follows the new store")


@pytest.mark.long
def test_jobs_of_a_replaced_store_leave_the_jobs_of_the_new_one_alone(folder, tmp_path):
    with kvstore.open(tmp_path / "next", timeout=WAIT_S) as db:
        for _ in range(2):
            Queue(db, "mail").put("new")
    with shared(folder) as db:
        queue = Queue(db, "mail", attempts=1, ttl=10 * WAIT_S)
        for _ in range(2):
            queue.put("old")
        finished, failed = queue.take(), queue.take()
        end_owner(folder)
        shutil.rmtree(folder)
        (tmp_path / "next").rename(folder)
        failed.fail("no such address")
        with pytest.raises(JobLost, match="was replaced"):
            finished.done()
        assert queue.waiting() == 2
        assert not list(queue.failed())
