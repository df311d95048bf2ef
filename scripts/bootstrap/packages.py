"""Collect what a machine needs to install ringkv: its wheel, and the packages of the lock file.

This machine downloads them, so the others need no access to a package index. They are kept in
DIR/packages, one folder for each kind of machine.
"""

import re
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple

from kvstore.system.paths import exists

ROOT: Final = Path(__file__).parents[2]
LOCK: Final = ROOT / "requirements.lock"
_FOR_SOME_PYTHONS: Final = re.compile(r" ; python_full_version [^\\]*")


class Kind(NamedTuple):
    """Machines that can install the same packages."""

    python: str
    """Such as ``3.14``."""
    processor: str
    glibc: str


class Packages:
    """The packages of this checkout's release, which is built once."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock = Lock()
        self._own = _build(folder / "ringkv")
        self.release = self._own.name.split("-")[1]
        """The release's number."""

    def collect(self, kind: Kind) -> list[Path]:
        """Return the wheels for machines of a kind: ringkv, what it needs, and pip."""
        with self._lock:  # the machines are set up at the same time
            return self._collect(kind)

    def _collect(self, kind: Kind) -> list[Path]:
        folder = self._folder / "-".join(kind)
        lock = folder / "requirements.txt"
        # pip compares conditions with the Python that runs it, not with the one it downloads for.
        wanted = _FOR_SOME_PYTHONS.sub(" ", LOCK.read_text())
        if not exists(lock) or lock.read_text() != wanted:
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            incomplete = folder / "incomplete.txt"
            incomplete.write_text(wanted)
            options = ["--no-deps", "--only-binary=:all:", *_platform(kind), "--dest", str(folder)]
            _pip("download", *options, "--require-hashes", "-r", str(incomplete))
            _pip("download", *options, "pip")
            incomplete.rename(lock)
        return [self._own, *sorted(folder.glob("*.whl"))]


def _build(folder: Path) -> Path:
    shutil.rmtree(folder, ignore_errors=True)
    ready = ["--no-build-isolation"] if find_spec("hatchling") else []
    _pip("wheel", "--no-deps", *ready, "--wheel-dir", str(folder), str(ROOT))
    (wheel,) = folder.glob("*.whl")
    return wheel


def _platform(kind: Kind) -> list[str]:
    """Return pip's names of the machines whose packages run on `kind`."""
    newest = int(kind.glibc.split(".")[1])
    names = [f"manylinux_2_{minor}" for minor in range(newest, 4, -1)]
    names += ["manylinux2014", "manylinux2010", "manylinux1"]
    options = [option for name in names for option in ("--platform", f"{name}_{kind.processor}")]
    return ["--implementation", "cp", "--python-version", kind.python, *options]


def _pip(*arguments: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "pip", "--disable-pip-version-check", *arguments],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise OSError(f"the packages for the machines cannot be collected: {done.stderr.strip()}")
