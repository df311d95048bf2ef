"""The Python representation of Lua values.

==============  ========================================
nil             None
boolean         bool
number          int or float
string          bytes
table           dict
``cjson.null``  `NULL`
==============  ========================================

`items_of` says whether a table is an array. Lists become tables, too.
"""

from collections.abc import Callable
from typing import Any, Final

Functions = dict[str, Callable[..., Any]]
"""The functions of a Lua library, by name. A returned tuple becomes multiple Lua results."""

NULL: Final = object()
"""Sentinel for Lua's ``cjson.null``."""


class LuaFault(Exception):
    """An error in a library function, such as ``cjson.decode``. The script gets a Lua error."""


def number(value: object) -> float:
    """Convert an argument to a number. As in Lua, a numeric string is accepted.

    Raises:
        LuaFault: the argument is not a number.
    """
    if isinstance(value, bytes):
        try:
            return float(value)
        except ValueError:
            pass
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value
    raise LuaFault(f"bad argument (number expected, got {_kind(value)})")


def text(value: object) -> bytes:
    """Convert an argument to a string. As in Lua, a number is accepted.

    Raises:
        LuaFault: the argument is neither a string nor a number.
    """
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | float) and not isinstance(value, bool):
        return b"%.14g" % value
    raise LuaFault(f"bad argument (string expected, got {_kind(value)})")


def _kind(value: object) -> str:
    names = {type(None): "no value", bool: "boolean", bytes: "string", dict: "table"}
    return names.get(type(value), "userdata")


def items_of(table: dict[Any, Any]) -> list[Any] | None:
    """Return the items of a table that is an array; None if it has other keys, or gaps.

    >>> items_of({1: b"a", 2: b"b"}), items_of({1: b"a", 3: b"b"}), items_of({})
    ([b'a', b'b'], None, [])
    """
    try:
        return [table[at] for at in range(1, len(table) + 1)]
    except KeyError:
        return None
