"""Compare two records: additions pass, and whatever is gone or narrower is a break."""

from __future__ import annotations

import ast
import pkgutil
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from scripts.compatibility.record import Parameter, Record, Signature

_BY_POSITION: Final = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
_BY_NAME: Final = ("POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY")


def breaks(old: Record, new: Record) -> list[str]:
    """Return one line for each thing that worked with the old interface and fails with the new."""
    lines = []
    gone = old.keys() - new.keys()
    for name, before in sorted(old.items()):
        if name in gone:
            if gone.isdisjoint({name.rpartition(".")[0], name.rpartition(" ")[0]}):
                lines.append(f"{name}: is gone")
            continue
        now = new[name]
        found = [f"no longer true: it {offer}" for offer in sorted(before.offers - now.offers)]
        found += [f"it now {demand}" for demand in sorted(now.demands - before.demands)]
        for signature in before.signatures:  # one of today's overloads must serve it
            attempts = [list(_signature_breaks(signature, each)) for each in now.signatures]
            nearest = min(attempts or [[]], key=len)
            found += nearest
        lines += [f"{name}: {line}" for line in dict.fromkeys(found)]
    return lines


def _signature_breaks(old: Signature, new: Signature) -> Iterator[str]:
    by_name = {each.name: each for each in new.parameters if each.kind in _BY_NAME}
    by_position = [each for each in new.parameters if each.kind in _BY_POSITION]
    variadic = {each.kind: each for each in new.parameters if each.kind.startswith("VAR_")}
    known = set()
    for position, before in enumerate(old.parameters):
        at_position = next(iter(by_position[position:]), variadic.get("VAR_POSITIONAL"))
        if before.kind in _BY_NAME:
            now = by_name.get(before.name, variadic.get("VAR_KEYWORD"))
        else:
            now = at_position if before.kind == "POSITIONAL_ONLY" else variadic.get(before.kind)
        if now is None:
            yield f"no longer takes the argument {before.name}"
            continue
        known.add(now.name)
        if before.kind in _BY_POSITION and now is not at_position:
            yield f"{before.name} is no longer argument {position + 1}"
        yield from _parameter_breaks(before, now)
    for now in new.parameters:
        if now.name not in known and now.default is None and now.kind not in variadic:
            yield f"needs the new argument {now.name}"
    for protocol in sorted(old.result - new.result):
        yield f"its result is no longer {protocol}"


def _parameter_breaks(before: Parameter, now: Parameter) -> Iterator[str]:
    if before.default not in (None, now.default) and not now.kind.startswith("VAR_"):
        if now.default is None:
            yield f"{before.name} is now required"
        else:
            yield f"the default of {before.name} was {before.default} and is {now.default}"
    for name in sorted(before.types) if now.types else ():
        if not any(_is_subtype(name, wider) for wider in now.types):
            yield f"{before.name} no longer takes {name.removeprefix('builtins.').lstrip('=')}"


def _is_subtype(name: str, wider: str) -> bool:
    if name == wider or (name, wider) == ("builtins.int", "builtins.float"):
        return True
    try:
        cls = type(ast.literal_eval(name[1:])) if name[0] == "=" else pkgutil.resolve_name(name)
        return issubclass(cls, pkgutil.resolve_name(wider))
    except (ImportError, AttributeError, ValueError, TypeError):  # a literal, or a class of ours
        return False
