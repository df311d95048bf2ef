"""Nodes as systemd services: they start with their machine, and their log is in the journal.

`install_node` does the work on the machine. It arrives through ssh in one archive with everything
that it needs. Keys and tokens are in the archive too: others on the machine can see arguments.

A running node gets new settings only when it is restarted. They are on trial until the node is
ready, and are rolled back if it ends before that. So a wrong setting reaches one running machine at
most, and does not stay there.
"""

import io
import json
import shlex
import tempfile
import tomllib
import zipfile
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Literal

from kvstore.common.setting_values import parse_bool
from kvstore.system.paths import exists
from scripts.bootstrap.health import READY, Health
from scripts.bootstrap.install_node import (
    DATA,
    NODE_FILE,
    PREVIOUS_FILE,
    BackupKind,
    Plan,
    read_environment,
)
from scripts.bootstrap.lost_data import HAS_STORE, SET_ASIDE
from scripts.bootstrap.machines import MachineError, Machines
from scripts.bootstrap.options import Node, Options, Setup, UsageError
from scripts.bootstrap.packages import LOCK, ROOT, Kind, Packages

_AS_ROOT: Final = """
root=; [ "$(id -u)" = 0 ] || root="sudo -n"
"""
_CHECK_ROOM: Final = """
if [ -e /var/lib/ringkv ]; then
    echo "$folder and /var/lib/ringkv both have data: move the unused one away" >&2
    exit 1
elif [ "$(stat -c %d "$folder")" != "$(stat -c %d /var/lib)" ]; then
    echo "$folder is on a different disk from /var/lib: stop the node and move it to" \\
        "/var/lib/ringkv yourself" >&2
    exit 1
fi
"""
_WITH_PYTHON: Final = f"""{_AS_ROOT}
for python in python3 python3.14 none; do
    if [ $python = none ]; then
        echo "A node needs Python 3.14. Install it there, as python3 or python3.14" >&2
        exit 1
    fi
    $python -c 'import sys; sys.exit(sys.version_info[:2] != (3, 14))' 2>/dev/null && break
done
exec $root $python -c """

_LOOK: Final = """
import glob, json, os, platform, sys
if not os.path.isdir("/run/systemd/system"):
    sys.exit("it does not run systemd. Use another machine, or start the nodes without --service")
if not platform.libc_ver()[1]:
    sys.exit("it has no glibc, which the packages need. Use a Linux such as Debian or Ubuntu")
python = os.path.realpath(sys.executable)
if python.startswith(("/home/", "/root/")):
    sys.exit(f"its Python {python} is in a home folder, which the service cannot read. "
             "Install Python 3.14 for all users, for example in /usr/local")
major, minor, _ = platform.python_version_tuple()
found = glob.glob("/opt/ringkv-*/complete")
releases = [path.split("/")[2].removeprefix("ringkv-") for path in found]
print(json.dumps([[major + "." + minor, platform.machine(), platform.libc_ver()[1]], releases]))
"""
_UNPACK_AND_RUN: Final = """
import io, subprocess, sys, tempfile, zipfile
with tempfile.TemporaryDirectory() as folder:
    zipfile.ZipFile(io.BytesIO(sys.stdin.buffer.read())).extractall(folder)
    program = [sys.executable, folder + "/install_node.py", *sys.argv[1:]]
    sys.exit(subprocess.run(program).returncode)
"""


class Services:
    """Installs, starts and stops the nodes."""

    SETTINGS_ADVICE: Final = (
        f"A machine keeps its settings in {NODE_FILE}: correct a wrong line there, or remove the "
        "file to have it recreated"
    )
    SECURING_ADVICE: Final = (
        f"follow docs/operate/security.md, which ends with removing `insecure` from {NODE_FILE}"
    )

    def __init__(
        self, options: Options, machines: Machines, health: Health, abandoned: Collection[Node]
    ) -> None:
        self._health = health
        self._abandoned = abandoned
        self._given = _settings(options.all_serve_options)
        self._on_trial: dict[Node, Literal["restart", "stop"]] = {}
        """The nodes with untried settings, and the command that restores each one's old state."""
        self._options = options
        self._machines = machines
        self._packages: Packages | None = None
        self._checked: list[tuple[Kind, list[str]]] = []
        self._founds_again = False

    def check(self, node: Node) -> None:
        """Check that a node's machine can be reached, and has what a service needs."""
        self._checked.append(self._look(node))

    def _look(self, node: Node) -> tuple[Kind, list[str]]:
        """Return the kind of a node's machine, and the releases that it has."""
        kind, releases = json.loads(self._machines.ssh(node, _WITH_PYTHON + shlex.quote(_LOOK)))
        return Kind(*kind), releases

    def build(self) -> None:
        """Build the release that `start` installs, before machines are set up at the same time."""
        if self._options.dry_run:  # only the number of the release is wanted
            with tempfile.TemporaryDirectory() as folder:
                self._packages = Packages(Path(folder))
        else:
            self._packages = Packages(self._options.dir / "packages")
            for kind, releases in self._checked:
                if self._packages.release not in releases:
                    self._packages.collect(kind)

    def refusal(self, node: Node, setup: Setup) -> str:
        """Return why a node would refuse the settings that `start` gives it; empty if valid."""
        return self._install(node, self._plan(node, setup), None, "--check")

    def start(self, node: Node, setup: Setup) -> str:
        """Bring a node's machine into order; return its steps, and how the node was found."""
        plan = self._plan(node, setup)
        if self._health.ask([node], "live") == [READY]:
            plan["if_running"] = "defer"
        steps = self._install(node, plan, setup.certs)
        if _begins_trial(steps):
            self._on_trial[node] = "stop"
        return steps

    def restart(self, node: Node, setup: Setup) -> None:
        """Write the settings that `start` has deferred, and restart the node."""
        plan = self._plan(node, setup)
        plan["if_running"] = "restart"
        if _begins_trial(self._install(node, plan, setup.certs)):
            self._on_trial[node] = "restart"

    def found_again_if_empty(self, nodes: Sequence[Node]) -> None:
        """Let `start` make all nodes founders if none has data: there is no cluster to join."""
        find_data = f"ls {DATA}/IDENTITY 2>/dev/null || true"
        with suppress(MachineError):  # that machine may have data, and `start` reports it
            self._founds_again = not any(self._as_root(node, find_data) for node in nodes)

    def accept_settings(self) -> None:
        """End the trial of all new settings, because their nodes are ready."""
        self._on_trial.clear()

    def roll_back(self, node: Node) -> bool:
        """Restore a node's previous settings if the new ones are on trial; return whether so."""
        command = self._on_trial.pop(node, None)
        if command is not None:
            self._as_root(node, f"mv {PREVIOUS_FILE} {NODE_FILE} && systemctl {command} ringkv")
        return command is not None

    def abandon(self, node: Node) -> None:
        """Stop a node that a failed run has started, and set its settings aside."""
        self.stop(node)
        self._as_root(
            node,
            "systemctl disable --quiet ringkv 2>/dev/null;"
            f"[ ! -e {NODE_FILE} ] || mv {NODE_FILE} {PREVIOUS_FILE}",
        )

    def set_backup(self, node: Node, kind: BackupKind, environment: dict[str, str]) -> str:
        """Let a node's machine run a backup service, with these variables changed."""
        plan = self._plan(node, Setup())
        plan["backup"] = environment
        plan["backup_kind"] = kind
        if bundle := environment.get("AWS_CA_BUNDLE"):
            plan["bucket_ca"] = Path(bundle).expanduser().read_text("utf-8", errors="replace")
        return self._install(node, plan, None)

    def backup_variables(self, node: Node, kind: BackupKind) -> dict[str, str]:
        """Return the variables of a backup service; empty if the machine does not have it."""
        text = self._as_root(node, f"cat /etc/ringkv/{kind}.env 2>/dev/null || true")
        return read_environment(text)

    def is_enabled(self, node: Node, kind: BackupKind) -> bool:
        return self._as_root(node, f"systemctl is-enabled ringkv-{kind} || true") == "enabled"

    def has_data(self, node: Node) -> bool:
        """Whether a node's data directory has a store."""
        folder = str((self._present_settings(node) | self._given).get("data_dir", DATA))
        return bool(self._as_root(node, f"set -- {shlex.quote(folder)}; {HAS_STORE}"))

    def is_open(self, node: Node) -> bool:
        """Whether a node would keep the setting ``insecure``."""
        value = (self._present_settings(node) | self._given).get("insecure", False)
        with suppress(ValueError):  # `refusal` reports it
            return parse_bool(value)
        return False

    def _present_settings(self, node: Node) -> dict[str, Any]:
        with suppress(tomllib.TOMLDecodeError):  # `refusal` reports it
            return tomllib.loads(self._as_root(node, f"cat {NODE_FILE} 2>/dev/null || true"))
        return {}

    def stop(self, node: Node) -> str:
        """Stop a node until its machine starts again."""
        if not self.runs(node):
            return "was not running"
        self._as_root(node, "systemctl stop ringkv")
        return "stopped"

    def remove(self, node: Node) -> None:
        """Turn the machine of a node that has left into one that may become a new node."""
        self._as_root(
            node,
            "systemctl disable --quiet --now ringkv 2>/dev/null || true;"
            "systemctl disable --quiet --now ringkv-backup.timer 2>/dev/null || true;"
            "systemctl disable --quiet --now ringkv-continuous-backup 2>/dev/null || true;"
            "rm -f /etc/ringkv/node.toml /etc/ringkv/backup.env /etc/ringkv/continuous-backup.env",
        )
        self.set_aside(node)

    def check_room(self, node: Node, folder: str) -> None:
        """Check that a node's data in `folder` can become that of the service in one step.

        Raises:
            MachineError: it cannot; the message says why.
        """
        self._as_root(node, f"folder={shlex.quote(folder)}; {_CHECK_ROOM}")

    def take_data(self, node: Node, folder: str) -> None:
        """Give a stopped node's data to its service, whose start makes it the owner."""
        self._as_root(node, f"mv -T {shlex.quote(folder)} /var/lib/ringkv")

    def has_left(self, node: Node) -> bool:
        """Whether the node ended because it is not a member any more."""
        return self._as_root(node, "systemctl show --property=ExecMainStatus ringkv").endswith("=6")

    def runs(self, node: Node) -> bool:
        return self._state(node) in ("active", "activating", "deactivating", "reloading")

    def has_ended(self, node: Node) -> bool:
        """Whether it is pointless to wait for a node. Settings on trial get no second start."""
        return self._state(node) != "active" if node in self._on_trial else not self.runs(node)

    def _state(self, node: Node) -> str:
        return self._as_root(node, "systemctl is-active ringkv || true")

    def process_record(self, node: Node) -> str:
        """Return the file in which `serve --processes` lists its processes; empty without one."""
        return self._as_root(node, "cat /var/lib/ringkv/PROCESSES 2>/dev/null || true")

    def log_tail(self, node: Node) -> str:
        return self._as_root(node, "journalctl --unit ringkv --lines 20 --output cat --no-pager")

    def set_aside(self, node: Node) -> None:
        """Set aside the data of a stopped node, or of one of its further processes."""
        folder = DATA / str(node.process) if node.process else DATA
        self._as_root(node, f"{SET_ASIDE}set_aside {folder}")

    def _as_root(self, node: Node, command: str) -> str:
        return self._machines.ssh(node, f"{_AS_ROOT}$root sh -c {shlex.quote(command)}")

    def _plan(self, node: Node, setup: Setup) -> Plan:
        assert self._packages is not None
        defaults = [word for name, value in setup.defaults.items() for word in (f"--{name}", value)]
        initial = self._settings(node, setup.certs) | _settings(defaults)
        return Plan(
            release=self._packages.release,
            settings=initial | _entry(setup.entry) | self._given,
            changes=(_entry(setup.entry) if "join" in setup.entry else {}) | self._given,
            afresh=any(node.host == old.host for old in self._abandoned),
            founds_again=self._founds_again,
            init=setup.init,
            if_running="write",
            backup=None,
        )

    def _install(self, node: Node, plan: Plan, certs: Path | None, *flags: str) -> str:
        """Run `install_node` on a node's machine, and return what it prints."""
        assert self._packages is not None
        kind, releases = self._look(node)
        files = [Path(__file__).with_name("install_node.py"), *(ROOT / "deploy/systemd").iterdir()]
        archive = io.BytesIO()
        with zipfile.ZipFile(archive, "w") as bundle:
            bundle.writestr("plan.json", json.dumps(plan))
            for file in files:
                bundle.write(file, file.name)
            if certs is not None:
                for name in ("ca.crt", "node.crt", "node.key"):
                    file = certs / name  # missing only in a dry run
                    bundle.writestr(f"certs/{name}", file.read_bytes() if exists(file) else b"")
            if self._packages.release not in releases and not self._options.dry_run:
                bundle.write(LOCK, LOCK.name)
                for wheel in self._packages.collect(kind):
                    bundle.write(wheel, f"packages/{wheel.name}")
        run = _WITH_PYTHON + shlex.join([_UNPACK_AND_RUN, *flags])
        run += " --dry-run" if self._options.dry_run else ""
        return self._machines.ssh(node, run, archive.getvalue())

    def _settings(self, node: Node, certs: Path | None) -> dict[str, Any]:
        """Return the lines of a new ``node.toml``."""
        is_name = not node.host.replace(".", "").isdigit() and ":" not in node.host
        where: dict[str, Any] = {"host": node.host}
        if is_name:  # which may stand for a loopback address on the machine itself
            where = {"host": "0.0.0.0", "advertised_address": node.address}
        if (node.port, node.http_port) != (7401, 8401):
            where |= {"port": node.port, "http_port": node.http_port}
        secure = {"certs": "/etc/ringkv/certs"} if certs is not None else {}
        return {
            "name": node.name,
            **where,
            "cluster": self._options.cluster,
            "data_dir": "/var/lib/ringkv",
            **secure,
        }


def _begins_trial(steps: str) -> bool:
    """Whether `install_node` reports that it has changed ``node.toml`` and started the node."""
    return str(PREVIOUS_FILE) in steps and steps.endswith("started")


def _entry(entry: dict[str, str]) -> dict[str, Any]:
    """Return how a node enters its cluster, without what an earlier way has left."""
    addresses = {"founders", "join"}
    given = {
        name: value.split(",") if name in addresses else value or True
        for name, value in entry.items()
    }
    return dict.fromkeys(("founders", "join", "replace", "rejoin")) | given if given else {}


def _settings(options: list[str]) -> dict[str, Any]:
    """Return options of `kvstore serve` as settings of its file."""
    settings: dict[str, Any] = {}
    name = ""
    for option in options:
        if option.startswith("--"):
            name, equals, value = option.removeprefix("--").partition("=")
            name = "replicas" if name == "copies" else name.replace("-", "_")
            settings[name] = value if equals else True
        elif not name:
            raise UsageError(f"{option!r} is not an option of `kvstore serve`: these begin with --")
        else:
            settings[name] = int(option) if option.isdigit() else option
    return settings
