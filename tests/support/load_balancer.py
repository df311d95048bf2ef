"""Run nginx or HAProxy with its file from `deploy/`, in which only addresses and paths change."""

import re
import resource
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from kvstore.cli.local.local_cluster import HOST, LocalCluster
from kvstore.errors import SetupError
from tests.support.local_clusters import READY_TIMEOUT_S, free_ports
from tests.support.paths import ROOT

FILES: Final = {
    "haproxy": ROOT / "deploy/haproxy.cfg",
    "nginx": ROOT / "deploy/nginx.conf",
}
NGINX_CONNECTIONS: Final = 8_192
"""What the comment in `deploy/nginx.conf` asks for."""

POLL_S: Final = 0.05


def program(name: str) -> str | None:
    """Return the path of a load balancer, or None if it is not installed."""
    return shutil.which(name) or shutil.which(f"/usr/sbin/{name}")


def are_installed() -> bool:
    """Return whether all load balancers are installed."""
    return all(map(program, FILES))


@contextmanager
def load_balancer(
    name: str, cluster: LocalCluster, file: Path | None = None, *, tls: bool = True
) -> Iterator[int]:
    """Run a load balancer in front of a cluster with TLS, and yield its port on loopback.

    Args:
        name: "nginx" or "haproxy".
        cluster: Started by `secure_cluster`. The load balancer uses its nodes' certificate.
        file: Another configuration than that of this checkout.
        tls: Whether the callers of the load balancer use TLS.

    Raises:
        SetupError: The load balancer is not installed, or does not start.
    """
    path = program(name)
    if path is None:
        raise SetupError(f"{name} is not installed")
    port = free_ports(2)
    folder = cluster.directory / f"{name}-{port}"
    folder.mkdir()
    text = _adapted((file or FILES[name]).read_text(), cluster, folder, port)
    if not tls:
        text = re.sub(rf"(?<=:{port}) ssl[^;\n]*", "", text)
    copy, log = folder / FILES[name].name, folder / "log"
    if name == "nginx":
        text = _whole_nginx_file(text)
        command = [path, "-p", str(folder), "-e", "stderr", "-c", str(copy)]
    else:
        command = [path, "-db", "-f", str(copy)]
    copy.write_text(text)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with log.open("wb") as output, subprocess.Popen(command, stderr=output) as process:
        try:
            if not _listens(process, port):
                raise SetupError(f"{name} does not start: {log.read_text()}")
            yield port
        finally:
            process.terminate()  # nginx must end its workers


def _adapted(text: str, cluster: LocalCluster, folder: Path, port: int) -> str:
    """Return a configuration for this cluster's nodes, which listens on `port` and the next."""
    certs = cluster.directory / "certs/node"
    pem = (certs / "node.crt").read_text() + (certs / "node.key").read_text()
    (folder / "proxy.pem").write_text(pem)
    text = re.sub(r"(?<=listen )443|(?<=bind ):443", f"{HOST}:{port}", text)
    text = text.replace("127.0.0.1:8400", f"{HOST}:{port + 1}")
    text = re.sub(r".*10\.0\.0\.[23]:8401.*\n", "", text)

    def for_each_node(first: re.Match[str]) -> str:
        return "".join(
            first[0]
            .replace(" n1 ", f" {node.name} ")
            .replace("10.0.0.1:8401", f"{node.host}:{node.http_port}")
            for node in cluster.nodes
        )

    text = re.sub(r".*10\.0\.0\.1:8401.*\n", for_each_node, text)
    return text.replace("/etc/ringkv/public", str(certs)).replace("/etc/ringkv", str(folder))


def _whole_nginx_file(text: str) -> str:
    """Put a file for ``conf.d`` into a main configuration for two worker processes."""
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    return (
        "daemon off; worker_processes 2; pid pid; error_log stderr;\n"
        f"events {{ worker_connections {NGINX_CONNECTIONS}; }}\n"
        f"http {{ access_log access.log; {paths}\n{text}}}\n"
    )


def _listens(process: subprocess.Popen[bytes], port: int) -> bool:
    """Wait until the process listens. Return False if it ends, or takes too long."""
    deadline = time.monotonic() + READY_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline:
        with suppress(ConnectionRefusedError), socket.create_connection((HOST, port)):
            return True
        time.sleep(POLL_S)
    return False
