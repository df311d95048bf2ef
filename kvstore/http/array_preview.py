"""Describes the NumPy arrays in a value for the dashboard, without NumPy.

`kvstore.values.typed.arrays` defines their stored form. Any client can store a map that looks like
it, so nothing here relies on a valid one.
"""

import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Final

NUMBERS_MAX: Final = 8
"""How many numbers of an array are shown."""

_CODES: Final = {
    "b1": "?",
    "i1": "b",
    "i2": "h",
    "i4": "i",
    "i8": "q",
    "u1": "B",
    "u2": "H",
    "u4": "I",
    "u8": "Q",
    "f2": "e",
    "f4": "f",
    "f8": "d",
    "c8": "ff",
    "c16": "dd",
}
"""The `struct` format of one item, by dtype."""

_KINDS: Final = {"i": "int", "u": "uint", "f": "float", "c": "complex"}


def is_array(value: Any) -> bool:
    """Return whether a value has the stored form of an array."""
    return (
        type(value) is dict
        and value.keys() == {"dtype", "shape", "data"}
        and type(value["shape"]) is list
        and type(value["data"]) is bytes
    )


def describe_arrays(value: Any, path: str = "") -> Iterator[str]:
    """Yield a line for each array in a value. That of a nested array begins with its path.

    >>> array = {"dtype": ">f4", "shape": [2], "data": struct.pack(">2f", 0.1, 2)}
    >>> [*describe_arrays({"rows": [array]})]
    ['rows[0]: float32, shape (2,): 0.1, 2.0']
    """
    if is_array(value):
        yield f"{path:.80}: {_described(**value)}" if path else _described(**value)
    elif type(value) is dict:
        for name, part in value.items():
            yield from describe_arrays(part, f"{path:.80}.{name}" if path else str(name))
    elif type(value) is list:
        for at, part in enumerate(value):
            yield from describe_arrays(part, f"{path:.80}[{at}]")


def _described(dtype: Any, shape: list[Any], data: bytes) -> str:
    """Return an array's dtype and shape, and its first items if they are numbers."""
    shape_text = f"shape {tuple(shape)!s:.80}"
    simple = re.fullmatch(r"([<>|])(\w+)", dtype) if type(dtype) is str else None
    if not simple or simple[2] not in _CODES:
        return f"{dtype!s:.80}, {shape_text}"
    code = _CODES[simple[2]]
    item = struct.Struct(simple[1].replace("|", "<") + code)
    name = "bool" if code == "?" else f"{_KINDS[simple[2][0]]}{8 * item.size}"
    items = item.iter_unpack(memoryview(data)[: len(data) - len(data) % item.size])
    numbers = [_number(parts, code[0]) for parts in islice(items, NUMBERS_MAX)]
    if len(data) > NUMBERS_MAX * item.size:
        numbers.append("…")
    return f"{name}, {shape_text}: {', '.join(numbers)}".removesuffix(": ")


def _number(parts: tuple[Any, ...], code: str) -> str:
    """Format an item, which has two parts if it is complex."""
    if code in "ef":
        parts = tuple(_shortest(part, code) for part in parts)
    return str(complex(*parts) if len(parts) == 2 else parts[0])


def _shortest(number: float, code: str) -> float:
    """Return the number with the fewest digits that is stored as the same 16 or 32 bits."""
    for digits in range(1, 10):
        rounded = float(f"{number:.{digits}g}")
        with suppress(OverflowError):
            if struct.pack(f"<{code}", rounded) == struct.pack(f"<{code}", number):
                return rounded
    return number
