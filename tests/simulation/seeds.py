"""Splits many seeds into tests of a few seconds each."""

import pytest


def chunks(count, *, size, quick):
    """Return ranges of `size` seeds for `parametrize`.

    The seeds from `quick` on are `long`, and those after the first quarter of all are `longest`.
    """
    later = [pytest.mark.long, pytest.mark.longest]
    return [
        pytest.param(
            range(first, min(first + size, count)),
            id=f"from {first}",
            marks=[] if first < quick else later if 4 * first >= count else [pytest.mark.long],
        )
        for first in range(0, count, size)
    ]
