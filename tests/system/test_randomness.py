"""Random bits from the kernel, with and without the C library's function."""

from functools import reduce
from operator import and_, or_

import pytest

from kvstore.system import randomness


@pytest.mark.parametrize("getentropy", ["as found", "missing", "failing"])
def test_each_of_the_bits_varies(getentropy, monkeypatch):
    if getentropy == "missing":
        monkeypatch.setattr(randomness, "_has_getentropy", False)
    elif getentropy == "failing":
        monkeypatch.setattr(randomness, "_getentropy", lambda *_: -1, raising=False)
    numbers = {randomness.random_bits(61) for _ in range(100)}
    assert len(numbers) == 100
    assert reduce(or_, numbers) == 2**61 - 1
    assert reduce(and_, numbers) == 0
