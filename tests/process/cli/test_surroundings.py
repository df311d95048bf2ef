"""`kvstore up` in surroundings that are usual somewhere: company networks, jobs, closed streams."""

import fcntl
import os
import pty
import signal
import socket
import subprocess
import sys
import termios
from contextlib import contextmanager, suppress

import pytest

import kvstore
from kvstore.errors import KVError
from tests.support.local_clusters import free_ports
from tests.support.local_up import up
from tests.support.waiting import wait_for


@pytest.mark.long
def test_nodes_of_this_machine_are_asked_without_the_proxy(tmp_path, monkeypatch):
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # nobody listens
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{silent.getsockname()[1]}")
        monkeypatch.delenv("no_proxy", raising=False)
        with up(tmp_path, "--nodes", "1") as running:
            running.wait_for("1 nodes ready")


@contextmanager
def shell(script, folder, **how):
    """Run a script that starts ``$UP`` and notes its process; end that as Ctrl-C does."""
    port = free_ports(3)
    ports = f"--port {port} --http-port {port + 1} --redis {port + 2}"
    environment = {
        **os.environ,
        "UP": f"'{sys.executable}' -m kvstore up --nodes 1 {ports}",
        "KVSTORE_SLOT_COUNT": "64",
    }
    process = subprocess.Popen(
        ["sh", "-c", script], cwd=folder, env=environment, start_new_session=True, **how
    )
    try:
        yield process, port
    finally:
        os.kill(int((folder / "up.pid").read_text()), signal.SIGINT)
        process.wait()


def assert_works(port):
    """Assert that the cluster and its gateway for Redis answer."""

    def stores():
        with suppress(KVError), kvstore.connect(f"kv://127.0.0.1:{port}", timeout=1) as db:
            return db.incr("visits")

    def pong():
        with suppress(OSError), socket.create_connection(("127.0.0.1", port + 2), 1) as gateway:
            gateway.sendall(b"*1\r\n$4\r\nPING\r\n")
            return gateway.recv(7) == b"+PONG\r\n"

    wait_for(stores, "the cluster stores")
    wait_for(pong, "the gateway answers")


@pytest.mark.long
def test_closed_streams_are_like_dev_null(tmp_path):
    script = 'echo $$ > up.pid; eval "exec $UP" <&- >&- 2>&-'
    with shell(script, tmp_path) as (process, port):
        assert_works(port)
        assert process.poll() is None
    assert process.returncode == 0


@pytest.mark.long
def test_a_job_in_the_background_goes_on(tmp_path):
    """The system stops a job that reads the terminal or changes it from there."""
    ours, theirs = pty.openpty()
    script = 'set -m; eval "exec $UP" & echo $! > up.pid; wait'
    with (
        shell(
            script,
            tmp_path,
            **dict.fromkeys(("stdin", "stdout", "stderr"), theirs),
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        ) as (_, port),
        open(ours, "rb", buffering=0) as terminal,
    ):
        os.close(theirs)
        text = b""
        while b"Try these" not in text:
            text += terminal.read(65_536)
        assert_works(port)
