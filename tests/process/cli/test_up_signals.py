"""The signal handlers of `kvstore up`."""

import subprocess
import sys

import pytest

from tests.support.waiting import WAIT_S

PROGRAM = """
import signal
from kvstore.cli.local.up import _stop_event

stopping = _stop_event()
with stopping._cond:  # as in the middle of `set` or `wait`
    signal.raise_signal(signal.SIGTERM)
stopping.wait()
"""


@pytest.mark.long
def test_a_signal_does_not_deadlock_while_the_stop_event_is_locked():
    assert subprocess.call([sys.executable, "-c", PROGRAM], timeout=WAIT_S) == 0
