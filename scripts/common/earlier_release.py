"""The source of an earlier release, from the history of this checkout."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path
from typing import Final

from kvstore.errors import SetupError

LAST_RELEASE: Final = "19ca2bc"

OLDEST_RELEASE: Final = "168cff4"
"""The oldest one from which `docs/upgrading.md` promises an upgrade in one step."""


def source_of(release: str, directory: Path) -> Path:
    """Unpack the source of a release, with its own version number.

    Raises:
        SetupError: The history lacks it.
    """
    archive = subprocess.run(
        ["git", "archive", release, "kvstore", "cluster"],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        check=False,
    )
    if archive.returncode:
        raise SetupError(f"the history of this checkout lacks release {release}")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        # Some Pythons 3.11 do not know this filter. The archive is our own.
        files.extraction_filter = getattr(tarfile, "data_filter", None)
        files.extractall(directory)
    metadata = directory / "ringkv.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Name: ringkv\nVersion: 0.1.0+g{release}\n")
    return directory


def running_from(source: Path) -> list[str]:
    """Return a prefix for a Python command, so that it imports ringkv from this source."""
    return ["env", f"PYTHONPATH={source}", "PYTHONSAFEPATH=1"]
