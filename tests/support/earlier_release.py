"""The source of an earlier release, from the history of this checkout."""

import io
import os
import re
import subprocess
import tarfile
from pathlib import Path
from typing import Final

from kvstore.errors import SetupError
from tests.support.paths import ROOT

RELEASES: Final = (
    "8135979",
    "168cff4",
    "19ca2bc",
    "2328b7a",
    "f03d7477",
    "ba391728",
    "4e488a91",
    "14427b39",
    "5a5b2867",
    "3f0336a3",
    "f0518cf4",
    "63917b32",
    "82d5a1f1",
)
"""The commits that were released, the oldest first."""

LAST_RELEASE: Final = RELEASES[-1]

RELEASE_0_12: Final = "63917b32"
"""The last one that does not name itself in a handshake, and that writes backups of format 1."""

RELEASE_0_11: Final = "f0518cf4"
"""The first one with flow control, and with files for nginx and HAProxy."""

RELEASE_0_7: Final = "4e488a91"
"""The first one with sorted scans of any prefix, and with backups in buckets."""


def unpack(release: str, directory: Path, *paths: str) -> Path:
    """Unpack these paths of a release, or its packages, manual and `pyproject.toml`.

    Raises:
        SetupError: The history lacks it.
    """
    paths = paths or ("kvstore", "cluster", "docs", "examples", "README.md", "pyproject.toml")
    archive = subprocess.run(
        ["git", "archive", release, *paths], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        raise SetupError(f"the history of this checkout lacks release {release}")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(directory)
    return directory


def source_of(release: str, directory: Path) -> Path:
    """Unpack the source of a release, with its own version number.

    Raises:
        SetupError: The history lacks it.
    """
    unpack(release, directory, "kvstore", "cluster")
    package = (directory / "kvstore" / "__init__.py").read_text("utf-8")
    found = re.search(r'^__version__ = "(.+)"$', package, re.MULTILINE)
    number = found[1] if found else "0.1.0"  # all releases before 0.5 call themselves 0.1
    metadata = directory / "ringkv.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Name: ringkv\nVersion: {number}+g{release}\n")
    return directory


def number_of(source: Path) -> str:
    """Return the release number, such as ``0.5.0``, of a source that `source_of` has unpacked."""
    metadata = (source / "ringkv.dist-info" / "METADATA").read_text()
    return metadata.partition("Version: ")[2].partition("+")[0]


def running_from(*sources: Path) -> list[str]:
    """Return a prefix for a Python command, so that it imports from these folders first."""
    return ["env", f"PYTHONPATH={os.pathsep.join(map(str, sources))}", "PYTHONSAFEPATH=1"]
