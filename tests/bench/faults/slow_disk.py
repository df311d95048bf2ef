"""Make the disk of running processes slow, by delaying their fsyncs with `strace`.

Unlike a preloaded library, this also works for programs in Go, such as etcd. It needs Linux and the
right to trace these processes, and it slows their other system calls a little.
"""

import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

SLOW_SYNC_S: Final = 0.6

_CALLS: Final = "fsync,fdatasync"


def is_available() -> bool:
    """Return whether `slow_disk` can work here. Most systems let only root attach to a process."""
    return shutil.which("strace") is not None and os.geteuid() == 0


@contextmanager
def slow_disk(pids: Iterable[int], sync_s: float) -> Iterator[None]:
    """Delay each fsync of these processes within the block. Its end also ends the running delays.

    Raises:
        OSError: `strace` could not attach.
    """
    command = ["strace", "-f", "-o", os.devnull, f"--trace={_CALLS}"]
    command.append(f"--inject={_CALLS}:delay_enter={round(1e6 * sync_s)}")
    attachments = [f"--attach={pid}" for pid in pids]
    with subprocess.Popen(
        command + attachments, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as strace:
        try:
            assert strace.stderr is not None
            for _ in attachments:
                if "attached" not in (line := strace.stderr.readline()):
                    raise OSError(f"cannot delay fsyncs: {line}")
            yield
        finally:
            strace.kill()
