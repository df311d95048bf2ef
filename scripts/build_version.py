"""The version of a build: the release's number from the source, and the commit if git knows it."""

from __future__ import annotations

import hashlib
import re
import subprocess
from pathlib import Path


def build_version(root: Path = Path(__file__).parents[1]) -> str:
    """Return a version such as ``0.5.0``, or ``0.5.0+g1a2b3c4d5`` in a clone.

    Uncommitted changes add their hash, so that `kvstore status` and the bootstrap script can tell
    such builds apart too.
    """
    source = (root / "kvstore" / "__init__.py").read_text(encoding="utf-8")
    (number,) = re.findall(r'^__version__ = "(.+)"$', source, re.MULTILINE)
    if not (root / ".git").exists():  # an archive, perhaps inside another repository
        return str(number)

    def git(*arguments: str) -> bytes:
        return subprocess.run(["git", *arguments], cwd=root, capture_output=True, check=True).stdout

    try:
        commit, changes = git("rev-parse", "HEAD").decode()[:9], git("diff-index", "-p", "HEAD")
    except (OSError, subprocess.CalledProcessError):
        return str(number)
    changed = f".d{hashlib.sha256(changes).hexdigest()[:6]}" if changes else ""
    return f"{number}+g{commit}{changed}"
