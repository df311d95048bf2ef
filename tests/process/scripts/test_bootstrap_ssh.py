"""`scripts/bootstrap_cluster.sh` through a real ssh server on loopback, which has its own keys."""

import os
import pwd
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

from tests.support.bootstrap import SMALL, Bootstrap, members
from tests.support.local_clusters import free_ports
from tests.support.waiting import wait_for

SSHD = shutil.which("sshd", path=f"{os.defpath}:/usr/sbin")
pytestmark = pytest.mark.skipif(SSHD is None, reason="needs OpenSSH's server")


class Server:
    """An ssh server that every host name leads to. A login sees only the programs in `bin`."""

    def __init__(self, folder):
        self.folder, self.port = folder, free_ports(1)
        self.bin, self.home = folder / "bin", folder / "home"
        self.bin.mkdir(parents=True)
        self.home.mkdir()
        for name in ("host", "user", "other"):
            make = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name]
            subprocess.run(make, check=True)
        (folder / "login").write_text(
            f"echo Welcome; cd {shlex.quote(str(self.home))}; PATH={shlex.quote(str(self.bin))}\n"
            'exec /bin/sh -c "$SSH_ORIGINAL_COMMAND"\n'
        )
        (folder / "sshd_config").write_text(
            f'ListenAddress 127.0.0.1:{self.port}\nHostKey "{folder}/host"\nPidFile none\n'
            f'AuthorizedKeysFile "{folder}/user.pub"\nStrictModes no\nPasswordAuthentication no\n'
            f"ForceCommand /bin/sh {shlex.quote(str(folder / 'login'))}\n"
        )
        self.configure_client()

    def configure_client(self, *, host_key="host", user_key="user", port=None):
        known = f"machine {(self.folder / f'{host_key}.pub').read_text()}" if host_key else ""
        (self.folder / "known_hosts").write_text(known)
        (self.folder / "ssh config").write_text(
            f"HostName 127.0.0.1\nPort {port or self.port}\nHostKeyAlias machine\n"
            f'UserKnownHostsFile "{self.folder}/known_hosts"\nGlobalKnownHostsFile /dev/null\n'
            f'IdentityFile "{self.folder}/{user_key}"\nIdentitiesOnly yes\nIdentityAgent none\n'
        )

    @property
    def ssh(self):
        return shlex.join(["ssh", "-F", str(self.folder / "ssh config"), "-o", "BatchMode=yes"])

    def install(self, *names):
        for name in names:
            (self.bin / name).symlink_to(shutil.which(name))

    def write(self, name, script):
        (self.bin / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.bin / name).chmod(0o755)

    def listens(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


@pytest.fixture
def server(tmp_path):
    server = Server(tmp_path / "server")
    command = [SSHD, "-D", "-e", "-f", server.folder / "sshd_config"]
    tried = subprocess.run([*command, "-t"], capture_output=True, text=True, check=False)
    if "privilege separation" in tried.stderr.lower():  # root needs a folder of the system
        pytest.skip(tried.stderr)
    with subprocess.Popen(command) as process:
        try:
            wait_for(server.listens, "the ssh server listens")
            yield server
        finally:
            process.terminate()
            for file in server.home.glob("**/n*.pid"):
                with suppress(ProcessLookupError):
                    os.kill(int(file.read_text()), signal.SIGKILL)


@pytest.fixture
def operator(tmp_path):
    return Bootstrap(tmp_path / "my cluster", 2)


@pytest.mark.parametrize(
    ("client", "advice"),
    [
        ({"host_key": ""}, "its host key is not known yet. Run `ssh -F "),
        pytest.param({"host_key": "other"}, "its host key has changed", marks=pytest.mark.long),
        pytest.param({"user_key": "other"}, "it refuses the login", marks=pytest.mark.long),
    ],
)
@pytest.mark.long
def test_a_failed_login_names_each_machine(server, operator, client, advice):
    server.configure_client(**client)
    known = (server.folder / "known_hosts").read_text()
    failed = operator.run("--ssh", server.ssh, "--service", "a.invalid", "b.invalid")
    assert failed.returncode == 1
    assert f"n1 cannot be started on a.invalid: {advice}" in failed.stderr
    assert f"n2 cannot be started on b.invalid: {advice}" in failed.stderr
    assert "BatchMode" not in failed.stderr  # with it, ssh would not ask about the key
    assert (server.folder / "known_hosts").read_text() == known
    assert list(operator.directory.iterdir()) == []  # nothing that a later run would use


@pytest.mark.skipif(
    pwd.getpwuid(os.getuid()).pw_shell.endswith(("nologin", "false")),
    reason="this user cannot log in",
)
@pytest.mark.long
def test_what_a_machine_lacks_is_named(server, operator):
    def failure(*options):
        failed = operator.run("--ssh", server.ssh, *options, "a.invalid")
        assert failed.returncode == 1
        assert list(operator.directory.iterdir()) == []
        return failed.stderr.partition("n1 cannot be started on a.invalid: ")[2]

    server.install("mkdir", "uname")
    assert failure().startswith("it has no bash")
    server.install("bash")
    assert failure().startswith("there is no kvstore")
    assert failure("--remote-dir", "/dev/null/x").startswith("a folder cannot be created")
    server.write("id", "echo 1000")
    assert failure("--service").startswith("A node needs Python 3.14")
    server.write("python3", "true")
    assert failure("--service").startswith("the user cannot become root")
    assert failure("--ssh", "no-such-ssh").startswith("there is no no-such-ssh on your own")
    server.configure_client(port=free_ports(1))
    assert failure().startswith("no ssh server listens there")


@pytest.mark.long
@pytest.mark.longest
def test_a_node_joins_with_the_options_of_the_first_run(server, operator):
    server.install("bash", "cat", "mkdir", "nohup", "ps", "rm", "sleep", "tail", "tr", "uname")
    odd = """Ann's "apps" $HOME 100%"""
    server.write(odd, f'exec {shlex.quote(sys.executable)} -m kvstore "$@"')
    options = ["--ssh", server.ssh, "--ssh-always", "--cluster", "blue", "--remote-dir", odd]
    first, second = operator.hosts
    begun = operator.run(*options, "--remote-kvstore", str(server.bin / odd), first, *SMALL)
    assert begun.returncode == 0, begun.stderr

    assert operator.run("--join", second, "--remote-kvstore", "mistyped").returncode == 1
    joined = operator.run("--join", second)
    assert joined.returncode == 0, joined.stderr
    assert members(operator) == ["n1", "n2"]
    assert (server.home / odd / "n2").is_dir()
    assert operator.run("--stop").stdout == "n1 stopped\nn2 stopped\n"
