"""Compile `cluster/replication/gets.c` when the package is built.

Without a compiler or Python's headers the package is built without it: it does the same in Python,
only slower.
"""

from __future__ import annotations

import shlex
import subprocess
import sysconfig
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


def compile_gets(root: Path) -> Path:
    """Compile the module of a source tree beside its source; returns its file."""
    folder = root / "cluster" / "replication"
    target = folder / f"_gets{sysconfig.get_config_var('EXT_SUFFIX')}"
    command = [
        *shlex.split(sysconfig.get_config_var("LDSHARED") or "cc -shared"),
        *("-O2", "-fPIC", "-fvisibility=hidden", f"-I{sysconfig.get_path('include')}"),
        *(str(folder / "gets.c"), "-o", str(target)),
    ]
    target.unlink(missing_ok=True)
    subprocess.run(command, check=True, capture_output=True, text=True)
    return target


class GetsHook(BuildHookInterface[Any]):
    """Called by the build backend, for wheels and for editable installations."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile the module, and add it to the wheel."""
        try:
            target = compile_gets(Path(self.root))
        except (OSError, subprocess.CalledProcessError) as error:
            reason = getattr(error, "stderr", None) or str(error)
            self.app.display_warning(f"the package is slower without its functions in C: {reason}")
            return
        if version != "editable":  # which uses the source folder
            build_data["force_include"][str(target)] = f"kvstore/cluster/replication/{target.name}"
            build_data["pure_python"], build_data["infer_tag"] = False, True
