"""What is public in a release: its exports, its entry points, and what its manual imports."""

import ast
import re
import tomllib
from pathlib import Path
from typing import Final

EXPORTING: Final = (
    "kvstore",
    "kvstore.errors",
    "kvstore.client",
    "kvstore.keys",
    "kvstore.models",
    "kvstore.recipes",
    "kvstore.recipes.aio",
    "kvstore.recipes.sync",
)
"""The modules whose `__all__` is for users."""

_IMPORT: Final = re.compile(r"\bfrom (kvstore[\w.]*) import (\w+(?:, \w+)*)")


def public_paths(tree: Path) -> list[str]:
    """Return the dotted paths of all public names of the release in this folder."""
    paths = [f"{module}.{name}" for module in EXPORTING for name in exports(tree, module)]
    pages = [tree / "README.md", *tree.glob("docs/**/*.md"), *tree.glob("examples/**/*.py")]
    for page in sorted(pages):
        for module, names in _IMPORT.findall(page.read_text("utf-8")):
            paths += [f"{module}.{name}" for name in names.split(", ")]
    for targets in entry_points(tree).values():
        paths += [target.replace(":", ".") for target in targets.values()]
    return list(dict.fromkeys(paths))


def entry_points(tree: Path) -> dict[str, dict[str, str]]:
    """Return the targets of a release's entry points, by group and name."""
    project = tomllib.loads((tree / "pyproject.toml").read_text("utf-8"))["project"]
    return {"console_scripts": project["scripts"], **project.get("entry-points", {})}


def file_of(tree: Path, module: str) -> Path | None:
    """Return the file of a module, or None if the release has no such module."""
    path = tree.joinpath(*module.split("."))
    return next((f for f in (path / "__init__.py", path.with_suffix(".py")) if f.is_file()), None)


def exports(tree: Path, module: str) -> list[str]:
    """Return the `__all__` of a module of the release in this folder."""
    file = file_of(tree, module)
    source = file.read_bytes() if file else b""
    if b"__all__" not in source:  # most modules, and parsing is slow
        return []
    for statement in ast.parse(source).body:
        if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "__all__":
            return list(ast.literal_eval(statement.value))
    return []
