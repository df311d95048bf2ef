"""The bootstrap script on machines that map their own names to 127.0.1.1, as Debian does."""

import subprocess
import sys

import pytest

from tests.support import network_namespaces
from tests.support.network_namespaces import Namespaces
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not network_namespaces.available(), reason="needs root and ip"),
]


@pytest.fixture
def network():
    with Namespaces(2) as namespaces:
        yield namespaces


@pytest.mark.parametrize(
    "security", ["--insecure", pytest.param("--secure", marks=pytest.mark.longest)]
)
def test_nodes_listen_where_their_names_lead_and_nowhere_else(tmp_path, network, security):
    hosts = f"127.0.0.1 localhost\n{network.host(1)} db1\n{network.host(2)} db2\n"
    for number in (1, 2):
        home = tmp_path / f"db{number}"
        home.mkdir()
        (home / "hosts").write_text(hosts.replace(f"{network.host(number)} ", "127.0.1.1 "))
        (home / "enter").write_text(
            f"cd {home}; exec {' '.join(network.prefix(number))} unshare --mount "
            """sh -ec 'mount --bind hosts /etc/hosts; exec "$@"' enter "$@" """
        )
    (tmp_path / "ssh").write_text(f'exec sh {tmp_path}/$1/enter sh -c "$2"')
    on_db1 = ["sh", tmp_path / "db1/enter"]
    script = [*on_db1, ROOT / "scripts/bootstrap_cluster.sh", "--dir", tmp_path / "state"]
    script += ["--ssh", f"sh {tmp_path}/ssh", "--remote-kvstore", f"{sys.executable} -m kvstore"]
    script += ["--timeout", f"{WAIT_S:.0f}", security, "db1", "db2"]
    try:
        subprocess.run(script, check=True)
        sockets = subprocess.check_output([*on_db1, "ss", "-Hltn"], text=True)
    finally:
        subprocess.run([*script, "--stop"], check=True)
    assert {line.split()[3] for line in sockets.splitlines()} == {
        f"{host}:{port}" for host in (network.host(1), "127.0.1.1") for port in (7401, 8401)
    }
