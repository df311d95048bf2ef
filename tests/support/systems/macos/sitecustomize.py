"""Let Python lack and refuse what it does on macOS. With this folder in PYTHONPATH, it runs first.

The comments name the functions of Apple's kernel, XNU.
"""

import errno
import os
import socket
import time

import psutil  # has a form for each system; it chooses it now

TCP_CLOSE = 7
TCP_INFO = socket.TCP_INFO

for module, names in (
    (os, "eventfd eventfd_read eventfd_write fdatasync posix_fadvise sched_getaffinity pipe2"),
    (socket, "TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_INFO TCP_QUICKACK SOCK_CLOEXEC SOCK_NONBLOCK"),
    (time, "CLOCK_BOOTTIME"),
):
    for name in names.split():
        delattr(module, name)
os.process_cpu_count = os.cpu_count  # as Python has it where there is no affinity

get_option, set_option, signal_group = socket.socket.getsockopt, socket.socket.setsockopt, os.killpg


def refuse(number):
    raise OSError(number, os.strerror(number))


def getsockopt(sock, level, name, *size):
    """`sogetoptlock` has no case for SO_ACCEPTCONN."""
    if (level, name) == (socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
        refuse(errno.ENOPROTOOPT)
    return get_option(sock, level, name, *size)


def setsockopt(sock, *option):
    """`sosetoptlock` sets no option of a connection that was reset."""
    if sock.family != socket.AF_UNIX and sock.type == socket.SOCK_STREAM and was_reset(sock):
        refuse(errno.EINVAL)
    set_option(sock, *option)


def was_reset(sock):
    """Whether a socket is closed and has received segments (``tcpi_state``, ``tcpi_segs_in``)."""
    info = get_option(sock, socket.IPPROTO_TCP, TCP_INFO, 144)
    return info[0] == TCP_CLOSE and any(info[140:])


def killpg(group, number):
    """`killpg1` skips processes that have ended, and says "not permitted" if none is left."""
    signal_group(group, number)
    if group and is_zombie(group):
        refuse(errno.EPERM)


def is_zombie(process):
    try:
        return psutil.Process(process).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


socket.socket.getsockopt, socket.socket.setsockopt, os.killpg = getsockopt, setsockopt, killpg
