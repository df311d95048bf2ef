"""The page of the errors: exceptions, exit statuses and the problems of the HTTP API."""

from collections.abc import Iterator

from kvstore.http.problems import PROBLEMS
from scripts.reference.interface import documentation, is_error, public_objects
from scripts.reference.markdown import escape, table
from scripts.reference.source import find


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield "# Errors"
    yield "To look up a message, see [Troubleshooting](../operate/troubleshooting.md#by-message)."
    yield "## Python exceptions"
    yield from documentation(find("kvstore.errors"))
    for module, name, item in public_objects():
        if is_error(item):
            yield f"### `{name}`"
            bases = " and ".join(f"`{base}`" for base in item.bases)
            yield f"`{module}.{name}`, a subclass of {bases}."
            yield from documentation(item)
    yield "## Exit statuses"
    statuses = [
        *find("kvstore.cli.output.ExitStatus").attributes.values(),
        find("kvstore.server.process.BROKEN_INVARIANT_STATUS"),
        find("kvstore.server.process.LOST_DISK_STATUS"),
    ]
    yield table(
        ("status", "meaning"),
        ((str(each.value), escape(each.docstring.value)) for each in statuses),
    )
    yield "## HTTP problems"
    yield "[HTTP](../use/http.md#errors-and-retries) says which requests you can repeat."
    kinds = sorted(PROBLEMS.values(), key=lambda kind: kind.status)
    yield table(
        ("status", "`type`", "`title`"),
        ((str(kind.status), f"`{kind.uri}`", kind.title) for kind in kinds),
    )
