"""Machines with systemd on this one, for what needs root, services and a reboot.

Each has its own processes, network, users, and files below a folder of the test. Of this machine it
has only ``/usr`` and Python, and cannot change them. It is reached as through ssh, by
`SystemdMachines.ssh`, which needs no keys and no sshd. So a machine has what a new server has:
Debian with Python, but without pip. All share ``/backups``, as they would a mounted bucket.
"""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support import network_namespaces
from tests.support.waiting import wait_for

BOOT = """
set -e
cd "$1"
mount --make-rprivate /
mount --bind . .  # systemd wants a mount as its root
cd "$1"
mount --bind /usr usr
mount -o remount,bind,ro usr
mount --bind -o ro "$3" usr/local
mount -t tmpfs -o ro tmpfs usr/local/lib/python3.14/ensurepip  # Debian has a package for it
mount --bind ../backups backups
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
for folder in run tmp dev; do mount -t tmpfs -o mode=755 tmpfs $folder; done
chmod 1777 tmp
for device in null zero full random urandom tty; do
    touch dev/$device
    mount --bind /dev/$device dev/$device
done
mkdir dev/pts dev/shm
ln -s /proc/self/fd dev/fd
hostname "$2"
exec setpriv --bounding-set -sys_time,-sys_module,-sys_boot,-mknod,-syslog,-sys_rawio \\
    chroot . /usr/bin/env -i container=test PATH=/usr/sbin:/usr/bin \\
    /usr/lib/systemd/systemd --unit=multi-user.target
"""
"""Ends as the machine's first process, which cannot reach the clock or the kernel's settings."""

SSH = """#!/bin/sh
# Called as ssh is: [-o OPTION]... TARGET COMMAND.
while [ "$1" = -o ]; do shift 2; done
host=${1#*@}
shift
exec nsenter --target "$(cat "$(dirname "$0")/$host.pid")" --all --root \\
    /usr/bin/env -C / -i HOME=/root PATH=/usr/sbin:/usr/bin:/usr/local/bin /bin/sh -c "$*"
"""

SITECUSTOMIZE = """
import os, sys

OUTSIDE = {outside!r}
if sys.orig_argv[1:3] == ["-m", "pip"] and not os.path.samefile("/proc/self/ns/net", OUTSIDE):
    os.execvp("nsenter", ["nsenter", "--net=" + OUTSIDE, sys.executable, *sys.orig_argv[1:]])
"""
"""Runs the operator's pip in the host's network, because the test's network has no package index.

The bootstrap script both calls pip and connects to the machines, so it cannot run there as a whole.
"""

COPIED = (
    *("alternatives", "default", "ld.so.cache", "login.defs", "nsswitch.conf", "pam.d", "security"),
    *("group", "gshadow", "passwd", "shadow"),
)
"""What a machine has of ``/etc``."""

UNWANTED = ("getty.target", "systemd-logind.service", "systemd-udevd.service", "dbus.service")


def available() -> bool:
    """Whether such machines can run here."""
    tools = ("nsenter", "unshare", "setpriv", "systemctl", "useradd")
    return (
        network_namespaces.available()
        and all(map(shutil.which, tools))
        and Path("/usr/lib/systemd/systemd").exists()
    )


class SystemdMachines:
    """A context manager with `count` machines that run.

    Inside its block, the calling thread is in the machines' network; see `Namespaces`.
    """

    def __init__(self, folder: Path, count: int) -> None:
        self.ssh = folder / "ssh"
        self.backups = folder / "backups"
        self.network = network_namespaces.Namespaces(count)
        self.hosts = [self.network.host(number) for number in range(1, count + 1)]
        self._folder = folder
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> SystemdMachines:
        self.ssh.write_text(SSH)
        self.ssh.chmod(0o755)
        self.backups.mkdir()
        with ExitStack() as exits:
            exits.enter_context(self.network)
            site = self._folder / "site"
            site.mkdir()
            source = SITECUSTOMIZE.format(outside=str(self.network.outside))
            (site / "sitecustomize.py").write_text(source)
            patch = exits.enter_context(pytest.MonkeyPatch.context())
            patch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
            exits.callback(self._remove_all)
            for host in self.hosts:
                self._make(host)
                self.switch_on(host)
            self._exits = exits.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._exits.close()

    def root(self, host: str) -> Path:
        """The machine's files, also while it is off."""
        return self._folder / host

    def run(self, host: str, command: str) -> str:
        """Run a command on a machine as root, and return its output."""
        done = subprocess.run(
            [self.ssh, host, command], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def switch_off(self, host: str) -> None:
        """Cut a machine's power: all its processes end at once."""
        boot = self._running.pop(host)
        (self._folder / f"{host}.pid").unlink(missing_ok=True)
        for child in children(boot.pid):
            os.kill(child, 9)
        boot.kill()
        boot.wait()

    def switch_on(self, host: str) -> None:
        """Start a machine, and return when its services can be started."""
        number = self.hosts.index(host) + 1
        command = [*self.network.prefix(number), "unshare", "--mount", "--uts", "--ipc"]
        command += ["--pid", "--cgroup", "--fork", "--kill-child"]
        command += ["bash", "-c", BOOT, "boot", str(self.root(host)), f"db{number}"]
        command.append(sys.base_prefix)
        with (self._folder / f"{host}.log").open("ab") as log:
            boot = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._running[host] = boot
        wait_for(lambda: children(boot.pid) or boot.poll() is not None, f"{host} begins to start")
        assert boot.poll() is None, (self._folder / f"{host}.log").read_text()
        (self._folder / f"{host}.pid").write_text(str(children(boot.pid)[0]))
        wait_for(lambda: self._has_started(host), f"{host} has started")

    def replace(self, host: str) -> None:
        """Lose a machine, and start a new one at its address."""
        if host in self._running:
            self.switch_off(host)
        shutil.rmtree(self.root(host))
        self._make(host)
        self.switch_on(host)

    def _remove_all(self) -> None:
        for host in list(self._running):
            self.switch_off(host)
        for host in self.hosts:
            shutil.rmtree(self.root(host), ignore_errors=True)

    def _has_started(self, host: str) -> bool:
        asked = [self.ssh, host, "systemctl is-system-running"]
        state = subprocess.run(asked, capture_output=True, text=True, check=False).stdout.strip()
        return state in ("running", "degraded")

    def _make(self, host: str) -> None:
        root = self.root(host)
        for folder in (
            "backups",
            "dev",
            "etc/systemd/system",
            "opt",
            "proc",
            "root",
            "run",
            "sys",
            "tmp",
            "usr",
        ):
            (root / folder).mkdir(parents=True)
        for folder in ("backups", "lib", "log/journal", "tmp"):
            (root / "var" / folder).mkdir(parents=True)
        for link in ("bin", "lib", "lib64", "sbin"):
            (root / link).symlink_to(f"usr/{link}")
        for name in COPIED:
            subprocess.run(["cp", "-a", f"/etc/{name}", str(root / "etc")], check=True)
        for unit in UNWANTED:
            (root / "etc/systemd/system" / unit).symlink_to("/dev/null")
        (root / "etc/machine-id").touch()


def children(pid: int) -> list[int]:
    """Return the child processes of a process."""
    try:
        return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
    except FileNotFoundError:
        return []
