"""The blocking transport's connections to one node that are not in use.

Such a connection is idle, silent or unverified, and only an idle one gets requests. Several threads
share a pool without a lock (see `transport.sockets`), so a list may be empty at any `pop`.
"""

from contextlib import suppress
from math import inf

from kvstore.client.transport.connecting import Connecting
from kvstore.client.transport.fifo_semaphore import FifoSemaphore
from kvstore.client.transport.queueing import AnswerTimes
from kvstore.client.transport.socket_connection import SocketConnection


class Pool:
    """The connection pool for one node.

    It holds the idle connections, and limits how many connections are in use at the same time.
    """

    def __init__(self, idle: list[SocketConnection], in_use_max: int) -> None:
        self.permits = FifoSemaphore(in_use_max)
        self.turn_permits = FifoSemaphore(in_use_max // 2)
        """Limits requests that may wait in the node's queue to half of the pool, so that other
        requests always find a connection."""
        self.idle = idle
        self.silent: list[SocketConnection] = []
        """Connections that wait for late answers. Each new connection replaces one of them."""
        self.unverified: list[SocketConnection] = []
        """Connections that were idle when one became silent.

        If a silent connection of this pool responds, the node was probably just busy, and all are
        used again. If the client closes or replaces a silent connection that has not answered, the
        network may have dropped others too, and each is probed. Until then, calls can lose
        attempts on dropped connections.
        """
        self.unfinished: list[Connecting] = []
        """Unfinished connection attempts that earlier requests have started."""
        self.answer_times = AnswerTimes()
        self.found_silent_at = -inf
        """When a connection or a connection attempt last turned out to be unresponsive."""

    def try_recover(self, silent: SocketConnection) -> bool:
        """If a silent connection has responded, make the unverified ones idle and return True."""
        if not silent.drop_late_answers():
            return False
        with suppress(IndexError):
            while True:
                self.idle.insert(0, self.unverified.pop())
        return True

    def collect_recovered(self) -> None:
        """Make the silent connections that have responded idle, and drop the broken ones."""
        for _ in range(len(self.silent)):
            with suppress(IndexError):  # another thread was faster
                connection = self.silent.pop(0)
                if self.try_recover(connection):
                    self.idle.insert(0, connection)
                elif connection.sock.fileno() >= 0:
                    self.silent.append(connection)

    def take_silent(self) -> SocketConnection | None:
        """Remove and return a silent connection, or else probe the oldest unverified one."""
        with suppress(IndexError):
            return self.silent.pop(0)
        return self._probe_oldest()

    def start_verifying(self) -> None:
        """Make sure that one silent connection awaits an answer, if there are unverified ones.

        Probes of all of them, from hundreds of clients, would take all the time of a busy node.
        """
        if not self.silent and (connection := self._probe_oldest()) is not None:
            self.silent.append(connection)

    def verify_each(self) -> None:
        """Probe all unverified connections. Each is used again only if it responds itself."""
        while (connection := self._probe_oldest()) is not None:
            self.silent.append(connection)

    def _probe_oldest(self) -> SocketConnection | None:
        """Remove the oldest unverified connection that is still open, probe it, and return it."""
        with suppress(IndexError):
            while True:
                connection = self.unverified.pop(0)  # a NAT drops the longest-idle connection first
                if connection.is_usable() and connection.try_probe():
                    return connection
                connection.sock.close()
        return None
