"""Make this machine a node of the cluster: run by `services` as root, from a folder of files.

Each step first looks whether the machine already has what it should have. So the same program sets
a machine up, repairs it, and brings it to a new release; with ``--dry-run`` it only prints its
steps. It needs nothing but Python: the machine may have neither ringkv nor pip.

The folder has ``plan.json`` (see `Plan`), the certificate's files in ``certs``, the service files,
and, unless the machine has this release, ``requirements.lock`` and ``packages``.
"""

from __future__ import annotations

import json
import os
import pwd
import re
import shlex
import shutil
import subprocess
import sys
import time
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypedDict

if TYPE_CHECKING:
    from collections.abc import Callable

USER: Final = "ringkv"
SETTINGS: Final = Path("/etc/ringkv")
PROGRAMS: Final = Path("/opt/ringkv")
"""A link to the release that is in use, such as ``/opt/ringkv-0.5.0``."""
DATA: Final = Path("/var/lib/ringkv")
UNITS: Final = Path("/etc/systemd/system")


class Plan(TypedDict):
    """What the machine should have."""

    release: str
    settings: dict[str, Any]
    """For ``node.toml``, if there is none."""
    changes: dict[str, Any]
    """For a ``node.toml`` that exists: its other lines are the operator's. None removes a line."""
    backup: dict[str, str] | None
    """Variables for the backup service. With them, the plan is about nothing else."""


class Steps:
    """Carries out the steps of a plan, and prints each, or only prints them."""

    def __init__(self, folder: Path, *, dry_run: bool) -> None:
        self._folder = folder
        self._dry_run = dry_run
        self._plan: Plan = json.loads((folder / "plan.json").read_text())

    def all(self) -> None:
        """Print the steps, and at last the node's state: started, running or outdated."""
        if self._plan["backup"] is not None:
            self._write_backup(self._plan["backup"])
            return
        self._make_user()
        self._install_release()
        self._write_settings()
        self._write_certificates()
        self._write_units("ringkv.service")
        if not _is_active("ringkv"):
            self._run("systemctl", "enable", "--now", "ringkv")
            print("started")
        else:
            print("outdated" if _is_outdated() else "running")

    def _step(self, text: str, action: Callable[[], object]) -> None:
        print(f"- {text}", flush=True)
        if not self._dry_run:
            action()

    def _run(self, *command: str) -> None:
        self._step(shlex.join(command), lambda: _output(*command))

    def _make_user(self) -> None:
        try:
            pwd.getpwnam(USER)
        except KeyError:
            home = ("--home-dir", str(DATA), "--no-create-home", "--shell", "/usr/sbin/nologin")
            self._run("useradd", "--system", "--user-group", *home, USER)

    def _install_release(self) -> None:
        home = Path(f"{PROGRAMS}-{self._plan['release']}")
        if not (home / "complete").exists():
            self._step(f"install {home} by the lock file", lambda: self._install(home))
        if PROGRAMS.resolve() != home:
            self._step(f"ln -sfn {home} {PROGRAMS}", lambda: _link(home))

    def _install(self, home: Path) -> None:
        packages = self._folder / "packages"
        (pip,) = packages.glob("pip-*.whl")
        (wheel,) = packages.glob("ringkv-*.whl")
        _output(sys.executable, "-m", "venv", "--clear", "--without-pip", str(home))
        install = [str(home / "bin" / "python"), f"{pip}/pip", "install", "--quiet", "--no-index"]
        install += ["--no-deps", "--no-cache-dir", "--disable-pip-version-check"]
        lock = ["--require-hashes", "--find-links", str(packages), "-r"]
        _output(*install, *lock, str(self._folder / "requirements.lock"))
        _output(*install, str(wheel), str(pip))
        (home / "complete").touch()

    def _write_settings(self) -> None:
        file = SETTINGS / "node.toml"
        old = file.read_text() if file.exists() else ""
        text = with_settings(old, self._plan["changes"] if old else self._plan["settings"])
        self._write(file, text.encode())

    def _write_certificates(self) -> None:
        for source in sorted((self._folder / "certs").glob("*")):
            self._write(SETTINGS / "certs" / source.name, source.read_bytes())

    def _write_units(self, *names: str) -> None:
        changed = [
            self._write(UNITS / name, (self._folder / name).read_bytes(), group="root", mode=0o644)
            for name in names
        ]
        if any(changed):
            self._run("systemctl", "daemon-reload")

    def _write_backup(self, changes: dict[str, str]) -> None:
        file = SETTINGS / "backup.env"
        before = read_environment(file.read_text() if file.exists() else "")
        environment = before | changes
        text = environment_file(environment)
        self._write(file, text.encode())
        folder = environment["FOLDER"]
        if "://" not in folder and not Path(folder).exists():
            self._run("install", "-d", "-o", USER, "-g", USER, "-m", "700", folder)
        self._write_units("ringkv-backup.service", "ringkv-backup.timer")
        if not _is_active("ringkv-backup.timer"):
            self._run("systemctl", "enable", "--now", "ringkv-backup.timer")
        if folder != before.get("FOLDER"):
            self._run("systemctl", "start", "ringkv-backup.service")  # the first one, now

    def _write(self, file: Path, content: bytes, *, group: str = USER, mode: int = 0o640) -> bool:
        """Write a file that root owns and `group` may read, unless it is so already."""
        if file.exists():
            found = file.stat()
            access = (found.st_uid, file.group(), found.st_mode & 0o777)
            if file.read_bytes() == content and access == (0, group, mode):
                return False

        def write() -> None:
            file.parent.mkdir(parents=True, exist_ok=True)
            new = file.with_name(f".{file.name}.new")
            new.touch(mode=0o600)
            new.write_bytes(content)
            shutil.chown(new, "root", group)
            new.chmod(mode)
            new.replace(file)

        is_secret = file.parent.name == "certs" or file.suffix == ".env"
        lines = content.decode().splitlines() if self._dry_run and not is_secret else []
        self._step("\n    ".join([f"write {file}", *lines]), write)
        return True


def with_settings(text: str, changes: dict[str, Any]) -> str:
    """Return a settings file with some settings changed, and the other lines as they are."""
    old = tomllib.loads(text)
    changes = {name: value for name, value in changes.items() if old.get(name) != value}
    lines = [line for line in text.splitlines() if line.partition("=")[0].strip() not in changes]
    for name, value in changes.items():
        if value is not None:
            lines.append(f"{name} = {json.dumps(value, ensure_ascii=False)}")
    changed = "".join(f"{line}\n" for line in lines)
    try:
        tomllib.loads(changed)
    except tomllib.TOMLDecodeError:
        sys.exit(f"node.toml: write each of these settings on one line: {', '.join(changes)}")
    return changed


def environment_file(variables: dict[str, str]) -> str:
    """Return the text from which systemd's ``EnvironmentFile`` reads exactly these values."""
    lines = []
    for name, value in variables.items():
        escaped = re.sub(r'["\\$`]', r"\\\g<0>", value)
        is_plain = escaped == value and not re.search(r"[\s']", value)
        lines.append(f"{name}={value}\n" if is_plain else f'{name}="{escaped}"\n')
    return "".join(lines)


def read_environment(text: str) -> dict[str, str]:
    """Return the variables of a text that `environment_file` wrote."""
    variables = {}
    for name, value in re.findall(r"(?m)^[ \t]*(\w+)[ \t]*=[ \t]*(.*)", text):
        if value.startswith("'"):  # written by the operator
            variables[name] = value.strip()[1:-1]
        elif value.startswith('"'):
            variables[name] = re.sub(r'\\(["\\$`])', r"\1", value.strip()[1:-1])
        else:
            variables[name] = re.sub(r"\\(.)", r"\1", value.strip())
    return variables


def _link(home: Path) -> None:
    """Let /opt/ringkv lead to another release. The one before stays, for the way back."""
    before = PROGRAMS.resolve()
    if PROGRAMS.exists() and not PROGRAMS.is_symlink():  # installed by hand
        PROGRAMS.rename(f"{PROGRAMS}-before-{time.time():.0f}")
    new = PROGRAMS.with_name(".ringkv.new")
    new.unlink(missing_ok=True)
    new.symlink_to(home)
    new.replace(PROGRAMS)
    for old in PROGRAMS.parent.glob("ringkv-*/complete"):
        if old.parent not in (before, home):
            shutil.rmtree(old.parent)


def _is_outdated() -> bool:
    """Whether the node runs since before its release, settings or service file were changed."""
    shown = _output("systemctl", "show", "--property=ExecMainStartTimestampMonotonic", "ringkv")
    seconds_ago = time.monotonic() - int(shown.partition("=")[2]) / 1e6
    files = (PROGRAMS, SETTINGS / "node.toml", UNITS / "ringkv.service")
    return any(time.time() - file.lstat().st_mtime < seconds_ago for file in files)


def _is_active(unit: str) -> bool:
    asked = subprocess.run(["systemctl", "is-active", "--quiet", unit], check=False)
    return asked.returncode == 0


def _output(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{shlex.join(command)}: {done.stderr.strip()}")
    return done.stdout


def main() -> None:
    os.umask(0o022)
    os.environ["PATH"] += ":/usr/sbin:/sbin"  # sudo may have kept the user's, which lacks them
    Steps(Path(__file__).parent, dry_run="--dry-run" in sys.argv).all()


if __name__ == "__main__":
    main()
