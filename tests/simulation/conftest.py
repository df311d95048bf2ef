"""Fixtures of the simulation's tests."""

import asyncio
import gc
import time
from types import SimpleNamespace

import pytest


@pytest.fixture(autouse=True)
def _only_here():
    """Undo `simulate.quiet` for later tests."""
    threshold = gc.get_threshold()
    yield
    gc.set_threshold(*threshold)


@pytest.fixture(autouse=True)
def _recipes_in_virtual_time(monkeypatch):
    """Let the recipes see the clock of the event loop that runs them."""

    def monotonic():
        loop = asyncio._get_running_loop()  # none in a thread that another test has left
        return time.monotonic() if loop is None else loop.time()

    monkeypatch.setattr("kvstore.recipes.clock.time", SimpleNamespace(monotonic=monotonic))
