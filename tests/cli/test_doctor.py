import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from kvstore.cli import doctor as module
from kvstore.cli.doctor import (
    disk_check,
    doctor,
    fsync_check,
    machine,
    memory_check,
    open_files_check,
)
from tests.support.fake_admin import FakeAdmin


@pytest.fixture
def admin() -> Iterator[FakeAdmin]:
    with FakeAdmin() as cluster:
        yield cluster


def examine(url: str, directory: Path) -> tuple[int, dict[str, dict[str, Any]]]:
    """Run the command and return its exit status and the checks by name."""
    arguments = ["--url", url, "--dir", str(directory), "-o", "json"]
    result = CliRunner().invoke(doctor, arguments, standalone_mode=False)
    if result.exception is not None:
        raise result.exception
    return result.return_value, {one["name"]: one for one in json.loads(result.stdout)}


def states(checks: dict[str, dict[str, Any]]) -> dict[str, str]:
    return {name: one["state"] for name, one in checks.items() if one["group"] == "cluster"}


def test_a_healthy_cluster_is_ok(admin: FakeAdmin, tmp_path: Path) -> None:
    status, checks = examine(admin.url, tmp_path)
    assert set(states(checks).values()) == {"ok"}
    assert checks["cluster"]["found"].startswith("Healthy: 3 nodes")
    assert "n3 reachable" in checks
    assert all(one["advice"] == "" for one in checks.values() if one["state"] == "ok")
    assert status == int(any(one["state"] == "bad" for one in checks.values()))
    assert list(tmp_path.iterdir()) == []


def test_each_problem_of_the_report_is_a_check(admin: FakeAdmin, tmp_path: Path) -> None:
    admin.kill(0)
    admin.kill(2)
    admin.nodes[1].changes = {"sync_ms_mean": 32.0, "sync_ms_recent": 32.0}
    status, checks = examine(admin.url, tmp_path)
    assert status == 1
    assert states(checks) == {"dead-nodes": "bad", "slow-disks": "warn", "n2 reachable": "ok"}
    assert checks["dead-nodes"]["found"].startswith(
        "2 of 3 nodes are down: n1 and n3, or n2 is cut off"
    )
    assert checks["dead-nodes"]["advice"].startswith("Start the nodes")


def test_a_client_port_that_cannot_be_reached_from_here(admin: FakeAdmin, tmp_path: Path) -> None:
    admin.stop(0)
    _, checks = examine(admin.url, tmp_path)
    assert checks["n1 reachable"]["state"] == "bad"
    assert "refused" in checks["n1 reachable"]["found"]


def test_a_node_that_only_the_others_cannot_reach(admin: FakeAdmin, tmp_path: Path) -> None:
    """Regression: the advice was to remove it."""
    admin.killed.add(2)
    for node in admin.nodes:
        node.states["n3"] = "dead"
    _, checks = examine(admin.url, tmp_path)
    assert checks["n3 reachable"]["state"] == "bad"
    assert "n3 is running, but the other nodes cannot reach it" in checks["n3 reachable"]["found"]
    assert "do not replace or remove it" in checks["n3 reachable"]["advice"]


def test_fewer_than_three_nodes_are_a_warning(tmp_path: Path) -> None:
    with FakeAdmin("only") as admin:
        status, checks = examine(admin.url, tmp_path)
    assert states(checks)["copies"] == "warn"
    assert status == 0


def test_without_a_cluster_the_machine_is_still_checked(tmp_path: Path) -> None:
    status, checks = examine("kv://127.0.0.1:1", tmp_path)
    assert status == 1
    assert checks["cluster"]["state"] == "bad"
    assert "no node answers" in checks["cluster"]["found"]
    assert {"fsync", "open files", "disk", "memory"} <= set(checks)


def test_the_table_ends_with_advice(tmp_path: Path) -> None:
    result = CliRunner().invoke(doctor, ["--url", "kv://127.0.0.1:1", "--dir", str(tmp_path)])
    head, first, *_ = result.stdout.splitlines()
    assert head.split() == ["STATE", "CHECK", "FOUND"]
    assert first.split()[:2] == ["bad", "cluster"]
    assert "\ncluster: start the nodes" in result.stdout


def test_a_directory_that_does_not_exist_yet(tmp_path: Path) -> None:
    assert fsync_check(tmp_path / "a" / "b").name == "fsync"
    assert not (tmp_path / "a").exists()
    file = tmp_path / "file"
    file.touch()
    assert fsync_check(file).state == "bad"


@pytest.mark.parametrize(("ms", "state"), [(9.0, "ok"), (11.0, "warn"), (51.0, "bad")])
def test_a_slow_disk_is_reported(
    tmp_path: Path, ms: float, state: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_fsync_ms_median", lambda directory: ms)
    assert fsync_check(tmp_path).state == state


def test_limits_of_the_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert [open_files_check(n).state for n in (1_024, 4_096)] == ["warn", "ok"]
    assert [memory_check(n * 2**20).state for n in (100, 2_000)] == ["warn", "ok"]
    for free, total, state in [
        (50 * 2**30, 100 * 2**30, "ok"),
        (2**30 - 1, 2**31, "warn"),
        (40 * 2**30, 1_000 * 2**30, "warn"),
    ]:
        usage = type("Usage", (), {"free": free, "total": total})
        monkeypatch.setattr("shutil.disk_usage", lambda _, usage_now=usage: usage_now)
        assert disk_check(tmp_path).state == state


def test_the_limit_of_the_node_counts_and_not_that_of_the_command(tmp_path: Path) -> None:
    limited = (
        "import resource as r; r.setrlimit(r.RLIMIT_NOFILE, (99, 99)); print(flush=True); input()"
    )
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", limited], stdin=pipe, stdout=pipe) as node:
        assert node.stdout is not None
        node.stdout.readline()
        (tmp_path / "PID").write_text(str(node.pid))
        found = {check.name: check for check in machine(tmp_path)}["open files"]
        node.communicate(b"\n")
    assert found.state == "warn"
    assert found.found == "at most 99, which is enough for 12 connections per port"


@pytest.mark.parametrize(
    ("options", "prefix", "is_named"),
    [
        ("'--enable-shared'", "/home/u/.pyenv/versions/3.11.7", True),
        ("'--enable-shared' '--enable-optimizations'", "/opt/python", False),
        ("'--enable-shared'", "/usr", False),
        (None, "C:/Python311", False),
    ],
)
def test_a_python_without_optimisations_is_named(tmp_path, monkeypatch, options, prefix, is_named):
    monkeypatch.setattr("sysconfig.get_config_var", lambda _: options)
    monkeypatch.setattr("sys.base_prefix", prefix)
    found = {check.name: check for check in machine(tmp_path)}["python"]
    assert ("built without optimisations" in found.found) == is_named
