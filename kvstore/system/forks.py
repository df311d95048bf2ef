"""Cleaning up in a forked child, which must not use its parent's sockets, ids and threads.

After `os.fork`, a hook runs the clean-up before anything else, while the child has a single thread.
So no call can see a half-changed state, not even a call during which the fork happened.

A program that forks in C, such as uWSGI, runs no hooks. Therefore each call of a client begins with
`clean_up_if_forked`, which compares the process id. The hooks of the standard library do not run
either, so all such children draw the same numbers from `random`: use `random.SystemRandom`.
"""

import atexit
import os
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from weakref import WeakMethod

_functions: Final[list[Callable[[], None]]] = []
_methods: Final[dict[object, WeakMethod[Any]]] = {}

known_process = os.getpid()
"""The process to which the state of all registered modules and objects belongs."""

_locks: Final[dict[int, threading.RLock]] = {}
"""The lock for the clean-up, by process id: a child may inherit its parent's lock while it is held.
Reentrant, because a signal handler may use a client."""


def after_fork_in_child(function: Callable[[], None]) -> None:
    """Register a function to run in each child that is forked from now on."""
    clean_up_if_forked()
    _functions.append(function)


def in_child(method: Callable[[], None]) -> None:
    """Like `after_fork_in_child`, for a bound method and for as long as its object exists."""
    clean_up_if_forked()
    key = object()  # comparing weak methods is not atomic, and fails while Python is ending
    _methods[key] = WeakMethod(method, partial(_methods.pop, key))


def clean_up_if_forked() -> None:
    """Run the clean-up if this process is a forked child in which it has not run yet.

    If several threads call this together, one runs the clean-up and the others wait for it.
    """
    if known_process != os.getpid():
        with _locks.setdefault(os.getpid(), threading.RLock()):
            if known_process != os.getpid():
                _clean_up()


def _clean_up() -> None:
    global known_process
    for function in _functions:
        function()
    for reference in _methods.copy().values():
        method = reference()
        if method is not None:
            method()
    known_process = os.getpid()  # last, so that the next call repeats an interrupted clean-up


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(after_in_child=_clean_up)
    atexit.register(clean_up_if_forked)  # a child without calls must not close its parent's store
