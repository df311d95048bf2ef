"""Observe the processes that a benchmark measures. Linux only."""

import time
from contextlib import suppress
from pathlib import Path

from kvstore.cli.local.local_cluster import LocalNode


def pid_of(node: LocalNode) -> int:
    """Return the process id of a node that was started."""
    assert node.process is not None
    return node.process.pid


def cpu_us(pid: int) -> float:
    """Return the CPU time of all threads of a process so far. psutil counts only ticks of 10 ms."""
    clock = (~pid << 3) | 2  # Linux's result of clock_getcpuclockid(3), which Python lacks
    return time.clock_gettime_ns(clock) / 1_000


def wait_for_compactions(pid: int) -> None:
    """Wait until RocksDB's threads have been asleep for several checks in a row."""
    idle_checks = 0
    while idle_checks < 5:
        time.sleep(0.02)
        idle_checks += 1
        for thread in Path(f"/proc/{pid}/task").glob("*/stat"):
            with suppress(OSError):  # the thread has ended
                name, _, fields = thread.read_text().rpartition(") ")
                if "(rocksdb:" in name and not fields.startswith("S"):
                    idle_checks = 0
