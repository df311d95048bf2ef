"""The bootstrap script with wrong commands, their corrections, and lost directories."""

import errno
import os
import shutil
import signal
import socket
import subprocess

import pytest

from kvstore.storage.datadir import DataDir
from scripts.bootstrap.hosts import saved_hosts
from scripts.bootstrap.lost_data import SET_ASIDE
from scripts.bootstrap.options import node_at, parse
from scripts.bootstrap.process_counts import absent
from tests.support.bootstrap import KVSTORE, SMALL, Bootstrap, members
from tests.support.local_clusters import free_ports


@pytest.fixture
def bootstrap(tmp_path):
    runner = Bootstrap(tmp_path / "cluster", 3)
    yield runner
    runner.run("--stop", *([] if (runner.directory / "hosts").exists() else runner.hosts))


def succeed(bootstrap, *arguments):
    done = bootstrap.run(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "reason"),
    [("--process 4", "--processes"), ("--processes 2 --engine memory", "one process only")],
)
def test_wrong_settings_change_nothing(bootstrap, options, reason):
    failed = bootstrap.run("--secure", bootstrap.hosts[0], "--", *options.split())
    assert failed.returncode == 1
    assert reason in failed.stderr
    assert list(bootstrap.directory.iterdir()) == []


@pytest.mark.long
def test_a_corrected_list_founds_the_cluster(bootstrap):
    first, wrong, second = bootstrap.hosts
    with socket.create_server(("127.0.0.1", node_at(wrong).port)):
        assert bootstrap.run(first, wrong, *SMALL).returncode == 1
    succeed(bootstrap, second, first, *SMALL)
    assert members(bootstrap) == ["n1", "n2"]
    assert succeed(bootstrap, first, second).count("is already running") == 2


@pytest.mark.long
def test_a_folder_that_records_a_cluster_never_founds_another(bootstrap, tmp_path):
    succeed(bootstrap, *bootstrap.hosts[:2], *SMALL)
    succeed(bootstrap, "--stop")
    hosts = (bootstrap.directory / "hosts").read_text()
    for name in ("n1", "n2"):
        (bootstrap.directory / name).rename(tmp_path / name)
    for arguments in ([], bootstrap.hosts[:1], bootstrap.hosts):
        refused = bootstrap.run(*arguments)
        assert refused.returncode == 1
        assert "records a cluster, but there is no data" in refused.stderr
    assert bootstrap.pids() == {}
    assert (bootstrap.directory / "hosts").read_text() == hosts

    (tmp_path / "n2").rename(bootstrap.directory / "n2")
    assert "use --replace n1" in bootstrap.run().stderr
    assert list(bootstrap.pids()) == ["n2"]
    (tmp_path / "n1").rename(bootstrap.directory / "n1")
    succeed(bootstrap)


def test_a_record_that_cannot_be_read_is_not_taken_for_a_first_run(tmp_path, monkeypatch):
    def fail(*_, **__):
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail)
        with pytest.raises(OSError, match="Input/output"):
            saved_hosts(tmp_path)


@pytest.mark.long
def test_open_processes_are_not_reported_as_secure(bootstrap):
    succeed(bootstrap, "--insecure", "--secure", bootstrap.hosts[0], *SMALL)
    refused = bootstrap.run()
    assert refused.returncode == 1
    assert "anybody can use n1 without a token" in refused.stderr
    succeed(bootstrap, "--stop")
    succeed(bootstrap)


@pytest.mark.long
def test_a_corrected_http_port_is_used(bootstrap):
    node = node_at(bootstrap.hosts[0])
    taken = bootstrap.http_ports[1]
    with socket.socket() as other_program:
        other_program.bind(("127.0.0.1", taken))
        assert bootstrap.run(f"{node.address}:{taken}", *SMALL).returncode == 1
        assert node.http_address in succeed(bootstrap, bootstrap.hosts[0], *SMALL)


@pytest.mark.long
def test_failed_runs_do_not_stop_a_cluster_that_they_did_not_start(bootstrap):
    succeed(bootstrap, bootstrap.hosts[0])
    pids = bootstrap.pids()
    (bootstrap.directory / "hosts").unlink()  # as on a colleague's machine
    wrong = ("--timeout", "1", f"{node_at(bootstrap.hosts[0]).address}:{bootstrap.http_ports[1]}")
    assert bootstrap.run(*wrong).returncode == 1
    bootstrap.run(*wrong, "--", "--weight", "2")
    assert bootstrap.pids() == pids


@pytest.mark.long
@pytest.mark.longest
@pytest.mark.timeout(600)
def test_one_process_is_replaced_and_named_while_it_is_missing(bootstrap):
    port = free_ports(12)
    hosts = [f"127.0.0.{n + 1}:{port + 4 * n}:{port + 4 * n + 2}" for n in range(3)]
    bootstrap.options += ["--timeout", "150"]

    def kvstore(command):
        subprocess.run(f"{KVSTORE} {command} --url kv://127.0.0.1:{port}", shell=True, check=True)

    succeed(bootstrap, *hosts, *SMALL, "--processes", "2")
    kvstore("rebalance --wait")
    assert "n2.1 is running" in bootstrap.run("--replace", "n2.1").stderr
    assert "that machine has n2 n2.1" in bootstrap.run("--replace", "n2.2").stderr

    folder = bootstrap.directory / "n2"
    identity = (folder / "IDENTITY").read_text()
    os.kill(int((folder / "1/PID").read_text()), signal.SIGKILL)
    shutil.rmtree(folder / "1/db")
    assert "n2.1  kv://" in succeed(bootstrap, "--replace", "n2.1")
    assert (folder / "IDENTITY").read_text() == identity

    kvstore("leave n3.1")
    shown = succeed(bootstrap)
    assert "only 5 of 6 processes" in shown
    assert "--replace n3.1" in shown
    assert "is ready" in succeed(bootstrap, "--replace", "n3.1")


def test_each_missing_process_has_its_reason():
    options = parse(["--", "--processes", "4"])
    reasons = absent(options, node_at("db", 1), '{"count": 3, "left": [2]}', ["n1.1", "n1.4"])
    assert sorted(reasons) == ["n1.2", "n1.3", "n1.4"]
    assert "--replace n1.2" in reasons["n1.2"]
    assert "--stop" in reasons["n1.3"]
    assert "kvstore leave n1.4" in reasons["n1.4"]


def test_data_behind_a_symlink_stays_on_its_disk(tmp_path):
    link, disk = tmp_path / "data", tmp_path / "Ann's [disk]"
    link.symlink_to(disk)
    command = ["sh", "-c", SET_ASIDE + 'set_aside "$1"', "sh", link]
    assert "Mount the disk" in subprocess.run(command, capture_output=True, text=True).stderr

    DataDir.open(disk).close()
    identity = (disk / "IDENTITY").read_text()
    subprocess.run(command, check=True)
    DataDir.open(link).close()
    assert (disk / "IDENTITY").read_text() != identity
    assert [file.read_text() for file in disk.glob("lost+found/*/IDENTITY")] == [identity]


@pytest.mark.long
def test_ctrl_c_prints_no_traceback(bootstrap, tmp_path):
    interrupter = tmp_path / "kvstore"
    interrupter.write_text("kill -INT 0")  # as a terminal does, to the script's process group
    options = ["--dir", bootstrap.directory, "--kvstore", f"sh {interrupter}"]
    done = subprocess.run(
        [bootstrap.script, *options, bootstrap.hosts[0], *SMALL],
        capture_output=True,
        text=True,
        check=False,
        start_new_session=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    assert done.returncode == -signal.SIGINT
    assert done.stderr == "bootstrap_cluster: interrupted\n"
