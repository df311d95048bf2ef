"""Write files of commands for mass insertion into a Redis Cluster, one for each master.

`redis-cli --pipe` does not follow redirections, so each master must get the keys of its own slots.
The specification of Redis Cluster defines a key's slot as CRC16 (XMODEM) modulo 16,384, which
`binascii.crc_hqx` computes.
"""

from binascii import crc_hqx
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final

SLOTS: Final = 16_384


def slot_of_key(key: bytes) -> int:
    """Return the slot of a key without a hash tag.

    >>> slot_of_key(b"123456789")
    12739
    """
    return crc_hqx(key, 0) % SLOTS


def set_command(key: bytes, value: bytes) -> bytes:
    r"""Encode a SET command for the wire.

    >>> set_command(b"k", b"abc")
    b'*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$3\r\nabc\r\n'
    """
    return b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n%s\r\n" % (len(key), key, len(value), value)


def write_import(
    directory: Path, led: Mapping[int, list[range]], entries: Iterable[tuple[str, bytes]]
) -> None:
    """Write a file for each master. ``led`` has the slots of each master, by its port."""
    port_of = {slot: port for port, ranges in led.items() for some in ranges for slot in some}
    with ExitStack() as stack:
        files = {
            port: stack.enter_context((directory / f"import-{port}.resp").open("wb"))
            for port in led
        }
        for name, value in entries:
            key = name.encode()
            files[port_of[slot_of_key(key)]].write(set_command(key, value))


def import_commands(directory: Path) -> Iterator[tuple[int, Path]]:
    """Yield the port and the file of each master."""
    for file in sorted(directory.glob("import-*.resp")):
        yield int(file.stem.removeprefix("import-")), file
