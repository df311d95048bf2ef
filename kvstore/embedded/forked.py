"""The embedded store of a forked child, whose parent has used RocksDB.

RocksDB's background threads belong to the whole process, and a fork does not copy them. In the
child every flush would wait for ever. So the child starts a private owner process
(`kvstore.embedded.owner`), and is its only client. The owner has no listening socket: each
connection is a socket pair, of which the child sends one end over a control socket. The owner ends
when that control socket is closed, so also when the child is killed.
"""

import os
import socket
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Self

from kvstore.client.transport.connecting import reraise_signal_timeout
from kvstore.client.transport.sockets import SocketTransport
from kvstore.client.transport.streams import StreamTransport
from kvstore.common.shared_directory import (
    CLOSE,
    CONNECT,
    CONNECT_S,
    LOG,
    READY,
    REFUSED,
    CannotShare,
    LocalAddress,
    last_line,
    spawn_owner,
)
from kvstore.errors import ClientClosed, SetupError
from kvstore.system.files import make_directory
from kvstore.system.forks import in_child

FORKED: Final = (
    "an embedded store belongs to the process that opened it: a forked child cannot use it (open "
    "it with shared=True, or serve the data with `kvstore serve` to share it)"
)
PICKLED: Final = (
    "an embedded store belongs to the process that opened it, so it cannot be handed to another "
    "one: open it with shared=True, or serve the data with `kvstore serve` to share it"
)


class PrivateOwner(LocalAddress):
    """A helper process that runs an embedded store on behalf of one forked child process.

    A forked child cannot run the store itself if its parent has used RocksDB. The child's client
    uses this object as the address to connect to.
    """

    _control: socket.socket
    _process: int
    close: weakref.finalize[..., Any]
    """Closes the store, and returns when the directory is free."""

    @classmethod
    def start(
        cls,
        path: Path,
        durability: str,
        disk_reserve_bytes: int | None,
        slot_count: int | None = None,
        *,
        ordered_index: bool = True,
    ) -> Self:
        """Start a helper process that opens the embedded store, and wait until it has done so.

        Raises:
            SetupError: the helper process cannot open the store.
            CannotShare: the helper process cannot be run.
        """
        try:
            make_directory(path.absolute())
        except OSError as error:
            reraise_signal_timeout(error)
            raise SetupError(f"the directory {path} cannot be used: {error.strerror}") from error
        self = cls(os.path.realpath(path))
        self._process = os.getpid()
        self._control, theirs = socket.socketpair()
        self._control.settimeout(None)
        in_child(self._close_in_forked_child)
        try:
            with theirs:
                theirs.settimeout(None)
                owner = spawn_owner(
                    "private",
                    self,
                    durability,
                    disk_reserve_bytes,
                    theirs.fileno(),
                    slot_count=slot_count,
                    ordered_index=ordered_index,
                )
            assert owner.stdout is not None
            with owner:
                answer = self._control.recv(1)
                if answer != READY:
                    reason = last_line(owner.stdout.read())
                    if answer == REFUSED:
                        raise SetupError(reason)
                    raise CannotShare(reason)
        except BaseException:
            self._control.close()
            raise
        self.close = weakref.finalize(self, _close, self._control, self._process)
        self.close.atexit = False  # exit functions may still use the store
        return self

    def connect(self) -> socket.socket:
        """Return a new non-blocking socket to the helper process that has the store open."""
        if self._process != os.getpid():
            raise ClientClosed(FORKED)
        mine, theirs = socket.socketpair()
        with theirs:
            try:
                socket.send_fds(self._control, [CONNECT], [theirs.fileno()])
            except ConnectionError:
                mine.close()
                raise CannotShare(f"the store's process has ended: see {self}/{LOG}") from None
        mine.setblocking(False)
        return mine

    def _close_in_forked_child(self) -> None:
        self._control.close()

    def __reduce__(self) -> tuple[Any, ...]:
        """Raise `TypeError` on pickling, because only this process can use the embedded store."""
        raise TypeError(PICKLED)


def _close(control: socket.socket, process: int) -> None:
    if process == os.getpid():
        with control, suppress(ConnectionError):
            control.sendall(CLOSE)
            control.recv(1)  # returns when the owner has ended


class PrivateTransport(SocketTransport):
    """A blocking client's transport to the helper process that runs its store (`PrivateOwner`).

    Closing the transport also ends that process.
    """

    def __init__(self, owner: PrivateOwner) -> None:
        super().__init__(connect_timeout=CONNECT_S)
        self._owner = owner

    def close(self) -> None:
        """Close the connections and the store."""
        super().close()
        self._owner.close()


class AsyncPrivateTransport(StreamTransport):
    """An asyncio client's transport to the helper process that runs its store (`PrivateOwner`).

    Closing the transport also ends that process.
    """

    def __init__(self, owner: PrivateOwner) -> None:
        super().__init__(connect_timeout=CONNECT_S)
        self._owner = owner

    async def close(self) -> None:
        """Close the connections and the store, which takes some milliseconds."""
        await super().close()
        self._owner.close()
