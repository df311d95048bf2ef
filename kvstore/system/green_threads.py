"""Blocking system calls in programs whose threads gevent has replaced with greenlets."""

import sys
from collections.abc import Callable
from importlib import import_module


def call_on_native_thread[T](function: Callable[[], T]) -> T:
    """Call a function and return its result. Under gevent, other greenlets run meanwhile."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return function()
    pool = import_module("gevent.threadpool").ThreadPool(1)  # the program may fill the hub's pool
    try:
        result: T = pool.apply(function)
    finally:
        pool.kill()
    return result
