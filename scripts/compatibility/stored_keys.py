"""Record the names of the keys through which other languages share locks and queues with Python.

`docs/reference/http-transactions.md` makes them public. The recipes' other keys are not recorded.
"""

from __future__ import annotations

import re
from importlib import import_module
from importlib.util import find_spec
from tempfile import TemporaryDirectory

import kvstore
from scripts.compatibility.record import Item, Record


def record_stored_keys() -> Record:
    """Take a lock and add a job in a new store, and record the keys that this has written."""
    if find_spec("kvstore.recipes") is None:  # the first release
        return {}
    recipes = import_module("kvstore.recipes")
    with TemporaryDirectory() as folder, kvstore.open(folder, timeout=60) as db:
        recipes.queue(db, "NAME").put("a job")
        with recipes.lock(db, "NAME", ttl=3_600):
            keys = [key for prefix in ("lock:", "queue:") for key, _ in db.scan(prefix)]
    patterns = (re.sub(r"\d+", lambda number: f"<{len(number[0])} digits>", key) for key in keys)
    return {f"stored key {pattern}": Item() for pattern in patterns}
