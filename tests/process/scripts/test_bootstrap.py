"""`scripts/bootstrap_cluster.sh` with real nodes, on this machine and through an imitated ssh."""

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.bootstrap.hosts import settle_hosts
from scripts.bootstrap.install_node import environment_file, read_environment, with_settings
from scripts.bootstrap.options import UsageError, node_at, parse
from scripts.bootstrap.process_counts import check_ports_apart, founding_slot_count
from scripts.bootstrap.remembered import recall, remember
from tests.support.bootstrap import KVSTORE, SCRIPT, SMALL, Bootstrap, members, zones
from tests.support.local_clusters import free_ports

LONG = pytest.mark.long


@pytest.fixture
def bootstrap(tmp_path: Path) -> Iterator[Bootstrap]:
    runner = Bootstrap(tmp_path / """Ann's "cluster" $HOME 100%20 #1?""", 3)
    yield runner
    for pid in runner.pids().values():
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            continue


def is_ready(port: int) -> bool:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/health/ready", timeout=60) as answer:
        return bool(answer.status == 200)


def leave_request(node: str, http_port: int) -> urllib.request.Request:
    """Make a request that removes a node from the cluster but does not end its process."""
    url = f"http://127.0.0.1:{http_port}/v1/cluster/topology"
    change = json.dumps({"type": "leave", "node": node}).encode()
    return urllib.request.Request(url, change, {"Content-Type": "application/json"})


@pytest.mark.long
def test_only_missing_nodes_are_started(bootstrap: Bootstrap) -> None:
    first = bootstrap.run(*bootstrap.hosts, *SMALL)
    assert first.returncode == 0, first.stderr
    assert first.stdout.count(" started on ") == 3
    assert first.stdout.splitlines()[-1].count(" --dir ") == 1  # how to stop it
    assert all(map(is_ready, bootstrap.http_ports))
    assert bootstrap.run("--dry-run").stdout.count(" is already running on ") == 3
    pids = bootstrap.pids()

    os.kill(pids["n2"], signal.SIGKILL)
    while (Path("/proc") / str(pids["n2"]) / "exe").exists():
        time.sleep(0.02)
    again = bootstrap.run(*SMALL)  # the hosts are remembered
    assert again.returncode == 0, again.stderr
    assert again.stdout.count(" started on ") == 1
    assert "n2 started on" in again.stdout
    now = bootstrap.pids()
    assert now["n2"] != pids["n2"]
    assert (now["n1"], now["n3"]) == (pids["n1"], pids["n3"])

    stopped = bootstrap.run("--stop")
    assert stopped.returncode == 0, stopped.stderr
    assert stopped.stdout.count(" stopped") == 3
    assert bootstrap.pids() == {}
    assert bootstrap.run("--stop").stdout.count("was not running") == 3


@pytest.mark.long
def test_nodes_join_leave_and_are_replaced(bootstrap: Bootstrap) -> None:
    fourth = Bootstrap(bootstrap.directory, 1)
    assert bootstrap.run(*bootstrap.hosts, *SMALL).returncode == 0
    joined = bootstrap.run("--join", *fourth.hosts, "--zone", "b")
    assert joined.returncode == 0, joined.stderr
    assert "n4 started on" in joined.stdout
    assert zones(bootstrap) == {"n1": "", "n2": "", "n3": "", "n4": "b"}

    urllib.request.urlopen(leave_request("n4", bootstrap.http_ports[0]), timeout=60).close()
    while members(bootstrap) == ["n1", "n2", "n3", "n4"]:
        time.sleep(0.1)
    pid = bootstrap.pids()["n4"]
    without = bootstrap.run()
    assert without.returncode == 0, without.stderr
    assert "n4 on" in without.stdout
    assert "is not a member of the cluster any more" in without.stdout
    assert not (Path("/proc") / str(pid) / "exe").exists()
    with_old_list = bootstrap.run(*bootstrap.hosts, *fourth.hosts)
    assert with_old_list.returncode == 0, with_old_list.stderr
    assert f"To let it join again: --join {fourth.hosts[0]}" in with_old_list.stderr
    assert members(bootstrap) == ["n1", "n2", "n3"]
    assert bootstrap.run("--join", *fourth.hosts, "--zone", "b").returncode == 0
    assert members(bootstrap) == ["n1", "n2", "n3", "n4"]

    refused = bootstrap.run("--replace", "n4")
    assert refused.returncode == 1
    assert "n4 is running: stop it first" in refused.stderr
    os.kill(bootstrap.pids()["n4"], signal.SIGKILL)
    replaced = bootstrap.run("--replace", "n4")
    assert replaced.returncode == 0, replaced.stderr
    assert len(list(bootstrap.directory.glob("n4.lost.*"))) == 1
    assert zones(bootstrap)["n4"] == "b"

    left = bootstrap.run("--leave", "n3")
    assert left.returncode == 0, left.stderr
    assert "n3 stopped" in left.stdout
    assert members(bootstrap) == ["n1", "n2", "n4"]
    again = bootstrap.run()
    assert again.returncode == 0, again.stderr
    assert again.stdout.count(" is already running on ") == 3


@pytest.mark.long
def test_nodes_with_several_processes(bootstrap):
    port = free_ports(4)
    host = f"127.0.0.1:{port}:{port + 2}"
    first = bootstrap.run("--secure", host, *SMALL, "--processes", "2")
    assert first.returncode == 0, first.stderr
    assert f"n1.1  kv://127.0.0.1:{port + 1}  https://127.0.0.1:{port + 3}" in first.stdout
    fewer = bootstrap.run("--", "--processes=1")
    assert fewer.returncode == 2
    assert "kvstore leave n1.1" in fewer.stderr

    assert bootstrap.run("--stop").returncode == 0
    again = bootstrap.run()  # the number is remembered
    assert again.returncode == 0, again.stderr
    assert "n1.1  kv://" in again.stdout


@pytest.mark.parametrize(
    ("hosts", "serve_options", "slots"),
    [
        (3, ["--processes", "8"], None),
        (3, ["--processes", "auto"], None),
        (4, ["--processes=8"], 1024),
        (13, ["--processes", "8"], 4096),
        (4, ["--processes", "8", "--slot-count", "256"], None),
    ],
)
def test_a_new_cluster_gets_ten_slots_for_each_process(hosts, serve_options, slots):
    nodes = [node_at(f"127.0.0.{number}", number) for number in range(1, hosts + 1)]
    assert founding_slot_count(parse(["--", *serve_options]), nodes) == slots


def test_processes_of_one_host_do_not_share_ports():
    options = parse(["--", "--processes", "2"])
    check_ports_apart(options, [node_at("db:7401", 1), node_at("db:7403", 2), node_at("db2", 3)])
    with pytest.raises(UsageError, match="n1 and n2 would use the same ports"):
        check_ports_apart(options, [node_at("db:7401", 1), node_at("db:7402", 2)])


def test_the_cluster_says_which_node_is_where() -> None:
    """Names stay with their nodes, also when one has left or moved since the list was written."""
    members = {1: "a:7401:8401", 2: "moved:7401:8401", 4: "d:7401:8401"}
    hosts = settle_hosts(["a", "b", "c", "d"], ["a", "c", "d", "e"], "", members)
    assert [(node.name, node.host) for node in hosts.nodes] == [
        *(("n1", "a"), ("n2", "moved"), ("n4", "d"), ("n5", "e")),
    ]
    assert hosts.newcomers == {5}
    assert [node.name for node in hosts.gone] == ["n3"]
    assert [node.name for node in hosts.refused] == ["n3"]

    # Somebody who has no list of their own, and one whose nodes are all off.
    assert settle_hosts([], ["d"], "", members).lines == [*hosts.lines[:2], "-", hosts.lines[3]]
    off = settle_hosts(["a", "-b", "c"], ["c", "b", "a"], "", {})
    assert [node.name for node in off.nodes] == ["n1", "n3"]
    assert settle_hosts(["a", "-b", "c"], [], "b", members={}).newcomers == {2}


@pytest.mark.long
def test_other_hosts_are_reached_by_ssh(bootstrap: Bootstrap, tmp_path: Path) -> None:
    stand_in = tmp_path / "ssh"
    log = tmp_path / "targets"
    stand_in.write_text(f'#!/bin/sh\necho "$1" >>"{log}"\nshift\nexec bash -c "$*"\n')
    stand_in.chmod(0o755)
    remote = bootstrap.directory / "it's there"
    bootstrap.options = ["--ssh", str(stand_in), "--ssh-always", "--ssh-user", "kv"]
    bootstrap.options += ["--remote-dir", str(remote), "--remote-kvstore", KVSTORE]
    begun = bootstrap.run(*bootstrap.hosts, *SMALL)
    assert begun.returncode == 0, begun.stderr
    assert (remote / "n3.log").exists()
    assert set(log.read_text().split()) == {"kv@127.0.0.1"}
    assert bootstrap.run("--stop").stdout.count(" stopped") == 3


@pytest.mark.long
def test_a_secure_cluster(bootstrap):
    """Certificates reach the nodes, and the token that is printed opens the cluster."""
    made = bootstrap.run("--secure", *bootstrap.hosts, *SMALL)
    assert made.returncode == 0, made.stderr
    (token,) = re.findall(r"KVSTORE_TOKEN=(\S+)", made.stdout)
    exports = re.findall(r"export (KVSTORE_URL|KVSTORE_CERTS)=(.*)", made.stdout)
    settings = {name: " | ".join(shlex.split(value)) for name, value in exports}
    command = [sys.executable, "-m", "kvstore", "put", "greeting", "hello"]
    for given, status in ((token, 0), ("wrong", 2)):
        environment = {**os.environ, **settings, "KVSTORE_TOKEN": given}
        done = subprocess.run(command, env=environment, capture_output=True, check=False)
        assert done.returncode == status, done.stderr
    again = bootstrap.run(*bootstrap.hosts, *SMALL)
    assert again.returncode == 0, again.stderr
    assert "KVSTORE_TOKEN=" not in again.stdout


@pytest.mark.long
def test_the_first_node_leaves_a_secure_cluster(bootstrap):
    assert bootstrap.run("--secure", *bootstrap.hosts[:2], *SMALL, "--copies", "1").returncode == 0
    left = bootstrap.run("--leave", "n1")
    assert left.returncode == 0, left.stderr
    assert "n1 stopped" in left.stdout


@pytest.mark.long
def test_a_node_that_cannot_start_is_named_with_its_log(bootstrap: Bootstrap) -> None:
    port = int(bootstrap.hosts[1].split(":")[1])
    with socket.create_server(("127.0.0.1", port)):
        failed = bootstrap.run(*bootstrap.hosts, "--timeout", "20", *SMALL)
    assert failed.returncode == 1
    assert f"n2 on 127.0.0.1:{port} is not ready" in failed.stderr
    assert f"cannot listen on 127.0.0.1:{port}" in failed.stderr
    assert bootstrap.run("--stop").returncode == 0


@pytest.mark.long
def test_another_process_with_the_same_id_is_not_stopped(bootstrap: Bootstrap) -> None:
    bootstrap.directory.mkdir(parents=True)
    with subprocess.Popen(["sleep", "60"]) as other:
        (bootstrap.directory / "n1.pid").write_text(f"{other.pid}\n")
        assert bootstrap.run(*bootstrap.hosts, "--stop").returncode == 0
        assert other.poll() is None
        other.kill()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["here:x"], "'here:x' is not HOST"),
        pytest.param(["a,b,c"], "'a,b,c' is neither the name nor the address", marks=LONG),
        pytest.param(["--join", "a/b"], "'a/b' is neither the name nor the address", marks=LONG),
        pytest.param(["--ssh-user", "-v"], "needs the name of a user", marks=LONG),
        pytest.param(["--port", "1"], "no option --port", marks=LONG),
        pytest.param(["--hosts"], "--hosts needs a value", marks=LONG),
        pytest.param(["--hosts", "/nowhere/hosts"], "cannot read the hosts file", marks=LONG),
        pytest.param(["--timeout", "soon"], "'soon'", marks=LONG),
        pytest.param(["--zone", "b"], "--zone is for --join and --replace", marks=LONG),
        pytest.param(["--leave", "n9"], "no node n9; the nodes are n1 n2 n3", marks=LONG),
    ],
)
def test_wrong_usage_is_refused(bootstrap: Bootstrap, arguments: list[str], message: str) -> None:
    refused = bootstrap.run(*arguments)
    assert refused.returncode == 2
    assert message in refused.stderr


@pytest.mark.parametrize(
    "change",
    [
        [],
        pytest.param(["--stop"], marks=LONG),
        pytest.param(["--leave", "n2"], marks=LONG),
        pytest.param(["--replace", "n2"], marks=LONG),
    ],
)
def test_a_dry_run_changes_nothing(bootstrap: Bootstrap, change: list[str]) -> None:
    shown = bootstrap.run("--dry-run", "--secure", *bootstrap.hosts, *change)
    assert shown.returncode == 0, shown.stderr
    assert "n2" in shown.stdout
    assert ("n2 would be started on" in shown.stdout) == (change in ([], ["--replace", "n2"]))
    assert not bootstrap.directory.exists()


def test_an_operators_settings_stay() -> None:
    text = '# mine\nfounders = ["a:7401"]\nzone = "rack-a"\n'
    changed = with_settings(text, {"founders": None, "join": ["b:7401"], "zone": "rack-a"})
    assert changed == '# mine\nzone = "rack-a"\njoin = ["b:7401"]\n'
    with pytest.raises(SystemExit, match="on one line: founders"):
        with_settings('founders = [\n  "a:7401",\n]\n', {"founders": None})


def test_a_backup_folder_stays_text():
    variables = {"KVSTORE_URL": "kv://a:7401", "FOLDER": r"""/mnt/Ann's "b" \n $HOME %h """}
    text = environment_file(variables)
    assert text.splitlines() == [
        "KVSTORE_URL=kv://a:7401",
        r'''FOLDER="/mnt/Ann's \"b\" \\n \$HOME %h "''',
    ]
    assert read_environment(f"# mine\n{text}") == variables


def test_a_checkout_may_have_any_path(bootstrap, tmp_path):
    checkout = tmp_path / "Ann's $HOME 100%"
    (checkout / "scripts").mkdir(parents=True)
    shutil.copy(SCRIPT, checkout / "scripts")
    shutil.copytree(SCRIPT.with_name("bootstrap"), checkout / "scripts" / "bootstrap")
    (checkout / ".venv").symlink_to(sys.prefix)
    bootstrap.script, bootstrap.options = checkout / "scripts" / SCRIPT.name, []
    started = bootstrap.run(bootstrap.hosts[0], *SMALL)
    assert started.returncode == 0, started.stderr
    assert bootstrap.run("--stop").stdout == "n1 stopped\n"


@pytest.mark.parametrize(
    ("has_certificates", "arguments", "is_open"),
    [
        (False, [], True),
        (False, ["--join", "127.0.0.1:7402"], True),
        (False, ["127.0.0.1:7401"], False),
        (False, ["--secure"], False),
        (True, [], False),
        (True, ["--join", "127.0.0.1:7402"], False),
        (True, ["--insecure"], True),
        (True, ["--insecure", "--secure"], True),
    ],
)
def test_insecure_is_recalled_only_without_certificates(
    tmp_path, capsys, has_certificates, arguments, is_open
):
    remember(parse(["--dir", str(tmp_path), "--insecure"]))
    if has_certificates:
        (tmp_path / "certs").mkdir()
    options = parse(["--dir", str(tmp_path), *arguments])
    recall(options)
    assert ("--insecure" in options.all_serve_options) == is_open
    is_told = "--insecure of an earlier run is not used" in capsys.readouterr().err
    assert is_told == (has_certificates and not is_open)


def test_a_plain_run_starts_a_cluster_with_its_certificates(bootstrap):
    (bootstrap.directory / "certs").mkdir(parents=True)
    (bootstrap.directory / "options.json").write_text('{"--insecure": true}')
    (bootstrap.directory / "hosts").write_text(bootstrap.hosts[0])
    steps = bootstrap.run("--dry-run").stdout
    assert " --certs " in steps
    assert "--insecure" not in steps


@pytest.mark.long
def test_a_run_with_hosts_starts_the_release_of_the_checkout(bootstrap):
    bootstrap.directory.mkdir()
    (bootstrap.directory / "options.json").write_text('{"--kvstore": ["/old/kvstore"]}')
    (bootstrap.directory / "hosts").write_text(bootstrap.hosts[0])
    bootstrap.options = ["--dry-run"]
    assert "/old/kvstore serve" in bootstrap.run("--join", bootstrap.hosts[1]).stdout
    again = bootstrap.run(bootstrap.hosts[0]).stdout
    assert " serve " in again
    assert "/old/kvstore" not in again


@pytest.mark.long
def test_hosts_are_read_from_a_file(bootstrap: Bootstrap, tmp_path: Path) -> None:
    hosts = tmp_path / "hosts"
    hosts.write_text("# three\n\n" + "  # mine\n".join(bootstrap.hosts))
    answer = bootstrap.run("--hosts", str(hosts), "--stop")
    assert answer.stdout.splitlines() == [f"n{n} was not running" for n in (1, 2, 3)]
    assert bootstrap.run("--help").stdout.startswith("Usage:")
