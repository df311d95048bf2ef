"""Store what the programs of a release write: ``python -m tests.storage.stores.make 0.12``.

A node, a Redis gateway and `programs` all run from the source of that release, or from the checkout
for the coming release. The programs of 0.12 need PyTorch, and those of 0.13 need NumPy.

Never write an archive again to make a test pass: users have the old data.
"""

import socket
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.cluster_processes import make_cluster, plain_environment
from tests.support.earlier_release import RELEASES, running_from, source_of
from tests.support.local_clusters import free_ports, running
from tests.support.paths import ROOT
from tests.support.waiting import wait_for

# The program ends like a worker that dies: it gives nothing back.
PROGRAM = (
    "import os, sys; from tests.storage.stores.programs import main;"
    " main(*sys.argv[1:]); os._exit(0)"
)

NODE_OPTIONS = {"0.13": ["--key-log-minutes", "30"]}
GATEWAY_OPTIONS = {"0.13": ["--spread", "1"]}


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def fill(number, folder):
    """Run the programs of a release on a new node, and return its data directory."""
    index = int(number.removeprefix("0.")) - 1
    source = ROOT if index == len(RELEASES) else source_of(RELEASES[index], folder / "source")
    old = running_from(source, ROOT)
    options = ["--slot-count", "16", *NODE_OPTIONS.get(number, [])]
    cluster = make_cluster(folder / "cluster", 1, options)
    (node,) = cluster.nodes
    node.prefix = old
    env = plain_environment() | {"KVSTORE_URL": cluster.url, "XDG_CACHE_HOME": str(folder)}
    with running(cluster):
        port = free_ports(1)
        python = [*old, sys.executable]
        redis = ["redis", "--port", str(port), *GATEWAY_OPTIONS.get(number, [])]
        with subprocess.Popen([*python, "-m", "kvstore", *redis], env=env) as gateway:
            try:
                wait_for(lambda: is_listening(port), "the gateway listens")
                subprocess.run([*python, "-c", PROGRAM, number, str(port)], env=env, check=True)
            finally:
                gateway.terminate()
    return node.directory


def anonymous(member):
    """Leave out RocksDB's own log, which has local paths, and the owners of files."""
    if Path(member.name).name.startswith(("LOG", "PID")):
        return None
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def main(number):
    name = f"programs-{number}"
    with TemporaryDirectory() as folder:
        directory = fill(number, Path(folder))
        with tarfile.open(Path(__file__).with_name(f"{name}.tar.xz"), "w:xz") as archive:
            archive.add(directory, name, filter=anonymous)


if __name__ == "__main__":
    main(sys.argv[1])
