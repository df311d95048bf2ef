"""Let Python lack and refuse what it does on Windows. In PYTHONPATH, this folder runs first."""

import asyncio
import errno
import fcntl
import os
import signal
import socket
import stat
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

# It has a form for each system. It chooses now, and keeps the one for this system.
import psutil

OF_OS = """
    chown eventfd eventfd_read eventfd_write fchmod fdatasync fork geteuid getuid killpg O_CLOEXEC
    O_DIRECTORY posix_fadvise pread pwrite register_at_fork setsid sync uname
"""
OF_SOCKET = """
    SOCK_CLOEXEC SOCK_NONBLOCK SO_REUSEPORT TCP_INFO TCP_KEEPCNT TCP_KEEPIDLE TCP_KEEPINTVL
    TCP_QUICKACK TCP_USER_TIMEOUT
"""
OF_SIGNAL = "SIGCONT SIGHUP SIGKILL SIGSTOP SIGUSR1 SIGUSR2 alarm getitimer setitimer sigwait"

psutil.signal = SimpleNamespace(**vars(signal))
for module, names in ((os, OF_OS), (socket, OF_SOCKET), (signal, OF_SIGNAL)):
    for name in names.split():
        delattr(module, name)
for name in ("fcntl", "grp", "pwd", "resource", "termios", "tty", "uvloop"):
    sys.modules[name] = None
os.O_BINARY = 0


def has_none(*_arguments):
    raise NotImplementedError


def refusing(function, number, is_refused):
    """Let a function fail with an errno for some arguments."""

    def checked(*arguments, **options):
        if is_refused(*arguments, **options):
            raise OSError(number, os.strerror(number))
        return function(*arguments, **options)

    return checked


def is_socket(descriptor):
    return stat.S_ISSOCK(os.fstat(descriptor).st_mode)


def is_read_only(descriptor):
    return fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY


def is_open(path, **_options):
    """Whether this process has a file open."""
    return str(path) in {file.path for file in psutil.Process().open_files()}


def chmod(path, mode, *, change=os.chmod, **options):
    """Only the end of its name makes a file a program."""
    change(path, mode if Path(path).is_dir() else mode & ~0o111, **options)


def locking(descriptor, mode, _length):
    """`msvcrt.locking`, which reports a conflict as a lack of permission."""
    try:
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        raise OSError(errno.EACCES, os.strerror(errno.EACCES)) from None


sys.modules["msvcrt"] = SimpleNamespace(
    locking=locking, LK_NBLCK=fcntl.LOCK_EX, LK_UNLCK=fcntl.LOCK_UN
)
asyncio.SelectorEventLoop.add_signal_handler = has_none
asyncio.SelectorEventLoop.remove_signal_handler = has_none
os.chmod = chmod
os.dup = refusing(os.dup, errno.EBADF, is_socket)  # a socket is no file descriptor
os.fsync = refusing(os.fsync, errno.EBADF, is_read_only)
os.symlink = refusing(os.symlink, errno.EPERM, lambda *_, **__: True)  # for administrators only
Path.unlink = refusing(Path.unlink, errno.EACCES, is_open)
subprocess.Popen.__init__ = refusing(
    subprocess.Popen.__init__, errno.EINVAL, lambda *_, **options: options.get("pass_fds")
)
subprocess.Popen.send_signal = refusing(
    subprocess.Popen.send_signal, errno.EINVAL, lambda _, number: number != signal.SIGTERM
)
subprocess.Popen.kill = lambda process: process.poll() is None and os.kill(process.pid, 9)
