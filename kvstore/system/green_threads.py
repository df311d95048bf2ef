"""Blocking system calls in programs whose threads gevent has replaced with greenlets."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")


def call_on_native_thread(function: Callable[[], T]) -> T:
    """Call a function and return its result. Under gevent, other greenlets run meanwhile."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return function()
    result: T = sys.modules["gevent"].get_hub().threadpool.apply(function)
    return result
