"""Draws random mutants of function bodies, with the operators of mutmut."""

import random

import libcst
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators

from tests.mutants.runner import Mutant

OPERATORS = {
    "assignment.augmented",
    "if_expression",
    "keyword",
    "match",
    "name",
    "number",
    "operator",
    "operator.unary",
}
"""The others change strings, drop an argument or insert None. Most of those are type errors."""


def draw(root, files, count, seed):
    """Return ``count`` mutants, drawn uniformly from all mutants of ``files``."""
    candidates = []
    for file in files:
        parsed = MetadataWrapper(libcst.parse_module(file.read_text()), unsafe_skip_copy=True)
        candidates += [
            (file, parsed, statement, node, replacement)
            for statement, node in _nodes_in_functions(parsed.module)
            for kind, name, operator in mutation_operators
            if name in OPERATORS and isinstance(node, kind)
            for replacement in operator(node)
        ]
    drawn = random.Random(seed).sample(candidates, count)
    return [_mutant(root, *candidate) for candidate in drawn]


def _nodes_in_functions(node, statement=None):
    """Yield each node of a function body with its statement, except for type annotations."""
    if isinstance(node, libcst.FunctionDef):
        yield from _nodes_in_functions(node.body, node)
    elif not isinstance(node, libcst.Annotation):
        if statement is not None:
            if isinstance(node, libcst.BaseStatement):
                statement = node
            yield statement, node
        for child in node.children:
            yield from _nodes_in_functions(child, statement)


def _mutant(root, file, parsed, statement, node, replacement):
    positions = parsed.resolve(PositionProvider)
    return Mutant(
        file=str(file.relative_to(root)),
        lines=list(range(positions[statement].start.line, positions[node].end.line + 1)),
        original=parsed.module.code,
        mutated=parsed.module.deep_replace(node, replacement).code,
    )
