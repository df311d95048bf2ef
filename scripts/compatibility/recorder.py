"""Print the record of the ringkv that this process imports, as JSON.

The arguments are the folder that must hold this ringkv, and the dotted paths to record.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

import kvstore
from scripts.compatibility.commands import record_command
from scripts.compatibility.public import entry_points
from scripts.compatibility.python_names import record_names
from scripts.compatibility.record import Item
from scripts.compatibility.routes import record_gateway_routes, record_node_routes
from scripts.compatibility.stored_keys import record_stored_keys

if TYPE_CHECKING:
    from types import ModuleType


class EmptyLibraries(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Stand in for PyTorch and MLflow, so that our modules for them load where they are missing."""

    def find_spec(self, name: str, *_: object) -> importlib.machinery.ModuleSpec | None:
        """Claim all modules of these libraries."""
        if name.partition(".")[0] not in ("torch", "mlflow"):
            return None
        return importlib.machinery.ModuleSpec(name, self, is_package=True)

    def exec_module(self, module: ModuleType) -> None:
        """Make each name of the module an empty class."""

        def empty_class(name: str) -> type:
            if name.startswith("__"):
                raise AttributeError(name)
            return type(name, (), {"__module__": module.__name__})

        vars(module)["__getattr__"] = empty_class


def main(tree: Path, paths: list[str]) -> None:
    """Print the record."""
    package = Path(kvstore.__file__).parent
    if not package.samefile(tree / "kvstore"):
        sys.exit(f"Python imports ringkv from {package}, not from {tree}")
    sys.meta_path.insert(0, EmptyLibraries())
    from kvstore.cli.main import cli
    from kvstore.http.openapi import document

    record = record_names(paths) | record_command("kvstore", cli)
    record |= record_node_routes(document()) | record_gateway_routes(package)
    record |= record_stored_keys()
    for group, targets in entry_points(tree).items():
        record |= {f"entry point {group}: {name}": Item() for name in targets}
    sys.stdout.buffer.write(msgspec.json.encode(record))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
