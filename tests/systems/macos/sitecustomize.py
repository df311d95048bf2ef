"""Take from Python what it lacks on macOS. With this folder in PYTHONPATH, it runs first."""

import os
import socket

for module, names in (
    (os, "eventfd eventfd_read eventfd_write fdatasync posix_fadvise sched_getaffinity pipe2"),
    (socket, "TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_INFO TCP_QUICKACK SOCK_CLOEXEC SOCK_NONBLOCK"),
):
    for name in names.split():
        delattr(module, name)
os.process_cpu_count = os.cpu_count  # as Python has it where there is no affinity
