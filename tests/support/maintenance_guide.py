"""The functions of docs/operate/maintain.md, for tests that use them on their own data."""

from __future__ import annotations

import ast

import kvstore
from tests.support.doc_blocks import BLOCK
from tests.support.paths import ROOT

GUIDE = "docs/operate/maintain.md"


def definitions():
    """Return the page's imports, functions and constants as source, without its calls."""
    blocks = BLOCK.finditer((ROOT / GUIDE).read_text())
    module = ast.parse("".join(block["source"] for block in blocks if block["kind"] == "python"))
    return "\n".join(ast.unparse(node) for node in module.body if _is_definition(node))


def functions(db: kvstore.Client):
    """Return the page's definitions by name, bound to this client."""
    session = {"db": db}
    exec(definitions(), session)
    return session


def _is_definition(node):
    if isinstance(node, ast.Assign):
        return isinstance(node.value, ast.Constant)
    return isinstance(node, ast.Import | ast.ImportFrom | ast.FunctionDef)
