"""The library leaves the interpreter of the user's program as it found it."""

import subprocess
import sys

import pytest

from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.long, pytest.mark.cold_start]

PROGRAM = f"""
import asyncio, gc, sys, threading
from pathlib import Path

new_hooks = []
sys.addaudithook(lambda event, _: event == "sys.addaudithook" and new_hooks.append(event))

def settings():
    return {{
        "audit hooks": len(new_hooks),
        "tracers": (sys.gettrace(), threading.gettrace()),
        "profilers": (sys.getprofile(), threading.getprofile()),
        "monitors": [sys.monitoring.get_tool(number) for number in range(6)],
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_debug(), gc.callbacks.copy()),
        "frozen objects": gc.get_freeze_count(),
        "switch interval": sys.getswitchinterval(),
    }}

before = settings()
import kvstore
from kvstore.backup.folders.local import LocalFolder
from kvstore.models import AsyncRegistry, Registry

folder = Path(sys.argv[1])
for name in kvstore.__all__:
    getattr(kvstore, name)

async def use_asyncio():
    async with kvstore.open_async(folder / "store", timeout={WAIT_S}) as db:
        await AsyncRegistry(db, cache=folder / "cache").download("m", 1)

with kvstore.open(folder / "store", timeout={WAIT_S}) as db:
    db.transact(lambda tx: tx.put("a", tx.get("b")))
    models = Registry(db, cache=folder / "cache")
    models.publish("m", {{"weights": b"1"}})
    models.download("m", 1)
    models.clean(limit=0)
    with LocalFolder(folder / "backup").locked():
        assert settings() == before, settings()
asyncio.run(use_asyncio())
assert settings() == before, settings()
"""


def test_no_hook_or_setting_of_the_interpreter_changes(tmp_path):
    """An audit hook cannot be removed, and doubles the time of the program's `copy.deepcopy`."""
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], check=True, timeout=WAIT_S)
