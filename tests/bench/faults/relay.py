"""A node behind a TCP relay, which counts the bytes that peers send and can break their links."""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvstore.cli.local.local_cluster import LocalNode
from tests.support.local_clusters import free_ports

PIECE_BYTES: Final = 131_072

DATA_BYTES_MIN: Final = 10_000
"""A piece of this size belongs to a connection for data, and not to one for gossip."""


class RelayedNode(LocalNode):
    """Takes the place of a node that was not started yet. `close` ends the relay."""

    def __init__(self, node: LocalNode) -> None:
        super().__init__(node.name, node.port, node.http_port, node.directory)
        self.received_bytes = 0
        self.faults: list[tuple[float, Callable[[], object]]] = []
        """Once `received_bytes` exceeds the first number, its function is called, the piece in
        transit is lost, and its connection breaks."""
        self._relay_port = free_ports(1)
        self._listener = socket.create_server((self.host, self._relay_port))
        self._lock = threading.Lock()
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def address(self) -> str:
        """The address of the relay."""
        return f"{self.host}:{self._relay_port}"

    def start(self, entry: list[str], extra: list[str]) -> None:
        """Start the process, which tells the other nodes the address of the relay."""
        super().start(entry, [*extra, "--advertised-address", self.address])

    def close(self) -> None:
        """Accept no more connections. The open ones end with the node."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):  # closed
            while True:
                peer, _ = self._listener.accept()
                threading.Thread(target=self._relay, args=(peer,), daemon=True).start()

    def _relay(self, peer: socket.socket) -> None:
        with suppress(OSError), peer, socket.create_connection((self.host, self.port)) as node:
            for end in peer, node:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            answers = threading.Thread(target=_pipe, args=(node, peer, lambda _: True), daemon=True)
            answers.start()
            _pipe(peer, node, self._passes)
            answers.join()

    def _passes(self, size: int) -> bool:
        """Count a piece that is sent to the node; return False if a fault strikes it."""
        with self._lock:
            self.received_bytes += size
            if size < DATA_BYTES_MIN or not self.faults or self.received_bytes <= self.faults[0][0]:
                return True
            _, strike = self.faults.pop(0)
        strike()
        return False


def _pipe(source: socket.socket, target: socket.socket, passes: Callable[[int], bool]) -> None:
    with suppress(OSError):
        while (piece := source.recv(PIECE_BYTES)) and passes(len(piece)):
            target.sendall(piece)
    for end in source, target:
        with suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
