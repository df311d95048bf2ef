"""Runs an engine, and ends it when the replica has died: ``python engine_guard.py ENGINE...``.

Nothing else ends an engine whose replica was killed, and it keeps its memory and its GPU. The
replica holds the other end of this program's input, which the system closes however the replica
ends. That works on every system.

Some workers of vLLM leave the process group, and have no parent once the engine has died. So this
program notes the descendants of the engine while it runs.
"""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress

import psutil

from kvstore.system import KILL, signal_group

LOOK_S = 2.0


def main() -> None:
    """Run the engine to its end, and exit with its status."""
    try:
        engine = subprocess.Popen(sys.argv[1:], stdin=subprocess.DEVNULL)
    except OSError as error:
        sys.exit(f"cannot run {sys.argv[1]}: {error.strerror}")
    descendants: set[psutil.Process] = set()
    for job in (keep_noting, end_with_the_replica):
        threading.Thread(target=job, args=(descendants,), daemon=True).start()
    status = engine.wait()
    kill(descendants)
    sys.exit(status if status >= 0 else 128 - status)


def keep_noting(descendants: set[psutil.Process]) -> None:
    """Keep a set of the descendants that run, also if they have lost their parent."""
    while True:
        time.sleep(LOOK_S)
        descendants.update(psutil.Process().children(recursive=True))
        descendants -= {process for process in list(descendants) if not process.is_running()}


def end_with_the_replica(descendants: set[psutil.Process]) -> None:
    """Wait until the input ends, then kill the engine with all its processes, and this one."""
    while os.read(0, 1):
        pass
    descendants.update(psutil.Process().children(recursive=True))
    kill(descendants)
    signal_group(0, KILL)


def kill(processes: Iterable[psutil.Process]) -> None:
    """Kill those that still run."""
    for process in list(processes):
        with suppress(psutil.Error):
            process.kill()


if __name__ == "__main__":
    # SIGTERM is for the engine, which ends in its time. (The engine would inherit SIG_IGN.)
    signal.signal(signal.SIGTERM, lambda *_: None)
    main()
