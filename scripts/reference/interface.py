"""The page of the Python interface: signatures and docstrings of all public names."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import griffe

from scripts.reference.markdown import code, escape, prose, table
from scripts.reference.source import find

if TYPE_CHECKING:
    from collections.abc import Iterator

MODULES: Final[dict[str, tuple[str, ...] | None]] = {
    "kvstore": None,
    "kvstore.client": None,
    "kvstore.recipes": None,
    "kvstore.models": None,
    "kvstore.filesystem": ("KVFileSystem",),
    "kvstore.torch.checkpoints": ("Checkpoints",),
    "kvstore.pytest_plugin": ("kvstore_db", "kvstore_url"),
    "kvstore.cli.local.local_cluster": ("LocalCluster", "next_free_port"),
}
"""The public modules with their public names; None stands for `__all__`."""

_LOW_LEVEL: Final = ("AsyncTransport", "ClientCore", "InProcessTransport", "Transport")
"""What `connect` and `open` make a client of. Programs do not call their methods."""

_INTERNAL: Final = (
    "Job.take",
    "Queue.begin_in_front",
    "Queue.forget",
    "Watch.begin",
    "Watch.begin_soon",
)
"""Methods without an underscore that only the library calls, in both twins."""

_WIDTH: Final = 100


def public_objects() -> Iterator[tuple[str, str, Any]]:
    """Yield module, name and object of each public name; of one in two modules, only the first."""
    seen = set()
    for module, names in MODULES.items():
        found = [(name, find(f"{module}.{name}")) for name in names or find(module).exports]
        for name, item in sorted(found, key=lambda pair: _order(*pair)):
            if item.path not in seen:
                seen.add(item.path)
                yield module, name, item


def _order(name: str, item: Any) -> tuple[bool, str, bool]:
    """Functions come first, and an asyncio class follows its blocking twin."""
    return not item.is_function, name.removeprefix("Async"), name.startswith("Async")


def is_error(item: Any) -> bool:
    """Whether an object is one of our exceptions."""
    return item.is_class and "KVError" in [each.name for each in (item, *item.mro())]


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield "# Python API"
    yield (
        "The names on this page and the [errors](errors.md) are public: later releases keep them "
        "working. Other modules and names may change. [Python client](../use/python.md) is the "
        "guide. `kvstore.__version__` is the [release's number](../operate/upgrading.md)."
    )
    objects = [each for each in public_objects() if not is_error(each[2])]
    by_name = {name: item for _, name, item in objects}
    for module in MODULES:
        yield f"## Module `{module}`"
        for name, item in (each[1:] for each in objects if each[0] == module):
            yield f"### `{name}`"
            if name in _LOW_LEVEL:
                yield f"{_summary(item)} `connect` and `open` build clients from such parts."
            elif module == "kvstore.pytest_plugin":
                yield f"A pytest fixture. {escape(_text(item))}"
            elif item.is_class:
                twin = by_name.get(name.removeprefix("Async")) if name.startswith("Async") else None
                yield from _class(item, twin)
            else:
                yield code(
                    _signature(item) if item.is_function else f"{name} = {item.value}", "python"
                )
                yield from documentation(item)


def _class(item: Any, twin: Any) -> Iterator[str]:
    """Describe a class. Of an asyncio class, leave out what its blocking twin has too."""
    members, shared = _members(item), _members(twin) if twin else {}
    constructor = item.all_members.get("__init__")
    if constructor and item.docstring and "\nArgs:" in item.docstring.value:
        yield code(_signature(constructor, item.name), "python")
    if twin:
        awaited = [
            f"`{name}`" for name in shared if name in members and "async" in members[name].labels
        ]
        yield f"The asyncio version of [`{twin.name}`](#{twin.name.lower()})." + (
            f" These methods are coroutines: {', '.join(awaited)}." if awaited else ""
        )
        if missing := [f"`{name}`" for name in shared if name not in members]:
            yield f"It does not have {', '.join(missing)}."
    if not twin or _text(item) != _text(twin):
        yield from documentation(item)
    own = {name: member for name, member in members.items() if name not in shared}
    yield table(
        ("attribute", "type", "meaning"),
        (
            (
                f"`{name}`",
                f"`{member.annotation}`" if member.annotation else "",
                _summary(member),
            )
            for name, member in own.items()
            if member.is_attribute
            and (member.docstring or member.annotation)
            and f"\n    {name}:" not in _text(item)
        ),
    )
    for name, member in own.items():
        if member.is_function:
            yield f"#### `{item.name}.{name}`"
            yield code(_signature(member), "python")
            yield from documentation(member)


def _members(item: Any) -> dict[str, Any]:
    return {
        name: member
        for name, member in item.all_members.items()
        if name[0] != "_" and f"{item.name.removeprefix('Async')}.{name}" not in _INTERNAL
    }


def _text(item: Any) -> str:
    return str(item.docstring.value) if item.docstring else ""


def _summary(item: Any) -> str:
    return escape(_text(item).partition("\n\n")[0])


def _signature(function: Any, name: str = "") -> str:
    """Write a function's head, with one parameter on each line if it is long."""
    kinds, words = griffe.ParameterKind, list[str]()
    stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}
    for each in function.parameters:
        if each.name in ("self", "cls"):
            continue
        if each.kind is kinds.keyword_only and not any(word[0] == "*" for word in words):
            words.append("*")
        word = (
            stars.get(each.kind, "")
            + each.name
            + (f": {each.annotation}" if each.annotation else "")
        )
        words.append(
            word if each.default is None or each.kind in stars else f"{word} = {each.default}"
        )
    head = (
        f"class {name}" if name else f"{'async ' * ('async' in function.labels)}def {function.name}"
    )
    tail = "" if name or function.returns is None else f" -> {function.returns}"
    line = f"{head}({', '.join(words)}){tail}"
    return (
        line
        if len(line) <= _WIDTH
        else "\n    ".join([f"{head}(", *(f"{w}," for w in words)]) + f"\n){tail}"
    )


def documentation(item: Any) -> Iterator[str]:
    """Convert a docstring in Google's style."""
    sections = (
        item.docstring.parse(
            "google", warnings=False, returns_named_value=False, returns_multiple_items=False
        )
        if item.docstring
        else ()
    )
    for section in sections:
        match kind := section.kind.value:
            case "text":
                yield from prose(section.value)
            case "parameters" | "attributes":
                rows = ((f"`{each.name}`", escape(each.description)) for each in section.value)
                yield table((kind.removesuffix("s"), "meaning"), rows)
            case "raises":
                rows = (
                    (f"`{each.annotation}`", escape(each.description)) for each in section.value
                )
                yield table(("raises", "when"), rows)
            case "returns" | "yields":
                yield from (
                    f"**{kind.title()}:** {escape(each.description)}" for each in section.value
                )
            case _:
                raise ValueError(f"{item.path}: the reference cannot show a section of kind {kind}")
