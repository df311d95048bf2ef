"""Refuse code in `kvstore/` that starts a task without saying what its failure does.

Tasks are started by `kvstore.common.tasks`, or by an `asyncio.TaskGroup` that the same file
creates. Ruff's banned names cannot check that, because they miss methods such as
``loop.create_task``.
"""

import ast
import sys
from pathlib import Path
from typing import Final

PACKAGE: Final = Path(__file__).resolve().parent.parent / "kvstore"
EXEMPT: Final = Path("common/tasks.py")
STARTERS: Final = {"create_task", "ensure_future", "shield"}
ADVICE: Final = "start or shield the task with kvstore.common.tasks, or use an asyncio.TaskGroup"


def bare_task_lines(source: str) -> list[int]:
    """Return the numbers of the lines that start a task directly."""
    nodes = list(ast.walk(ast.parse(source)))
    groups = {name for node in nodes for name in _task_groups(node)}
    lines = []
    for node in nodes:
        match node:
            # Any use counts, not only a call: the function may be passed to `map`, for example.
            case ast.Attribute(value=owner, attr=name) if name in STARTERS:
                if ast.unparse(owner) not in groups:
                    lines.append(node.lineno)
            case ast.alias(name=name) if name in STARTERS:
                lines.append(node.lineno)
            case ast.Call() if _calls(node, "Task"):
                lines.append(node.lineno)
    return sorted(lines)


def _task_groups(node: ast.AST) -> list[str]:
    """Return the names to which this node binds a new `asyncio.TaskGroup`."""
    match node:
        case ast.Assign(targets=targets, value=value) if _calls(value, "TaskGroup"):
            return [ast.unparse(target) for target in targets]
        case (
            ast.AnnAssign(target=target, value=ast.expr() as value)
            | ast.withitem(optional_vars=ast.expr() as target, context_expr=value)
        ) if _calls(value, "TaskGroup"):
            return [ast.unparse(target)]
    return []


def _calls(node: ast.expr, name: str) -> bool:
    return isinstance(node, ast.Call) and ast.unparse(node.func) in (name, f"asyncio.{name}")


def main(package: Path = PACKAGE) -> int:
    """Print each line that starts a task directly; return 1 if there is one, else 0."""
    status = 0
    for path in sorted(package.rglob("*.py")):
        if path != package / EXEMPT:
            for line in bare_task_lines(path.read_text(encoding="utf-8")):
                print(f"{path.relative_to(package.parent)}:{line}: {ADVICE}")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
