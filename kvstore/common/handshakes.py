"""A time budget for the TLS handshakes of a port.

A handshake costs the event loop up to several milliseconds. If a thousand began at once, the
connected clients would time out. If only one began in each iteration, new clients would time out on
a busy server, which has few iterations a second. So each iteration starts as many as fit into
`BUDGET_S`. Their cost is measured, because it varies tenfold with the keys and OpenSSL's settings.
"""

import asyncio
import socket
import ssl
import time
from collections import deque
from typing import Final

from kvstore.system.sockets import has_left

BUDGET_S: Final = 0.03
"""CPU time for the handshakes that begin in one iteration of the event loop."""

_FIRST_ESTIMATE_S: Final = 0.005
"""Assumed CPU time of a handshake, until some have been measured."""

_OVERHEAD_S: Final = 0.000_5
"""CPU time that a new connection takes outside OpenSSL."""

_SMOOTHING: Final = 1 / 8
"""Weight of the latest handshake in the moving average of their cost."""


class _TimedTls(ssl.SSLObject):
    """A TLS connection that measures the CPU time of its handshake."""

    cpu_s = _OVERHEAD_S

    def do_handshake(self) -> None:
        began = time.thread_time()
        try:
            super().do_handshake()
        finally:
            self.cpu_s += time.thread_time() - began


class HandshakeQueue:
    """The connections that wait to begin their TLS handshake, in order of arrival.

    Args:
        context: The port's TLS context, which is changed to measure its handshakes.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        context.sslobject_class = _TimedTls
        self.context: Final = context
        self._cost_s = _FIRST_ESTIMATE_S
        self._spent_s = 0.0
        """Estimated cost of the handshakes of this iteration."""
        self._waiting: deque[tuple[socket.socket, asyncio.Future[None]]] = deque()

    @property
    def is_empty(self) -> bool:
        """Whether no connection waits."""
        return not self._waiting

    async def wait(self, sock: socket.socket) -> None:
        """Wait until a connection may begin its handshake.

        Raises:
            ConnectionResetError: the client has disconnected meanwhile.
        """
        permit = asyncio.get_running_loop().create_future()
        self._waiting.append((sock, permit))
        self._start_next()
        await permit

    def record(self, transport: asyncio.BaseTransport) -> None:
        """Update the estimated cost with that of a connection's completed handshake."""
        if not transport.is_closing():
            cost_s = transport.get_extra_info("ssl_object").cpu_s
            self._cost_s += _SMOOTHING * (cost_s - self._cost_s)

    def _start_next(self) -> None:
        """Start handshakes until the budget is spent: at least one, whatever it costs."""
        while self._waiting and self._spent_s < BUDGET_S:
            sock, permit = self._waiting.popleft()
            if permit.cancelled():
                continue
            if has_left(sock):
                permit.set_exception(ConnectionResetError())
                continue
            if not self._spent_s:
                asyncio.get_running_loop().call_soon(self._renew_budget)
            self._spent_s += self._cost_s
            permit.set_result(None)

    def _renew_budget(self) -> None:
        self._spent_s = 0.0
        self._start_next()
