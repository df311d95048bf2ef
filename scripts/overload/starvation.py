"""Leave running processes only a small share of one core. This needs Linux."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

NICENESS: Final = 13
"""Added to the niceness of a busy process, this gives about a twentieth of a core."""

_BUSY_LOOP: Final = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: pass"


@contextmanager
def starved(pids: list[int], core: int) -> Iterator[None]:
    """Move processes, each of which has its own session, to a core that is busy in the block."""
    with subprocess.Popen([sys.executable, "-c", _BUSY_LOOP], start_new_session=True) as rival:
        try:
            _move(rival.pid, core, os.nice(0))
            for pid in pids:
                _move(pid, core, os.nice(0) + NICENESS)
            yield
        finally:
            rival.kill()


def _move(pid: int, core: int, niceness: int) -> None:
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread.name), {core})
            os.setpriority(os.PRIO_PROCESS, int(thread.name), niceness)
    session = Path(f"/proc/{pid}/autogroup")  # Linux may share a core among sessions first
    if session.exists():
        session.write_text(str(niceness))
