"""A TLS socket that behaves like a plain non-blocking socket.

`ssl.SSLSocket` raises errors of its own where a plain socket raises `BlockingIOError`, and cannot
be peeked into. With these two differences gone, the blocking client needs no second way to send and
receive.
"""

import socket
import ssl
from typing import Any, Final

from kvstore.errors import SetupError

RECORD_BYTES: Final = 16_384
"""Maximum payload of a TLS record, in bytes."""


class TlsSocket(ssl.SSLSocket):
    """An `ssl.SSLSocket` that raises `BlockingIOError` like a plain socket. Made by `secure`."""

    def recv(self, buflen: int = 1024, flags: int = 0) -> bytes:
        """Receive up to ``buflen`` bytes.

        ``MSG_PEEK`` is ignored and the bytes are consumed, because TLS sockets cannot peek.
        """
        received: list[bytes] = []
        try:
            # Ignoring MSG_PEEK is harmless: the client only peeks at idle connections, and closes
            # any that has data to read.
            received.append(super().recv(min(buflen, RECORD_BYTES), flags & ~socket.MSG_PEEK))
            # A TLS record of the maximum size is usually followed by more, so a non-blocking socket
            # also reads the further records that have already arrived.
            while len(received[-1]) == RECORD_BYTES and self.gettimeout() == 0:
                if RECORD_BYTES * (len(received) + 1) > buflen:
                    break
                received.append(super().recv(RECORD_BYTES))
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            if not received:
                raise BlockingIOError from None
        return received[0] if len(received) == 1 else b"".join(received)

    def recv_into(self, buffer: Any, nbytes: int | None = None, flags: int = 0) -> int:
        """Receive as many available TLS records as fit into `buffer`. Return the byte count."""
        room = memoryview(buffer)[:nbytes]
        filled = 0
        try:
            while filled < len(room) and (size := super().recv_into(room[filled:])):
                filled += size
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            if not filled:
                raise BlockingIOError from None
        return filled

    def send(self, data: Any, flags: int = 0, **more: Any) -> int:
        """Send as much as is possible without blocking, and return the number of bytes sent.

        ``more`` is for gevent, whose replacement of `ssl.SSLSocket` takes further arguments.
        """
        try:
            return super().send(data, flags, **more)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None


def secure(sock: socket.socket, context: ssl.SSLContext, host: str) -> TlsSocket:
    """Wrap a connected socket in TLS. If the socket blocks, this includes the handshake.

    Raises:
        OSError: the certificate of the other side is not trusted, or not for this host.
        SetupError: eventlet has replaced the TLS socket class.
    """
    blocks = sock.gettimeout() != 0
    context.sslsocket_class = TlsSocket
    secured = context.wrap_socket(sock, server_hostname=host, do_handshake_on_connect=blocks)
    if not isinstance(secured, TlsSocket):
        secured.close()
        raise SetupError(
            "eventlet has replaced the TLS sockets with ones that do not work here: call"
            " eventlet.monkey_patch(socket=False), or use gevent or threads"
        )
    return secured
