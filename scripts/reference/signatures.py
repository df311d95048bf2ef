"""Signatures of functions and constructors, as type checkers see them."""

import re
from typing import Any, Final

import griffe

_WIDTH: Final = 100

_SPELLED_OUT: Final = {
    "KEEP": "'keep'",
    "LINEARIZABLE": "'linearizable'",
    "OuterTransaction": "Transaction",
    "TransactionFunction[T]": "Callable[[Transaction], T]",
    "_MISSING": "...",
}
"""Private constants and type aliases that occur in public signatures, with their meanings."""

_PRIVATE_NAME: Final = re.compile(rf"\b({'|'.join(map(re.escape, _SPELLED_OUT))})(?!\w)")


def function_signatures(function: Any) -> str:
    """Write a function's overloads, or its own signature. An asyncio twin becomes a comment."""
    head = f"{'async def' if 'async' in function.labels else 'def'} {function.name}"
    signatures = [
        _wrap(head, _parameters(each), f" -> {each.returns}" if each.returns else "")
        for each in function.overloads or [function]
    ]
    if len(function.overloads or ()) == 2 and _are_twins(*function.overloads):
        twin = function.overloads[1]
        return f"{signatures[0]}\n# With an AsyncClient, it returns an {twin.returns}."
    if function.overloads:
        return "\n".join(f"@overload\n{signature}" for signature in signatures)
    return signatures[0]


def _are_twins(blocking: Any, twin: Any) -> bool:
    """Whether two overloads differ only in taking an `AsyncClient`, and in their result."""
    words = [word.replace(": AsyncClient", ": Client") for word in _parameters(twin)]
    return words == _parameters(blocking)


def constructor_signature(class_name: str, constructor: Any) -> str:
    """Write a class's name with the parameters of its constructor."""
    return _wrap(f"class {class_name}", _parameters(constructor), "")


def _parameters(function: Any) -> list[str]:
    """Write each parameter, and the markers ``/`` and ``*``."""
    kinds = griffe.ParameterKind
    stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}
    parameters = [each for each in function.parameters if each.name not in ("self", "cls")]
    words: list[str] = []
    for each in parameters:
        if each.kind is kinds.keyword_only and not any(word[0] == "*" for word in words):
            words.append("*")
        word = stars.get(each.kind, "") + each.name
        if each.annotation:
            word += f": {each.annotation}"
        if each.default is not None and each.kind not in stars:
            word += f" = {each.default}"
        words.append(_PRIVATE_NAME.sub(lambda found: _SPELLED_OUT[found[0]], word))
    if positional_only := sum(each.kind is kinds.positional_only for each in parameters):
        words.insert(positional_only, "/")
    return words


def _wrap(head: str, parameters: list[str], tail: str) -> str:
    """Join a signature in one line if it fits, and otherwise with a line for each parameter."""
    line = f"{head}({', '.join(parameters)}){tail}"
    if len(line) <= _WIDTH:
        return line
    return "\n".join([f"{head}(", *(f"    {each}," for each in parameters), f"){tail}"])
