"""The clocks of a node on a machine with too little CPU time."""

import os
import subprocess
import sys
import time

import psutil
import pytest

from kvstore.node.clock import SystemClock


@pytest.mark.long
def test_waiting_for_a_cpu_does_not_count_as_a_freeze() -> None:
    """The node shares one CPU with a process that also wants all of it."""
    clock, cpus = SystemClock(), os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cpus)})
    other = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        rival = psutil.Process(other.pid)
        used_ms, own_s, rival_s = clock.cpu_ms(), time.process_time(), sum(rival.cpu_times()[:2])
        while time.process_time() - own_s < 0.2:
            pass
        # Not the elapsed time, which also has the pauses in which neither process could run.
        busy_s = time.process_time() - own_s + sum(rival.cpu_times()[:2]) - rival_s
        assert clock.cpu_ms() - used_ms > 0.8 * 1_000 * busy_s
        begin_ms, used_ms = clock.now_ms(), clock.cpu_ms()
        time.sleep(0.5)
        elapsed_ms = clock.now_ms() - begin_ms
        assert clock.cpu_ms() - used_ms < 0.5 * elapsed_ms, "a sleeping process wants no CPU"
    finally:
        os.sched_setaffinity(0, cpus)
        other.kill()
        other.wait()
