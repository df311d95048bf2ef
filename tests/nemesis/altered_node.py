"""Start a node with a wrong wall clock, a planted bug, or redirected connections.

Usage: ``python -m tests.nemesis.altered_node CLOCK PLANT LINKS python -m kvstore ARGUMENTS``.

CLOCK is a file with the offset of the wall clock in milliseconds, as eight bytes. The offset can
change while the node runs. Linux cannot set the wall clock of one process, and a preloaded library
would change the monotonic clock as well, so this module replaces the one method of the node that
reads the wall clock.

PLANT names a bug from `clocks`, `replication` or `transactions` in `tests/simulation/planted/`, to
check that a run finds it. LINKS is a file that maps the ports of other nodes to those of their
proxies (`tests.nemesis.proxies`). A dash stands for no bug and no proxies.

SIGURG makes the node compact all its table files, as its writes would do sooner or later.
(That signal is ignored by default, so it cannot end a node that is just restarting.)
"""

import asyncio
import json
import mmap
import signal
import struct
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import pytest
import rocksdict

from kvstore.node.clock import SystemClock
from kvstore.node.snapshots import coordinator, participant
from kvstore.storage import rocksdb
from tests.simulation.planted import clocks, replication, transactions
from tests.simulation.planted.registry import searchable_in

OFFSET: Final = struct.Struct("<q")
NOTHING: Final = "-"
HOLD_MS: Final = 1_000
"""Replaces the 50 ms in which all nodes must agree on a snapshot. They share the CPUs with all
clients here, and might never do so."""

PLANTED: Final = searchable_in(clocks) | searchable_in(replication) | searchable_in(transactions)


def set_offset(file: Path, offset_ms: int) -> None:
    """Set the offset of a node's wall clock; a running node notices it at once."""
    if not file.exists():
        file.write_bytes(OFFSET.pack(offset_ms))
        return
    with file.open("r+b") as stream:
        stream.write(OFFSET.pack(offset_ms))


def shift_clock(name: str) -> None:
    """Add the offset in the file to the wall clock of this process's node."""
    with open(name, "rb") as stream:
        offset = mmap.mmap(stream.fileno(), OFFSET.size, access=mmap.ACCESS_READ)

    def unix_ms(self: SystemClock) -> int:
        moved: int = OFFSET.unpack_from(offset)[0]
        return time.time_ns() // 1_000_000 + moved

    SystemClock.unix_ms = unix_ms  # type: ignore[method-assign]


def redirect_links(file: Path) -> None:
    """Connect to other nodes through their proxies."""
    proxy_ports = {int(port): to for port, to in json.loads(file.read_text()).items()}
    kinds: list[Any] = [asyncio.BaseEventLoop]
    with suppress(ImportError):
        import uvloop

        kinds.append(uvloop.Loop)
    for kind in kinds:
        connect = kind.create_connection

        async def connect_to_proxy(
            loop: Any,
            make: Any,
            host: Any = None,
            port: Any = None,
            connect: Any = connect,
            **how: Any,
        ) -> Any:
            return await connect(loop, make, host, proxy_ports.get(port, port), **how)

        kind.create_connection = connect_to_proxy


def compact_all() -> None:
    """Rewrite all table files of this process's store. A failure makes the next write fail."""
    thorough = rocksdict.CompactOptions()
    thorough.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force())
    for engine in list(rocksdb._open_engines):
        for table in engine._tables:
            with suppress(Exception):  # it is closed, or has met the damage
                table.compact_range(None, None, thorough)


def main() -> None:
    """Apply the alterations and run the node's command."""
    clock, plant, links, *command = sys.argv[1:]
    shift_clock(clock)
    for module in (coordinator, participant):
        pytest.MonkeyPatch().setattr(module, "HOLD_MS", HOLD_MS)
    signal.signal(signal.SIGURG, lambda *_: threading.Thread(target=compact_all).start())
    if links != NOTHING:
        redirect_links(Path(links))
    if plant != NOTHING:
        PLANTED[plant](pytest.MonkeyPatch())
    sys.argv = command[command.index("kvstore") :]
    from kvstore.cli.main import main as kvstore

    kvstore()


if __name__ == "__main__":
    main()
