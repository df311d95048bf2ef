"""What the reports on load and sizes share: how keys are grouped, missing nodes, and JSON."""

import re
from typing import Annotated, Any, Final

import msgspec

from kvstore.values.json import dump_json

ROWS_DEFAULT: Final = 10
ROWS_MAX: Final = 1_000
"""Limit on the rows of one table in a report."""

GROUPS_MAX: Final = 10_000
"""Limit on the groups that a report keeps track of. Beyond it, the top `ROWS_MAX` are kept."""

Name = Annotated[Any, msgspec.Meta(description='Text, or {"$bytes": base64} if it is not UTF-8')]
"""A key or prefix, as `str` or `bytes`. msgspec cannot describe a union of these two."""

_find_separator: Final = re.compile(rb"[:/]").search


class MissingNode(msgspec.Struct, frozen=True):
    """A node whose figures a report lacks."""

    node: str
    reason: str


def group_of(key: bytes, prefix: bytes) -> bytes | None:
    """Return ``key`` up to the first ``:`` or ``/`` after ``prefix``; None if there is none.

    >>> group_of(b"user:7/cart", b""), group_of(b"user:7/cart", b"user:"), group_of(b"user", b"")
    (b'user:', b'user:7/', None)
    """
    found = _find_separator(key, len(prefix))
    return key[: found.end()] if found else None


def report_json(report: msgspec.Struct) -> bytes:
    """Encode a report as JSON, with keys in the same form as in all other JSON output."""
    return dump_json(msgspec.to_builtins(report, builtin_types=(bytes,)))
