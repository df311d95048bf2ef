"""Read single key presses from a terminal, without echo and without waiting for Enter."""

import os
import select
import sys
import time
from typing import Final, Self

_POLL_S: Final = 0.02


def can_press_keys() -> bool:
    """Return whether stdin and stdout are a terminal, and this process is in its foreground."""
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        return False
    if sys.platform == "win32":
        return True
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # the terminal has no job control, as in some containers
        return True


class Keyboard:
    """A context manager whose `read` returns key presses. Ctrl-C still interrupts."""

    if sys.platform == "win32":

        def __enter__(self) -> Self:
            return self

        def __exit__(self, *exception: object) -> None:
            pass

        def read(self, timeout_s: float) -> str:
            """Return the next key, or an empty string if none is pressed in time."""
            import msvcrt

            end = time.monotonic() + timeout_s
            while not msvcrt.kbhit():
                if time.monotonic() >= end:
                    return ""
                time.sleep(_POLL_S)
            return msvcrt.getwch()

    else:

        def __enter__(self) -> Self:
            import termios
            import tty

            self._descriptor = sys.stdin.fileno()
            self._before = termios.tcgetattr(self._descriptor)
            tty.setcbreak(self._descriptor)
            return self

        def __exit__(self, *exception: object) -> None:
            import termios

            termios.tcsetattr(self._descriptor, termios.TCSADRAIN, self._before)

        def read(self, timeout_s: float) -> str:
            """Return the next key, or an empty string if none is pressed in time."""
            ready, _, _ = select.select([self._descriptor], [], [], timeout_s)
            return os.read(self._descriptor, 1).decode(errors="replace") if ready else ""
