"""The final check of a load: read back every acknowledged write.

A load must not take the expected values from the store's answers. It must not overwrite a key
either, because the later write would hide the loss of the earlier one. Increments hide nothing.
"""

from collections.abc import Mapping
from typing import Final

from kvstore import Client

READ_KEYS: Final = 200
"""Keys in one call; few enough for emulated nodes."""


def wrong_keys(db: Client, expected: Mapping[str, object]) -> list[str]:
    """Return the keys that are missing or have another value than expected."""
    assert expected, "no write was acknowledged, so there is nothing to check"
    keys = list(expected)
    wrong = []
    for start in range(0, len(keys), READ_KEYS):
        batch = keys[start : start + READ_KEYS]
        found = db.get_many(batch)
        wrong += [key for key in batch if found.get(key) != expected[key]]
    return wrong
