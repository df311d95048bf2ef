"""Numbers and times as callers have them: plain, from numpy or pandas, or as a `timedelta`."""

from __future__ import annotations

from datetime import timedelta
from typing import Any


def seconds_of(value: Any) -> Any:
    """Return the seconds that an argument stands for; what is no time comes back as it is."""
    if isinstance(value, timedelta):  # also that of pandas
        return value.total_seconds()
    if type(value).__name__ == "timedelta64":
        return float(value / type(value)(1, "s"))
    return number_of(value)


def number_of(value: Any) -> Any:
    """Return the plain number of a numpy scalar; anything else comes back as it is."""
    if isinstance(value, int | float) or type(value).__name__ == "timedelta64":  # no plain number
        return value
    if any(base.__name__ == "number" for base in type(value).__mro__) and hasattr(value, "item"):
        number = value.item()
        if type(number) in (int, float):
            return number
    return value
