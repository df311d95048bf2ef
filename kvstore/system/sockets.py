"""Socket options and the state of TCP connections, on every system."""

import errno
import math
import socket
import sys
from contextlib import suppress
from typing import Final

from kvstore.system import IS_WINDOWS

CONNECTIONS_PER_PORT_MAX: Final = 200 if IS_WINDOWS else sys.maxsize
"""Maximum number of connections on each of a node's two ports. On Windows, `select` fails with more
than 512 sockets."""

_MAC_TCP_RXT_CONNDROPTIME: Final = 0x80
_MAC_SO_NWRITE: Final = 0x1024
"""Socket options of macOS for which Python has no constants."""

_ESTABLISHED: Final = 1
"""``TCP_ESTABLISHED`` of Linux, the first byte of its ``TCP_INFO``."""

_RETRIES: Final = slice(2, 4)
"""The position of ``tcpi_retransmits`` and ``tcpi_probes``, which an acknowledgement resets."""

_BYTES_ACKED: Final = slice(120, 128)
"""The position of ``tcpi_bytes_acked`` in ``TCP_INFO``."""


def set_option(sock: socket.socket, level: int, name: int, value: int) -> None:
    """Set a socket option, ignoring the error if the system does not support the option.

    The error is also ignored if the peer has already reset the connection, in which case macOS
    refuses all options. The next read from the socket reports the reset.
    """
    try:
        sock.setsockopt(level, name, value)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ECONNRESET, errno.ENOPROTOOPT):
            raise


def set_ack_timeout(sock: socket.socket, after_ms: int) -> None:
    """Make a connection fail if sent data stays unacknowledged for `after_ms` milliseconds."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        set_option(sock, socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, after_ms)
    elif sys.platform == "darwin":
        after_s = math.ceil(after_ms / 1_000)
        set_option(sock, socket.IPPROTO_TCP, _MAC_TCP_RXT_CONNDROPTIME, after_s)


def enable_keepalive(sock: socket.socket, every_s: int, probes_max: int) -> None:
    """Enable TCP keepalive: probe every `every_s` seconds, and fail after `probes_max` probes."""
    idle_option = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # macOS
    for name, value in (
        (idle_option, every_s),
        ("TCP_KEEPINTVL", every_s),
        ("TCP_KEEPCNT", probes_max),
    ):
        if hasattr(socket, name):  # Windows has them since 2017
            set_option(sock, socket.IPPROTO_TCP, getattr(socket, name), value)
    set_option(sock, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def unsent_bytes(sock: socket.socket) -> int:
    """Return the number of bytes in a socket's send queue; 0 if unknown, as on Windows."""
    try:
        if sys.platform == "darwin":
            return sock.getsockopt(socket.SOL_SOCKET, _MAC_SO_NWRITE)
        if sys.platform == "linux":
            from fcntl import ioctl
            from termios import TIOCOUTQ

            return int.from_bytes(ioctl(sock.fileno(), TIOCOUTQ, bytes(4)), sys.byteorder)
    except ImportError, OSError, ValueError:  # no such module, or the socket is closed
        pass
    return 0


def _tcp_info(sock: socket.socket, field: slice) -> int:
    """Return a field of Linux's ``TCP_INFO``; 0 on other systems, or if unknown."""
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO"):
        with suppress(OSError):  # not TCP, or the socket is closed
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, field.stop)
            return int.from_bytes(info[field], sys.byteorder)
    return 0


def acknowledged_bytes(sock: socket.socket) -> int:
    """Return how many bytes the peer of a TCP connection has acknowledged; 0 if unknown."""
    return _tcp_info(sock, _BYTES_ACKED)


def is_retransmitting(sock: socket.socket) -> bool:
    """Whether an acknowledgement of a TCP connection's peer is known to be overdue."""
    return _tcp_info(sock, _RETRIES) > 0


def has_left(sock: socket.socket) -> bool:
    """Whether the peer has closed a connection, even if received data is still unread.

    Works only on Linux. Elsewhere this returns False, and the next use of the socket fails.
    """
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO"):
        state: int = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
        return state != _ESTABLISHED
    return False


def reuse_address(sock: socket.socket) -> None:
    """Set ``SO_REUSEADDR``, so that a port with recently closed connections can be bound again.

    Do nothing on Windows: it allows this by default, and there the option would also allow binding
    a port that is in use.
    """
    if sys.platform != "win32":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
