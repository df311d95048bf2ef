"""The package as griffe reads it: without imports, so PyTorch and fsspec need not be installed."""

from functools import cache
from typing import Any

import griffe

from scripts.reference import CHECKOUT


def find(path: str) -> Any:
    """Return the object at a dotted path such as ``kvstore.Client``, following imports."""
    found = _package().modules_collection[path]
    return found.final_target if found.is_alias else found


@cache
def _package() -> Any:
    return griffe.load("kvstore", search_paths=[CHECKOUT], allow_inspection=False)
