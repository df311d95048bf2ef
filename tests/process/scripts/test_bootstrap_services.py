"""`scripts/bootstrap_cluster.sh --service` on machines with nothing but Python and systemd."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import kvstore
from tests.support import systemd_machines
from tests.support.network_namespaces import NODE_DEVICE
from tests.support.paths import ROOT
from tests.support.s3_server import SECRET, S3Server, use_endpoint
from tests.support.systemd_machines import SystemdMachines
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.machines,
    pytest.mark.timeout(1500),
    pytest.mark.skipif(not systemd_machines.available(), reason="needs root, systemd and ip"),
]

SCRIPT = ROOT / "scripts" / "bootstrap_cluster.sh"


class Operator:
    """Somebody who runs the script on a machine of their own."""

    def __init__(self, folder: Path, machines: SystemdMachines) -> None:
        self.folder = folder
        self._command = [SCRIPT, "--dir", folder, "--ssh", machines.ssh, "--timeout", "200"]

    def run(self, *arguments: str, status: int = 0) -> str:
        environment = {name: v for name, v in os.environ.items() if not name.startswith("KVSTORE_")}
        command = [*self._command, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stderr if status else done.stdout

    def members(self, url: str) -> list[str]:
        command = [sys.executable, "-m", "kvstore", "members", "--url", url, "--output", "name"]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()


def test_machines_are_set_up_restarted_repaired_added_and_replaced(tmp_path):
    with SystemdMachines(tmp_path, 4) as machines:
        operator = Operator(tmp_path / "admin", machines)
        first, second, third, fourth = machines.hosts

        steps = operator.run("--service", "--dry-run", first, second, third)
        assert steps.count("- useradd ") == 3
        assert not operator.folder.exists()
        assert not list((machines.root(first) / "opt").iterdir())

        made = operator.run("--service", first, second, third, "--", "--slot-count", "64")
        (token,) = re.findall(r"KVSTORE_TOKEN=(\S+)", made)
        url = f"kv://{token}@{first}:7401,{second}:7401,{third}:7401/?certs={operator.folder}/certs"
        with kvstore.connect(url, timeout=100) as db:
            db.put("greeting", "hello")
            for host in (first, second, third):
                machines.switch_off(host)
            for host in (first, second, third):
                machines.switch_on(host)
            assert db.get("greeting") == "hello"
            assert machines.run(first, "systemctl is-enabled ringkv-backup.timer") == "enabled\n"
            assert "listening" in machines.run(first, "journalctl --unit ringkv --output cat")

            # A machine whose address comes late, such as that of a VPN.
            address = f"{second}/24 dev {NODE_DEVICE}"
            machines.run(second, f"ip address del {address}; systemctl restart ringkv")
            journal = "journalctl --unit ringkv --output cat"
            wait_for(lambda: "cannot listen" in machines.run(second, journal), "n2 tries to start")
            machines.run(second, f"ip address add {address}")
            operator.run()

            machines.run(second, "systemctl stop ringkv; rm /etc/systemd/system/ringkv.service")
            machines.run(second, "chown root:root /etc/ringkv/certs/node.key")
            repaired = operator.run()
            assert re.search("n2 started.*(?:\n  .*)+", repaired)[0] == (
                f"n2 started on {second}:7401\n"
                "  - write /etc/ringkv/certs/node.key\n"
                "  - write /etc/systemd/system/ringkv.service\n"
                "  - systemctl daemon-reload\n"
                "  - systemctl enable --now ringkv"
            )

            assert f"n4 started on {fourth}:7401" in operator.run(first, second, third, fourth)
            assert operator.members(url) == ["n1", "n2", "n3", "n4"]
            assert "n4 stopped" in operator.run("--leave", "n4")
            assert operator.members(url) == ["n1", "n2", "n3"]

            machines.run(third, "systemctl stop ringkv")
            operator.run("--replace", "n3")
            assert operator.members(url) == ["n1", "n2", "n3"]

            changed = operator.run("--", "--audit-log", "/var/log/ringkv/audit.log")
            assert re.findall(r"n\d restarted", changed) == [f"n{n} restarted" for n in (1, 2, 3)]
            assert db.get("greeting") == "hello"
            assert machines.run(first, "ls /var/log/ringkv") == "audit.log\n"
            assert "would be" not in operator.run("--dry-run")


def test_an_open_cluster_grows_keeps_its_backups_and_is_never_founded_again(tmp_path):
    with SystemdMachines(tmp_path, 2) as machines:
        operator = Operator(tmp_path / "admin", machines)
        first, second = machines.hosts

        backups = "--backup", "/var/backups/nightly", "--continuous-backup", "/var/backups/points"
        operator.run(
            "--service", "--insecure", *backups, first, "--", "--slot-count=4", "--copies=1"
        )
        assert "anybody can use n1" in operator.run(first, status=1)
        assert not (operator.folder / "certs").exists()

        operator.run("--join", second)
        operator.run("--leave", "n1")
        assert machines.run(second, "grep -h ^FOLDER= /etc/ringkv/*.env").split() == [
            "FOLDER=/var/backups/nightly",
            "FOLDER=/var/backups/points",
        ]

        machines.run(second, "systemctl stop ringkv ringkv-continuous-backup")
        machines.run(second, "rm -r /var/lib/ringkv /var/backups/*")
        assert "records a cluster" in operator.run(status=1)
        Operator(tmp_path / "new", machines).run("--service", "--insecure", second)


def test_a_python_in_a_home_folder_is_refused_before_any_change(tmp_path):
    with SystemdMachines(tmp_path, 1) as machines:
        operator = Operator(tmp_path / "admin", machines)
        (host,) = machines.hosts
        machines.run(
            host,
            "mkdir /root/python && mount --rbind /usr/local /root/python"
            " && mount -t tmpfs tmpfs /usr/local/bin"
            " && ln -s /root/python/bin/python3.14 /usr/local/bin",
        )
        refusal = operator.run("--service", host, status=1)
        assert "its Python /root/python/bin/python3.14 is in a home folder" in refusal
        assert not list((machines.root(host) / "opt").iterdir())


def test_mistakes_are_corrected_and_data_stays_on_its_disk(tmp_path):
    with SystemdMachines(tmp_path, 3) as machines:
        operator = Operator(tmp_path / "admin", machines)
        first, second, third = machines.hosts

        def settings():
            return [machines.run(host, "cat /etc/ringkv/node.toml") for host in machines.hosts]

        # A service may not listen on port 80. The corrected list also has another order.
        small = ("--", "--slot-count", "64")
        wrong = ("--service", "--timeout", "5", second, first, f"{third}:80")
        assert "n3 on" in operator.run(*wrong, *small, status=1)
        operator.run("--service", first, second, third, *small)

        before = settings()
        assert "did you mean processes?" in operator.run("--", "--process", "4", status=1)
        assert settings() == before
        failed = operator.run("--", "--audit-log", "/usr/audit.log", status=1)
        assert "n1 did not start, and has its previous settings again" in failed
        assert settings() == before

        for host, attach in (
            (second, "mkdir /var/lib/ringkv; mount --bind /disk /var/lib/ringkv"),
            (third, "chown root /disk; ln -s /disk /var/lib/ringkv"),
        ):
            operator.run()
            machines.run(host, f"systemctl stop ringkv; mv /var/lib/ringkv /disk; {attach}")
            identity = machines.run(host, "cat /disk/IDENTITY")
            operator.run("--replace", f"n{machines.hosts.index(host) + 1}")
            assert machines.run(host, "cat /disk/IDENTITY") != identity
            assert machines.run(host, "cat /disk/lost+found/*/IDENTITY") == identity

        operator.run("--", "--processes", "2")
        machines.run(second, "kill -9 $(cat /disk/1/PID); rm -r /disk/1/db")
        assert "n2.1  kv://" in operator.run("--replace", "n2.1")


def test_processes_get_new_certificates_and_become_services(tmp_path):
    """A cluster that began without services goes on serving with the same data."""
    with SystemdMachines(tmp_path, 4) as machines:
        *hosts, other = machines.hosts
        Operator(tmp_path / "other", machines).run("--service", other)
        for host in hosts:  # ringkv is installed there, by whatever means
            release = machines.root(other) / "opt"
            subprocess.run(["cp", "-a", f"{release}/.", machines.root(host) / "opt"], check=True)

        operator = Operator(tmp_path / "admin", machines)
        program = ["--remote-kvstore", "/opt/ringkv/bin/kvstore"]
        made = operator.run(*program, *hosts, "--", "--slot-count", "64")
        (token,) = re.findall(r"KVSTORE_TOKEN=(\S+)", made)
        certs = operator.folder / "certs"
        addresses = ",".join(f"{host}:7401" for host in hosts)
        with kvstore.connect(f"kv://{token}@{addresses}/?certs={certs}", timeout=100) as db:
            db.put("greeting", "hello")
            renew = [sys.executable, "-m", "kvstore", "certs", "renew", "--certs", certs]
            subprocess.run(renew, check=True, capture_output=True)
            assert operator.run(*program).count("has a new certificate") == 3
            on_machine = machines.root(hosts[1]) / "kvstore-cluster/n2.certs/node.crt"
            assert on_machine.read_bytes() == (certs / "n2/node.crt").read_bytes()
            assert operator.run(*program).count("is already running") == 3

            taken = operator.run("--service")
            assert taken.count("is a service now") == 3
            assert db.get("greeting") == "hello"
            for host in hosts:
                assert machines.run(host, "systemctl is-active ringkv") == "active\n"
            assert "is a service now" not in operator.run()


@pytest.mark.skipif(not shutil.which("weed"), reason="needs SeaweedFS")
def test_the_nightly_backup_goes_to_a_bucket(tmp_path, tmp_path_factory, monkeypatch, request):
    server = S3Server(tmp_path_factory.mktemp("s3"))
    use_endpoint(monkeypatch, server.https_endpoint)
    monkeypatch.setenv("AWS_CA_BUNDLE", server.ca_bundle)
    with SystemdMachines(tmp_path, 1) as machines:
        (host,) = machines.hosts
        server.launch(machines.network.prefix(1))  # on the machine's loopback
        request.addfinalizer(server.kill)
        python = [*machines.network.prefix(1), sys.executable]
        program = "from kvstore.backup.folders.s3 import Bucket; Bucket('nightly', '').call"
        create = [*python, "-c", f"{program}('create_bucket')"]
        wait_for(lambda: subprocess.run(create).returncode == 0, "the bucket is created")

        place = "s3://nightly/ringkv"
        operator = Operator(tmp_path / "admin", machines)
        output = operator.run("--service", "--backup", place, host, "--", "--slot-count", "16")
        assert SECRET not in output + machines.run(host, "journalctl; systemctl show ringkv-backup")
        assert machines.run(host, "stat -c %a /etc/ringkv/backup.env") == "640\n"
        assert "=/etc/ringkv/bucket-ca.crt" in machines.run(host, "cat /etc/ringkv/backup.env")
        subprocess.run([*python, "-m", "kvstore", "backup", "--check", place], check=True)
