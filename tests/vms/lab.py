"""A lab: the namespaces and the folder in which guests and their helper programs run.

Its network is one bridge without a route to the outside. Guest N is ``dbN`` at 10.0.0.N, as in the
manual, and the programs of the host are at 10.0.0.254. The lab has its own ``/etc/hosts`` and
``/etc/resolv.conf``, and gets none of the user's environment except ``PATH``.

A lab outlives the command that starts it, so later commands can use its guests. It has its own PID
namespace: when its first process is killed, the kernel ends all the others.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from tests.support.paths import ROOT
from tests.support.waiting import wait_for

LABS: Final = ROOT / "var" / "vms"
BUILT: Final = ROOT / "build" / "vms"
"""What `tests.vms.disk` builds."""

TIMEOUT_S: Final = 120
"""For the client and the commands, which run outside the guests and their slow timers."""

BRIDGE: Final = "guests"
HOST_ADDRESS: Final = "10.0.0.254"
GUESTS_MAX: Final = 9
HOSTS: Final = "127.0.0.1 localhost\n" + "".join(
    f"10.0.0.{number} db{number}\n" for number in range(1, GUESTS_MAX + 1)
)

# Without a fixed hardware address, the bridge takes another one whenever a guest comes or goes.
_FIRST_PROCESS: Final = f"""
ip link set lo up
ip link add {BRIDGE} address 02:00:00:00:00:01 up type bridge
ip address add {HOST_ADDRESS}/24 dev {BRIDGE}
mount --bind hosts /etc/hosts
mount --bind resolv.conf /etc/resolv.conf
echo ready
while true; do sleep 1d; done
"""

_SSH_SETTINGS: Final = """\
User root
IdentityFile "{folder}/key"
IdentitiesOnly yes
UserKnownHostsFile "{folder}/known_hosts"
StrictHostKeyChecking accept-new
KexAlgorithms curve25519-sha256
BatchMode yes
LogLevel error
ServerAliveInterval 60
"""


@dataclass(frozen=True)
class Lab:
    folder: Path

    @classmethod
    def current(cls) -> Lab:
        """Return the lab in which this process runs."""
        if "VMS_LAB" not in os.environ:
            sys.exit("this program runs only inside a lab: see `python -m tests.vms --help`")
        return cls(Path(os.environ["VMS_LAB"]))

    @property
    def checkout(self) -> Path:
        """The operator's copy of the source, in which commands run."""
        return self.folder / "checkout"

    @property
    def ledger(self) -> Path:
        """The keys of all acknowledged writes, one on each line."""
        return self.folder / "ledger"

    def start(self, slowdown: int) -> None:
        """Start an empty lab, in place of an earlier one. `tests.vms.guest` explains `slowdown`."""
        self.stop()
        shutil.rmtree(self.folder, ignore_errors=True)
        self._write_files()
        self.copy_source()
        compiler = ["cc", "-O2", "-shared", "-fPIC", f"-DSLOWDOWN={slowdown}"]
        source = Path(__file__).with_name("slow_clock.c")
        subprocess.run([*compiler, source, "-o", self.folder / "slow_clock.so"], check=True)
        namespaces = ["--net", "--mount", "--pid", "--fork", "--mount-proc"]
        parent = psutil.Popen(
            ["unshare", *namespaces, "bash", "-ec", _FIRST_PROCESS],
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        with parent.stdout as output:
            said = output.readline().decode()
        assert said == "ready\n", said
        (first,) = parent.children()
        (self.folder / "pid").write_text(str(first.pid))

    def stop(self) -> None:
        """End all processes of the lab, and delete its disks. The logs stay."""
        if first := self._first_process():
            first.kill()
            wait_for(lambda: not first.is_running(), "the lab's processes end")
        for disk in (*self.folder.glob("*.qcow2"), self.folder / "disk"):
            disk.unlink(missing_ok=True)

    def run(self, *command: str, folder: Path = ROOT) -> int:
        """Run a command inside the lab, and return its exit status."""
        first = self._first_process()
        if first is None:
            sys.exit(
                f"the lab {self.folder.name} does not run: start it with `up` or `check --keep`"
            )
        enter = ["nsenter", f"--target={first.pid}", "--net", "--mount", "--pid"]
        return subprocess.call([*enter, "env", "-C", folder, *command], env=self._environment())

    def copy_source(self) -> None:
        """Bring `checkout` up to date.

        Without git's folder, its release has no commit in its name, and so is the one that is
        installed on the guests' disk.
        """
        for name in source_files():
            (self.checkout / name).parent.mkdir(parents=True, exist_ok=True)
            (self.checkout / name).unlink(missing_ok=True)
            shutil.copy2(ROOT / name, self.checkout / name, follow_symlinks=False)

    def export(self, variables: dict[str, str]) -> None:
        """Set environment variables for this process, and for all later commands in the lab."""
        os.environ.update(variables)
        (self.folder / "exported.json").write_text(json.dumps(self._exported() | variables))

    def spawn(self, command: str) -> None:
        """Start a server that runs until the lab stops. Call this inside the lab."""
        words = shlex.split(command)
        with (self.folder / f"{words[0]}.log").open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            subprocess.run(["setsid", "--fork", *words], cwd=self.folder, check=True, **streams)

    def _first_process(self) -> psutil.Process | None:
        with suppress(FileNotFoundError, psutil.NoSuchProcess):
            process = psutil.Process(int((self.folder / "pid").read_text()))
            # Another process may have got the same id since.
            if process.cmdline()[-1:] == [_FIRST_PROCESS] and self.folder.samefile(process.cwd()):
                return process
        return None

    def _exported(self) -> dict[str, str]:
        return json.loads((self.folder / "exported.json").read_text())

    def _environment(self) -> dict[str, str]:
        programs = [self.folder / "bin", Path(sys.executable).parent, BUILT / "kubernetes" / "bin"]
        return {
            "VMS_LAB": str(self.folder),
            "HOME": str(self.folder),
            "PATH": ":".join([*map(str, programs), os.environ["PATH"]]),
            "TERM": os.environ.get("TERM", "dumb"),
            "KVSTORE_TIMEOUT": str(TIMEOUT_S),
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": (BUILT / "wheels").as_uri(),
            "AWS_EC2_METADATA_DISABLED": "true",
            **self._exported(),
        }

    def _write_files(self) -> None:
        (self.folder / "bin").mkdir(parents=True)
        for name in ("disk", "kernel", "initrd", "key"):  # a later build must not change them
            (self.folder / name).hardlink_to(BUILT / "guest" / name)
        (self.folder / "exported.json").write_text("{}")
        (self.folder / "hosts").write_text(HOSTS)
        (self.folder / "resolv.conf").write_text(f"nameserver {HOST_ADDRESS}\n")
        (self.folder / "ssh_config").write_text(_SSH_SETTINGS.format(folder=self.folder))
        programs = {
            "ssh": [shutil.which("ssh"), "-F", self.folder / "ssh_config", "-oConnectTimeout=60"],
            "guest": ["env", "-C", ROOT, sys.executable, "-m", "tests.vms.guest"],
        }
        for name, words in programs.items():
            program = self.folder / "bin" / name
            program.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, words))} "$@"\n')
            program.chmod(0o755)


def source_files(*paths: str) -> list[str]:
    """List the files of this checkout that git does not ignore, optionally below some paths."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", *paths]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return sorted(name for name in names if (ROOT / name).exists())
