"""Conversion of numpy, pandas and `timedelta` arguments to plain Python numbers."""

from datetime import timedelta
from typing import Any, Final

REQUIRED: Final[Any] = object()
"""The default of an argument whose absence needs a better message than Python's own."""


def seconds_of(value: Any) -> Any:
    """Convert a duration (`timedelta`, or that of pandas or numpy) to a number of seconds.

    A numpy number becomes an int or a float. Any other value is returned unchanged.
    """
    if isinstance(value, timedelta):  # also that of pandas
        return value.total_seconds()
    if type(value).__name__ == "timedelta64":
        return float(value / type(value)(1, "s"))
    return number_of(value)


def number_of(value: Any) -> Any:
    """Convert a numpy scalar to an int or float. Return other values unchanged."""
    if isinstance(value, int | float) or type(value).__name__ == "timedelta64":  # no plain number
        return value
    if any(base.__name__ == "number" for base in type(value).__mro__) and hasattr(value, "item"):
        number = value.item()
        if type(number) in (int, float):
            return number
    return value
