"""Run an engine, and kill it if the replica dies: ``python engine_guard.py ENGINE...``.

Otherwise the engine of a killed replica would keep its memory and its GPU. This program's stdin is
a pipe from the replica, which every operating system closes when the replica exits for any reason.

Some workers of vLLM leave the process group, and have no parent once the engine has died. So this
program tracks the descendants of the engine while it runs.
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

from kvstore.system.signals import KILL, signal_group

POLL_S = 2.0


def main() -> None:
    """Run an inference engine as a child process, and exit with the engine's exit status.

    The engine's command line is given as this program's arguments.
    """
    os.environ.setdefault("PYTHONUNBUFFERED", "1")  # stdout is a pipe, which would delay the log
    try:
        engine = subprocess.Popen(sys.argv[1:], stdin=subprocess.DEVNULL)
    except OSError as error:
        sys.exit(f"cannot run {sys.argv[1]}: {error.strerror}")
    descendants: set[psutil.Process] = set()
    for job in (track_descendants, end_with_the_replica):
        threading.Thread(target=job, args=(descendants,), daemon=True).start()
    status = engine.wait()
    kill(descendants)
    sys.exit(status if status >= 0 else 128 - status)


def track_descendants(descendants: set[psutil.Process]) -> None:
    """Every `POLL_S` seconds, add the current process's descendants to a set. Never returns.

    A process is removed from ``descendants`` once it has exited. A process whose parent has exited
    stays in the set, so that it can still be killed although it is no longer a descendant.
    """
    while True:
        time.sleep(POLL_S)
        descendants.update(psutil.Process().children(recursive=True))
        descendants -= {process for process in list(descendants) if not process.is_running()}


def end_with_the_replica(descendants: set[psutil.Process]) -> None:
    """Wait until the model replica exits, then kill its inference engine and this process.

    The replica's exit closes this process's stdin. The engine's descendants are killed too.
    """
    while os.read(0, 1):
        pass
    descendants.update(psutil.Process().children(recursive=True))
    kill(descendants)
    signal_group(0, KILL)


def kill(processes: Iterable[psutil.Process]) -> None:
    """Kill these processes, ignoring any that have already exited."""
    for process in list(processes):
        with suppress(psutil.Error):
            process.kill()


if __name__ == "__main__":
    # Only the engine should react to SIGTERM. Do not use SIG_IGN: the engine would inherit it.
    signal.signal(signal.SIGTERM, lambda *_: None)
    main()
