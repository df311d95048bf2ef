"""Start a new cluster on this machine, with or without TLS, as operators do."""

import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from kvstore.cli.local.local_cluster import HOST, LocalCluster
from kvstore.client.credentials import ClientCredentials
from kvstore.errors import SetupError
from tests.support.local_clusters import READY_TIMEOUT_S


def make_certificates(folder: Path, hosts: Iterable[str] = (HOST,)) -> None:
    """Make an authority, one certificate for all nodes on these hosts, and a client's folder."""
    run("certs", "init", "--certs", str(folder))
    names = [word for host in hosts for word in ("--host", host)]
    run("certs", "node", "node", *names, "--certs", str(folder))
    (folder / "client").mkdir()
    shutil.copy(folder / "ca.crt", folder / "client")


def start(cluster: LocalCluster, *, tls: bool, more_hosts: Iterable[str] = ()) -> None:
    """Start a cluster, and return when every node serves.

    With TLS the nodes have certificates, also for the addresses that they will have later, and the
    cluster's `url` names a file with an administrator's token.
    """
    certs = cluster.directory / "certs"
    if tls:
        hosts = [node.host for node in cluster.nodes]
        make_certificates(certs, dict.fromkeys([*hosts, *more_hosts]))
        cluster.extra += ["--certs", str(certs / "node")]
        _log_in(cluster, ClientCredentials(certs=certs))  # with the administrator's certificate
    cluster.start()
    cluster.wait_ready(READY_TIMEOUT_S)
    if not tls:
        return
    file = certs / "client" / "token"
    token = run("tokens", "create", "bench", "--admin", "--url", cluster.url)
    file.write_text(token)
    credentials = ClientCredentials(token.strip(), certs / "client", token_file=file)
    _log_in(cluster, credentials)


def _log_in(cluster: LocalCluster, credentials: ClientCredentials) -> None:
    for node in cluster.nodes:
        node.credentials = credentials


def run(*arguments: str) -> str:
    """Run a `kvstore` command as an operator does, and return its output.

    Raises:
        SetupError: It ended with another status than 0; the message is what it said.
    """
    command = [sys.executable, "-m", "kvstore", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SetupError(done.stderr or done.stdout)
    return done.stdout
