"""Compare the interface of this checkout with that of each release."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import TYPE_CHECKING, Final

import msgspec

from scripts.common.earlier_release import CHECKOUT, RELEASES, unpack
from scripts.compatibility.comparison import breaks
from scripts.compatibility.public import public_paths
from scripts.compatibility.record import Record

if TYPE_CHECKING:
    from pathlib import Path

CORRECTED: Final = {
    "consistency no longer takes str": "type checkers accepted words that the call refuses",
}
"""What has changed on purpose, each with the wrong result that it corrects."""


def check_interface(directory: Path) -> list[str]:
    """Return one line for each break, with the releases that it concerns."""
    trees = {release: unpack(release, directory / release) for release in RELEASES}
    paths = {release: public_paths(tree) for release, tree in trees.items()}
    today = record_of(CHECKOUT, sorted({path for each in paths.values() for path in each}))
    found: dict[str, list[str]] = {}
    for release, tree in trees.items():
        record = record_of(tree, paths[release])
        print(f"{release}: {len(record):,} names, commands, flags, routes and keys", flush=True)
        for line in breaks(record, today):
            if line.partition(": ")[2] not in CORRECTED:
                found.setdefault(line, []).append(release)
    return [f"{line} (worked with {', '.join(releases)})" for line, releases in found.items()]


def record_of(tree: Path, paths: list[str]) -> Record:
    """Record the release in this folder, in a process that imports it."""
    done = subprocess.run(
        [sys.executable, "-P", "-m", "scripts.compatibility.recorder", tree, *paths],
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(tree), str(CHECKOUT)])},
        stdout=subprocess.PIPE,
        check=True,
    )
    return msgspec.json.decode(done.stdout, type=Record)
