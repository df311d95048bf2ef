"""The steps of `docs/operate/membership.md` for nodes with new addresses and restored disks."""

import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_processes import command_here
from tests.support.local_clusters import free_ports
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long

PAGE = ROOT / "docs/operate/membership.md"
NAMES = ("n1", "n2", "n3")


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    process.wait()


@contextmanager
def serving(*more: str) -> Iterator[None]:
    """Run a node for each settings file."""
    with ExitStack() as stack:
        for name in NAMES:
            serve = [sys.executable, "-P", "-m", "kvstore", "serve", "--settings-file"]
            log = stack.enter_context(Path(f"{name}.log").open("ab"))
            process = subprocess.Popen([*serve, f"{name}.toml", *more], stderr=log)
            stack.callback(stop, process)
        yield


def value_at(host: str, ports: range) -> object:
    """Read a key through a client that gets the address of one node."""
    with kvstore.connect(f"kv://{host}:{ports[2]}/?certs=certs", timeout=WAIT_S) as db:
        return db.get("k")


def make_certificates(host: str) -> None:
    """Run the command of the first step for each node."""
    found = re.search(r"`(kvstore certs node n1 --host 10\.1\.0\.1)`", PAGE.read_text())
    assert found is not None
    for name in NAMES:
        step = found[1].replace("n1", name).replace("10.1.0.1", host)
        assert command_here(*shlex.split(step)[1:]).returncode == 0


def test_nodes_keep_their_data_at_new_addresses_and_from_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    first = free_ports(6)
    ports = range(first, first + 6)
    founders = [f"127.0.0.1:{port}" for port in ports[:3]]
    assert command_here("certs", "init").returncode == 0
    make_certificates("127.0.0.1")
    for at, name in enumerate(NAMES):
        lines = [
            f'name = "{name}"\nhost = "127.0.0.1"\nport = {ports[at]}\nhttp_port = {ports[at + 3]}',
            f'data_dir = "{name}"\ncerts = "certs/{name}"\nslot_count = 16\nfounders = {founders}',
        ]
        Path(f"{name}.toml").write_text("\n".join(lines))
    with serving():
        value_at("127.0.0.1", ports)  # once the third node answers, it has founded the cluster, too
        with kvstore.connect(f"kv://{founders[0]}/?certs=certs", timeout=WAIT_S) as db:
            db.put("k", "before")

    last = Path("n3.toml")  # as that of a node that joined later
    last.write_text(last.read_text().replace("founders", "join"))
    make_certificates("127.0.0.2")
    for name in NAMES:
        settings = Path(f"{name}.toml")
        settings.write_text(settings.read_text().replace("127.0.0.1", "127.0.0.2"))
        shutil.copytree(name, f"{name}.copy")
    with serving():
        assert value_at("127.0.0.2", ports) == "before"
        with kvstore.connect(f"kv://127.0.0.2:{ports[0]}/?certs=certs", timeout=WAIT_S) as db:
            db.put("k", "after")

    for name in NAMES:
        shutil.rmtree(name)
        Path(f"{name}.copy").rename(name)
    with serving("--restored"):
        assert value_at("127.0.0.2", ports) == "before"
