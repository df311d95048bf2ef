"""The plan of `kvstore serve --processes`, and its supervision of small stand-ins for nodes."""

import os
import sys

import pytest

from kvstore.cli.serve import serve
from kvstore.errors import SetupError
from kvstore.server.settings import as_flags, load_settings, without_settings
from kvstore.server.supervisor import children, plan
from kvstore.server.supervisor.link import Membership
from kvstore.storage.process_dirs import ProcessRecord, write_record
from kvstore.system.resources import usable_cpus
from tests.support.paths import ROOT

MIB = 1 << 20


def settings_of(**flags):
    return load_settings(flags, {}, None)


def test_each_process_has_its_own_name_ports_and_share_of_the_budgets(tmp_path):
    machine = settings_of(
        name="db",
        host="::",
        advertised_address="[::1]:9000",
        founders="[::1]:9000,[::1]:9100",
        insecure=True,
        data_dir=tmp_path,
        processes=4,
        cache_bytes="1GiB",
        key_log_bytes="40MiB",
        scrub_bytes_per_s=1,
        ordered_index="false",
    )
    first, last = (plan.process_settings(machine, number, 4, None) for number in (0, 3))
    assert (first.name, first.data_dir, first.founders) == ("db", tmp_path, machine.founders)
    assert (last.name, last.data_dir, last.founders) == ("db.3", tmp_path / "3", ())
    assert (last.port, last.http_port, last.join) == (7404, 8404, ("[::1]:9000",))
    assert (last.advertised_address, last.advertised_http_address) == ("[::1]:9003", "[::1]:8404")
    for process in (first, last):
        budgets = process.cache_bytes, process.key_log_bytes, process.scrub_bytes_per_s
        assert budgets == (256 * MIB, 10 * MIB, 1)
        flags = serve.make_context("serve", as_flags(process)).params
        given = {name: value for name, value in flags.items() if value or name == "ordered_index"}
        assert load_settings(given, {}, None) == process


def test_a_process_inherits_no_settings():
    variables = {"KVSTORE_PROCESSES": "2", "KVSTORE_SETTINGS_FILE": "a.toml", "HOME": "/root"}
    assert without_settings(variables) == {"HOME": "/root"}


@pytest.mark.parametrize(
    ("replace", "members", "replaced"),
    [
        ("old", ("old.1",), ["old.1", ""]),
        ("db", ("db", "db.1", "db.2"), ["db.1", "db.2"]),
        ("db.2", ("db.2",), ["", "db.2"]),
    ],
)
def test_a_process_replaces_the_member_with_its_number(tmp_path, replace, members, replaced):
    machine = settings_of(name="db", data_dir=tmp_path, join="127.0.0.1:1", replace=replace)
    first = Membership(True, "", 1.0, members)
    assert [plan.process_settings(machine, n, 3, first).replace for n in (1, 2)] == replaced


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"http_port": 7404}, "7401 to 7404, and 7404 to 7407, which overlap"),
        ({"advertised_http_address": "127.0.0.1:7400"}, "which overlap"),
        ({"port": 65_533}, "choose lower ones"),
        ({"cache_bytes": "31MiB"}, "at least 32MiB"),
        ({"name": "x" * 63}, "shorter --name"),
        ({"engine": "memory"}, "one process only"),
    ],
)
def test_settings_without_room_for_the_processes_are_refused(flags, message):
    plan.check_settings(settings_of(**flags), 1)
    with pytest.raises(SetupError, match=message):
        plan.check_settings(settings_of(**flags), 4)


def test_auto_keeps_the_number_of_the_last_start(tmp_path, monkeypatch):
    monkeypatch.setattr(plan, "usable_cpus", lambda: 12)
    settings = settings_of(data_dir=tmp_path, processes="auto")
    assert plan.process_count(settings) == 6
    write_record(tmp_path, ProcessRecord(3))
    assert plan.process_count(settings) == 3
    (tmp_path / "PROCESSES").write_text("")
    with pytest.raises(SetupError, match="Remove this file"):
        plan.process_count(settings)


@pytest.mark.skipif(sys.platform != "linux", reason="affinity and cgroups")
@pytest.mark.parametrize(
    ("own", "files", "cpus"),
    [
        ("0::/", {"cpu.max": "max 100000"}, 16),
        ("0::/", {"cpu.max": "50000 100000"}, 1),
        ("0::/a/b", {"a/b/cpu.max": "800000 100000", "a/cpu.max": "450000 100000"}, 4),
        ("3:cpu,cpuacct:/c", {"cpu/cpu.cfs_quota_us": "600", "cpu/cpu.cfs_period_us": "100"}, 6),
        ("3:cpu,cpuacct:/c", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, 16),
    ],
)
def test_cpus_are_limited_by_affinity_and_cgroups(tmp_path, monkeypatch, own, files, cpus):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)))
    texts = {"proc/self/cgroup": own} | {f"sys/fs/cgroup/{name}": files[name] for name in files}
    for name, text in texts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert usable_cpus(tmp_path) == cpus


def test_the_unit_and_the_supervisor_restart_the_same_statuses():
    unit = (ROOT / "deploy/systemd/ringkv.service").read_text()
    assert f"RestartPreventExitStatus={' '.join(map(str, children.FINAL_STATUSES))}\n" in unit


SERVES = """echo 'a line of a library'; echo '{"is_member": true, "weight": 1}'"""


@pytest.mark.skipif(sys.platform == "win32", reason="the stand-in is a shell script")
@pytest.mark.parametrize(
    ("first_run", "status", "runs"),
    [
        ("exit 2", 2, 1),
        ("kill -9 $$", 137, 1),
        (f"{SERVES}; exit 6", 6, 1),
        (f"{SERVES}; exit 70", 74, 2),
        (f"{SERVES}; exit 0", 74, 2),
        (f'{SERVES}; cd "${{0%/*}}"; mv data old; mkdir data; exit 70', 74, 1),
        (f"{SERVES}; read hangs", 74, 2),
    ],
)
async def test_which_ends_of_a_process_lead_to_a_restart(
    tmp_path, monkeypatch, first_run, status, runs
):
    monkeypatch.setattr(children, "call_when_stopped", lambda *_: None)
    monkeypatch.setattr(children, "PAUSE_S_MIN", 0.001)
    if "hangs" in first_run:
        monkeypatch.setattr(children, "HEARTBEAT_S", 0.001)
    log = tmp_path / "runs"
    script = f'if [ -e "$0" ]; then echo >> "$0"; exit 74; fi; echo > "$0"; {first_run}'
    (tmp_path / "data").mkdir()
    settings = settings_of(data_dir=tmp_path / "data")
    assert await children.Supervisor(settings, 1, ["sh", "-c", script, str(log)]).run() == status
    assert len(log.read_text()) == runs
