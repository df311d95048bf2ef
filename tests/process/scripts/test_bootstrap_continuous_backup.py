"""`scripts/bootstrap_cluster.sh --continuous-backup`."""

import pytest

from scripts.bootstrap.options import UsageError, parse
from tests.process.scripts.test_bootstrap_services import Operator
from tests.support import systemd_machines
from tests.support.waiting import wait_for

UNIT = "ringkv-continuous-backup"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["/points"], "add --service"),
        (["points", "--service"], "absolute path"),
        (["ftp://host/points", "--service"], "--continuous-backup does not support ftp"),
    ],
)
def test_a_wrong_command_is_refused(tmp_path, arguments, message):
    with pytest.raises(UsageError, match=message):
        parse(["--dir", str(tmp_path), "--continuous-backup", *arguments])


@pytest.mark.machines
@pytest.mark.timeout(1500)
@pytest.mark.skipif(not systemd_machines.available(), reason="needs root, systemd and ip")
def test_the_service_runs_with_tls_and_its_token_until_it_is_disabled(tmp_path):
    with systemd_machines.SystemdMachines(tmp_path, 1) as machines:
        (host,) = machines.hosts
        operator = Operator(tmp_path / "admin", machines)
        option = "--continuous-backup", "/var/backups/points"
        operator.run("--service", *option, host, "--", "--slot-count", "16")
        journal = f"journalctl --unit {UNIT} --output cat"
        wait_for(lambda: "can be restored" in machines.run(host, journal), "the first point")
        assert UNIT not in operator.run(*option), "a restart would take another full copy"

        machines.run(host, f"systemctl disable --now {UNIT}")
        assert "stopped after point" in machines.run(host, journal)
        assert UNIT not in operator.run()
        assert "cannot share" in operator.run("--backup", "/var/backups/points/", status=1)
