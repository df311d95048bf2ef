"""Make this machine a node of the cluster: run by `services` as root, from a folder of files.

Each step first looks whether the machine already has what it should have. So the same program sets
a machine up, repairs it, and brings it to a new release; with ``--dry-run`` it only prints its
steps. It needs nothing but Python: the machine may have neither ringkv nor pip.

With ``--check`` it prints why the node would refuse its new settings. That installs the new release
beside the one in use, and changes nothing else.

The folder has ``plan.json`` (see `Plan`), the certificate's files in ``certs``, the service files,
and, unless the machine has this release, ``requirements.lock`` and ``packages``.
"""

import json
import os
import pwd
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Literal, NotRequired, TypedDict

USER: Final = "ringkv"
SETTINGS: Final = Path("/etc/ringkv")
NODE_FILE: Final = SETTINGS / "node.toml"
PREVIOUS_FILE: Final = SETTINGS / "node.toml.previous"
PROGRAMS: Final = Path("/opt/ringkv")
"""A link to the release that is in use, such as ``/opt/ringkv-0.5.0``."""
DATA: Final = Path("/var/lib/ringkv")
UNITS: Final = Path("/etc/systemd/system")


BackupKind = Literal["backup", "continuous-backup"]
"""A backup service: ``ringkv-KIND.service``, with its variables in ``KIND.env``."""


class Plan(TypedDict):
    """What the machine should have."""

    release: str
    settings: dict[str, Any]
    """For ``node.toml``, if there is none."""
    changes: dict[str, Any]
    """For a ``node.toml`` that exists: its other lines are the operator's. None removes a line."""
    afresh: bool
    """Whether to ignore an existing ``node.toml``, because a failed run has left it."""
    founds_again: NotRequired[bool]
    """Whether no machine has data, so that the nodes cannot join each other."""
    init: NotRequired[bool]
    """Whether to run `kvstore init` before the service starts."""
    if_running: Literal["write", "defer", "restart"]
    """What to do with new settings if the service runs: write them, leave them for a later plan,
    or write them and restart the service."""
    backup: dict[str, str] | None
    """Variables for the backup service. With them, the plan is about nothing else."""
    backup_kind: NotRequired[BackupKind]
    bucket_ca: NotRequired[str]
    """The content of the operator's ``AWS_CA_BUNDLE``."""


class Steps:
    """Carries out the steps of a plan, and prints each, or only prints them."""

    def __init__(self, folder: Path, *, dry_run: bool) -> None:
        self._folder = folder
        self._dry_run = dry_run
        self._plan: Plan = json.loads((folder / "plan.json").read_text())
        self._home = Path(f"{PROGRAMS}-{self._plan['release']}")

    def check(self) -> None:
        """Print why the new release would refuse the new settings; nothing if they are valid."""
        try:
            text = self._new_settings()
        except (tomllib.TOMLDecodeError, SystemExit) as error:
            print(f"{NODE_FILE} cannot be changed: {error}")
            return
        if not (self._home / "complete").exists():
            if self._dry_run:
                return
            self._install(self._home)
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(text.encode())
            serve = [str(self._home / "bin" / "kvstore"), "--config", os.devnull, "serve"]
            done = subprocess.run(
                [*serve, "--check", "--settings-file", file.name],
                env=_service_environment(),
                capture_output=True,
                text=True,
                check=False,
            )
        if done.returncode:
            print(done.stderr.replace(file.name, str(NODE_FILE)))

    def all(self) -> None:
        """Print the steps, and at last the node's state: started, running or outdated."""
        if self._plan["backup"] is not None:
            if self._plan.get("backup_kind") == "continuous-backup":
                self._write_continuous_backup(self._plan["backup"])
            else:
                self._write_backup(self._plan["backup"])
            return
        self._make_user()
        self._install_release()
        is_running = _is_active("ringkv")
        is_changed = NODE_FILE.exists() and self._new_settings() != _old_settings()
        is_deferred = is_changed and is_running and self._plan["if_running"] == "defer"
        if self._dry_run or not is_deferred:
            if is_changed:
                self._run("cp", "-p", str(NODE_FILE), str(PREVIOUS_FILE))
            self._write(NODE_FILE, self._new_settings().encode())
        self._write_certificates()
        self._write_units("ringkv.service")
        if self._plan.get("init"):
            kvstore = str(self._home / "bin" / "kvstore")
            self._run(kvstore, "--config", os.devnull, "init", "--settings-file", str(NODE_FILE))
        self._allow_linked_data()
        if not is_running:
            if is_changed:  # systemd may be retrying with the old settings
                self._run("systemctl", "stop", "ringkv")
            self._run("systemctl", "enable", "--now", "ringkv")
            print("started")
        elif self._plan["if_running"] == "restart":
            self._run("systemctl", "restart", "ringkv")
            print("started")
        else:
            print("outdated" if is_changed or _is_outdated() else "running")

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
        home = self._home
        if not (home / "complete").exists():
            self._step(f"install {home} from the lock file", lambda: self._install(home))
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
        # Otherwise a power failure could leave empty files in a release that counts as complete.
        _output("sync", "-f", str(home))
        (home / "complete").touch()

    def _new_settings(self) -> str:
        old = "" if self._plan["afresh"] else _old_settings()
        if self._plan.get("founds_again"):
            old = with_founders(old, self._plan["settings"]["founders"])
        return with_settings(old, self._plan["changes"] if old else self._plan["settings"])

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

    def _allow_linked_data(self) -> None:
        """Do the work of ``StateDirectory`` if the data is behind a symlink: systemd refuses it."""
        drop_in = UNITS / "ringkv.service.d" / "linked-data.conf"
        if DATA.is_symlink():
            if DATA.exists() and not self._dry_run and not _belongs_to_user(DATA):
                self._run("chown", "-R", f"{USER}:", str(DATA.resolve()))
            text = f"[Service]\nStateDirectory=\nReadWritePaths={DATA}\n"
            if self._write(drop_in, text.encode(), group="root", mode=0o644):
                self._run("systemctl", "daemon-reload")
        elif drop_in.exists():
            self._run("rm", str(drop_in))
            self._run("systemctl", "daemon-reload")

    def _write_backup_settings(self, kind: BackupKind, changes: dict[str, str]) -> bool:
        """Write a backup service's variables, and make its folder. Return whether any changed."""
        environment = backup_environment(_backup_variables(kind), changes)
        folder = environment["FOLDER"]
        other = _backup_variables("continuous-backup" if kind == "backup" else "backup")
        if other and other["FOLDER"].rstrip("/") == folder.rstrip("/"):
            sys.exit(f"nightly and continuous backups cannot share {folder}: choose another folder")
        if "bucket_ca" in self._plan:
            bundle = SETTINGS / f"{kind.removesuffix('backup')}bucket-ca.crt"
            self._write(bundle, self._plan["bucket_ca"].encode())
            environment["AWS_CA_BUNDLE"] = str(bundle)
        is_changed = self._write(SETTINGS / f"{kind}.env", environment_file(environment).encode())
        if "://" not in folder and not Path(folder).exists():
            self._run("install", "-d", "-o", USER, "-g", USER, "-m", "700", folder)
        return is_changed

    def _write_continuous_backup(self, changes: dict[str, str]) -> None:
        unit = "ringkv-continuous-backup.service"
        # The release is among the variables so that an upgrade restarts the service.
        release = {"RELEASE": self._plan["release"]}
        is_changed = self._write_backup_settings("continuous-backup", changes | release)
        self._write_units(unit)
        is_running = _is_active(unit)
        # A service that the operator has stopped starts only if its folder is named again.
        is_wanted = is_running or "FOLDER" in changes
        if is_wanted and (is_changed or not is_running):
            self._run("systemctl", "enable", unit)
            self._run("systemctl", "restart", unit)

    def _write_backup(self, changes: dict[str, str]) -> None:
        before = _backup_variables("backup")
        self._write_backup_settings("backup", changes)
        folder = (before | changes)["FOLDER"]
        self._write_units("ringkv-backup.service", "ringkv-backup.timer")
        if not _is_active("ringkv-backup.timer"):
            self._run("systemctl", "enable", "--now", "ringkv-backup.timer")
        # A bucket is tried whenever it is named, because its credentials may have changed.
        if folder != before.get("FOLDER") or changes.get("FOLDER", "").startswith("s3://"):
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
            with new.open("wb") as stream:
                stream.write(content)
                stream.flush()
                os.fsync(stream.fileno())
            shutil.chown(new, "root", group)
            new.chmod(mode)
            new.replace(file)

        is_secret = file.parent.name == "certs" or file.suffix in (".crt", ".env")
        lines = content.decode().splitlines() if self._dry_run and not is_secret else []
        self._step("\n    ".join([f"write {file}", *lines]), write)
        return True


def _belongs_to_user(path: Path) -> bool:
    return path.stat().st_uid == pwd.getpwnam(USER).pw_uid


def _backup_variables(kind: BackupKind) -> dict[str, str]:
    return read_environment(_text_if_present(SETTINGS / f"{kind}.env"))


def _old_settings() -> str:
    return _text_if_present(NODE_FILE)


def _text_if_present(file: Path) -> str:
    try:
        return file.read_text()
    except FileNotFoundError:  # `Path.exists` would also hide an error of the disk
        return ""


def _service_environment() -> dict[str, str]:
    """Return the variables of the service, in which the operator may have given settings too."""
    variables = {"PATH": os.environ["PATH"]}
    shown = _output("systemctl", "show", "--property=Environment,EnvironmentFiles", "ringkv")
    for assignments in re.findall(r"(?m)^Environment=(.*)", shown):
        variables |= dict(word.split("=", 1) for word in shlex.split(assignments))
    for pattern in re.findall(r"(?m)^EnvironmentFiles=/(.*) \(ignore_errors", shown):
        for file in sorted(Path("/").glob(pattern)):
            variables |= read_environment(file.read_text())
    return variables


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


def with_founders(text: str, founders: list[str]) -> str:
    """Return a settings file with these founders, unless it names only nodes of another cluster."""
    if {*_addresses(text, "founders"), *_addresses(text, "join")}.isdisjoint(founders):
        return text
    joining = dict.fromkeys(("join", "replace", "rejoin"))
    return with_settings(text, joining | {"founders": founders})


def _addresses(text: str, setting: str) -> list[str]:
    value = tomllib.loads(text).get(setting, [])
    return value.split(",") if isinstance(value, str) else list(value)


def backup_environment(before: dict[str, str], changes: dict[str, str]) -> dict[str, str]:
    """Return the variables of the backup service after a change.

    The ``AWS_*`` variables belong to a bucket, and are dropped when the backups leave it. Otherwise
    its secret would stay on the machine, and its endpoint would apply to the next bucket.
    """
    old_bucket = re.match(r"s3://[^/]+/", before.get("FOLDER", "") + "/")
    folder = (before | changes)["FOLDER"]
    if old_bucket and not f"{folder}/".startswith(old_bucket[0]):
        before = {name: value for name, value in before.items() if not name.startswith("AWS_")}
    return before | changes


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
    files = (PROGRAMS, NODE_FILE, UNITS / "ringkv.service")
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
    steps = Steps(Path(__file__).parent, dry_run="--dry-run" in sys.argv)
    if "--check" in sys.argv:
        steps.check()
    else:
        steps.all()


if __name__ == "__main__":
    main()
