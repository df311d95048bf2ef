"""The pages of the Python interface: signatures and docstrings of all public names."""

from collections.abc import Iterator
from functools import cache
from typing import Any, Final

from scripts.reference.markdown import code, escape, prose, table
from scripts.reference.signatures import constructor_signature, function_signatures
from scripts.reference.source import find
from scripts.reference.subjects import SUBJECTS, Subject

MODULES: Final[dict[str, tuple[str, ...] | None]] = {
    "kvstore": None,
    "kvstore.client": None,
    "kvstore.keys": None,
    "kvstore.recipes": None,
    "kvstore.models": None,
    "kvstore.filesystem": ("KVFileSystem",),
    "kvstore.torch.checkpoints": ("Checkpoints",),
    "kvstore.pytest_plugin": ("kvstore_db", "kvstore_url"),
    "kvstore.cli.local.local_cluster": ("LocalCluster", "next_free_port"),
}
"""The public modules with their public names; None stands for `__all__`."""

_LOW_LEVEL: Final = ("AsyncTransport", "ClientCore", "InProcessTransport", "Transport")
"""The parts from which `connect` and `open` build a client. Only the index names them."""

_MADE_BY_FUNCTIONS: Final = ("AsyncClient", "BackupClient", "Client", "KeyMapping")
"""Classes whose docstring describes a constructor that only the library calls."""

_INTERNAL: Final = (
    "Job.take",
    "KVFileSystem.protocol",
    "KVFileSystem.root_marker",
    "Queue.append",
    "Queue.begin_in_front",
    "Queue.convert",
    "Queue.forget",
    "Queue.requeue",
    "ValueWriter.discard",
    "ValueWriter.seekable",
    "ValueWriter.writable",
    "Watch.begin",
    "Watch.begin_soon",
)
"""Members without an underscore that only libraries use, in both twins."""

_TYPE_ALIASES: Final = (
    "kvstore.client.Key",
    "kvstore.common.names.Name",
    "kvstore.client.flows.Seconds",
    "kvstore.client.flows.Ttl",
)
"""The aliases that many signatures use."""

_PAGE_OF: Final = {name: page for page, each in SUBJECTS.items() for name in each.names.split()}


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


@cache
def _described_objects() -> dict[str, tuple[str, Any]]:
    """Return the module and the object of each name that belongs on a subject's page."""
    return {
        name: (module, item)
        for module, name, item in public_objects()
        if not is_error(item) and name not in _LOW_LEVEL
    }


def index_page() -> Iterator[str]:
    """Yield the blocks of the page that lists the subjects.

    Raises:
        ValueError: a public name belongs to no subject.
    """
    for name in _described_objects():
        if name.removeprefix("Async") not in _PAGE_OF:
            raise ValueError(f"add {name} to a subject in scripts/reference/subjects.py")
    yield "# Python API"
    yield (
        "The names on these pages and the [errors](errors.md) are public: later releases keep them "
        "working. Other modules and names may change. [Python client](../use/python.md) is the "
        "guide. `kvstore.__version__` is the [release's number](../operate/upgrading.md)."
    )
    yield table(
        ("subject", "names"),
        (
            (
                f"[{subject.title}](api/{page}.md)",
                ", ".join(f"`{name}`" for name in subject.names.split()),
            )
            for page, subject in SUBJECTS.items()
        ),
    )
    yield (
        "The asyncio version of a class, such as `AsyncClient`, follows it on the same page. A "
        "function whose result type depends on its arguments is shown with its overloads, as "
        "type checkers see it. Signatures use these aliases:"
    )
    aliases = map(find, _TYPE_ALIASES)
    yield code("\n".join(f"{alias.name} = {alias.value}" for alias in aliases), "python")
    yield (
        "`connect` and `open` build a client from parts that `kvstore.client` exports too, and "
        f"that programs do not need: {', '.join(f'`{name}`' for name in _LOW_LEVEL)}."
    )


def subject_page(subject: Subject) -> Iterator[str]:
    """Yield the blocks of one subject's page."""
    yield f"# {subject.title}"
    yield (
        f"This page is part of the [Python API](../api.md). The [guide](../../use/{subject.guide}) "
        "has examples."
    )
    objects = _described_objects()
    for name in subject.names.split():
        class_name, _, method = name.partition(".")
        if method:
            yield f"## `{name}`"
            yield from _function(objects[class_name][1].all_members[method])
            continue
        yield from _object(name)
        if f"Async{name}" in objects:
            yield from _object(f"Async{name}", twin=objects[name][1])


def _object(name: str, twin: Any = None) -> Iterator[str]:
    """Describe a public name, under a heading with its import path."""
    module, item = _described_objects()[name]
    yield f"## `{module}.{name}`"
    if module == "kvstore.pytest_plugin":
        yield f"A pytest fixture. {escape(_text(item))}"
    elif item.is_class:
        yield from _class(item, twin)
    elif name.endswith("_async"):
        yield from _async_function(item, _described_objects()[name.removesuffix("_async")][1])
    elif item.is_function:
        yield from _function(item)
    else:
        yield code(f"{name} = {item.value}", "python")
        yield from documentation(item)


def _function(function: Any) -> Iterator[str]:
    yield code(function_signatures(function), "python")
    yield from documentation(function)


def _async_function(function: Any, twin: Any) -> Iterator[str]:
    """Describe a function without the tables that its blocking twin has too."""
    blocks, shared = [*_function(function)], {*documentation(twin)}
    yield from (block for block in blocks if block not in shared)
    if shared.intersection(blocks):
        yield f"The rest is as for `{twin.name}`."


def _class(item: Any, twin: Any) -> Iterator[str]:
    """Describe a class. Of an asyncio class, leave out what its blocking twin has too."""
    members = _members(item)
    shared = _members(twin) if twin else {}
    shows_constructor = "\nArgs:" in _text(item) and item.name not in _MADE_BY_FUNCTIONS
    if shows_constructor and (constructor := item.all_members.get("__init__")):
        yield code(constructor_signature(item.name, constructor), "python")
    if twin:
        yield " ".join([f"The asyncio version of `{twin.name}`.", *_async_methods(members, shared)])
        if missing := [f"`{name}`" for name in shared if name not in members]:
            yield f"It does not have {', '.join(missing)}."
    if not twin or _text(item) != _text(twin):
        yield from documentation(item, with_parameters=shows_constructor)
    own = {
        name: member
        for name, member in members.items()
        if name not in shared and (member.is_function or member.docstring or member.annotation)
    }
    for base in item.mro():
        if base.name in _PAGE_OF and (inherited := [n for n in own if _is_from(own[n], base)]):
            yield f"It has {', '.join(f'`{name}`' for name in inherited)} from `{base.name}`."
            own = {name: member for name, member in own.items() if name not in inherited}
    if links := [_link(item.name, name) for name in own if f"{item.name}.{name}" in _PAGE_OF]:
        yield f"Other pages describe {', '.join(links)}."
    yield table(
        ("attribute", "type", "meaning"),
        (
            (
                f"`{name}`",
                f"`{member.annotation}`" if member.annotation else "",
                _summary(member),
            )
            for name, member in own.items()
            if member.is_attribute and f"\n    {name}:" not in _text(item)
        ),
    )
    for name, member in own.items():
        if member.is_function and f"{item.name}.{name}" not in _PAGE_OF:
            yield f"### `{item.name}.{name}`"
            yield from _function(member)


def _is_from(member: Any, base: Any) -> bool:
    """Whether a class has inherited this member, unchanged, from that base class."""
    return bool(member.inherited and member.final_target.parent.path == base.path)


def _async_methods(members: dict[str, Any], shared: dict[str, Any]) -> Iterator[str]:
    """Yield sentences that say which methods of both twins are asynchronous, and in which way."""
    kinds: dict[str, list[str]] = {"coroutines": [], "async iterators": []}
    for name in shared:
        if name in members and "async" in members[name].labels:
            is_iterator = str(members[name].returns).startswith("AsyncIterator[")
            kinds["async iterators" if is_iterator else "coroutines"].append(f"`{name}`")
    for kind, names in kinds.items():
        if names:
            yield f"These methods are {kind}: {', '.join(names)}."


def _link(class_name: str, method: str) -> str:
    """Link to a method that is described on the page of its subject."""
    page = _PAGE_OF[f"{class_name}.{method}"]
    return f"[`{method}`]({page}.md#{class_name.lower()}{method})"


def _members(item: Any) -> dict[str, Any]:
    extends_client = any(base.name == "Client" for base in item.mro())
    return {
        name: member
        for name, member in (item.members if extends_client else item.all_members).items()
        if name[0] != "_" and f"{item.name.removeprefix('Async')}.{name}" not in _INTERNAL
    }


def _text(item: Any) -> str:
    return str(item.docstring.value) if item.docstring else ""


def _summary(item: Any) -> str:
    return escape(_text(item).partition("\n\n")[0])


def documentation(item: Any, *, with_parameters: bool = True) -> Iterator[str]:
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
            case "parameters" if not with_parameters:
                pass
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
