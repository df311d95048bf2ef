"""The check that keeps `kvstore put` from changing the type of a value without being told to.

`get` prints a dict as JSON, and `put` would store that as bytes, which `get` then prints the same
way. So `put` first reads the start of the old value. A pipe or a large file can take long, so
`put` reads it again when its input has ended. The write itself has no condition, because it would
fail whenever another client has written a value of the same type.
"""

import io
import shlex
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.client.large_values.uploads import STEP_TIMEOUT_S_MIN
from kvstore.client.outcomes import shown
from kvstore.client.scanning.file_listing import read_head
from kvstore.cluster.records import content_type_of, is_manifest, record_version, value_at
from kvstore.errors import BadRequest, CorruptValue
from kvstore.values.codec import check_key, version_to_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.client import Client, ClientCore, Key
    from kvstore.client.lowlevel import Flow

_TYPES: Final = {
    "a dict": (*range(0x80, 0x90), 0xDE, 0xDF),
    "a list": (*range(0x90, 0xA0), 0xDC, 0xDD),
    "text": (*range(0xA0, 0xC0), 0xD9, 0xDA, 0xDB),
    "bytes": (0xC4, 0xC5, 0xC6),
    "a number": (*range(0x80), *range(0xCA, 0xD4), *range(0xE0, 0x100)),
    "a boolean": (0xC2, 0xC3),
    "null": (0xC0,),
    "a timestamp or another extension type": (*range(0xC7, 0xCA), *range(0xD4, 0xD9)),
}
"""The first bytes of each type in MessagePack."""


class Stored(NamedTuple):
    """What a put would replace. ``type`` is a key of `_TYPES`."""

    type: str
    content_type: str
    version: str


def read_stored(client: Client, key: Key, *, timeout_s_min: float = 0.0) -> Stored | None:
    """Describe a key's value; None if it is absent or damaged, or the token may not read it.

    Raises:
        KVError: The key is invalid, or the cluster does not answer.
    """
    raw_key = check_key(key)

    def flow(core: ClientCore, deadline: float) -> Flow[bytes | None]:
        deadline = max(deadline, core.now() + timeout_s_min)
        yield from core.ready(deadline)
        if not raw_key.startswith(core.table.readable):  # a refused read would be audited
            return None
        return (yield from read_head(core, deadline, key))

    try:
        head = client._run(flow, None)
    except CorruptValue:  # a put is the way to replace a damaged value
        return None
    if head is None:
        return None
    first = head[value_at(head)]
    names = (name for name, firsts in _TYPES.items() if first in firsts)
    name = "bytes" if is_manifest(head) else next(names, None)
    if name is None:
        return None
    return Stored(name, content_type_of(head), version_to_text(record_version(head)))


def refuse_new_type(key: Key, stored: Stored, *, is_text: bool) -> None:
    """Raise `BadRequest` if text, or else bytes, would replace a value of another type."""
    new = "text" if is_text else "bytes"
    if stored.type == new:
        return
    options = {
        "text": "--text",
        "bytes": f"--content-type {shlex.quote(stored.content_type)}",
    }
    to_change = "--text" if is_text else "--content-type ''"
    raise BadRequest(
        f"key {shown(key)} holds {stored.type}, and this would store {new}; nothing was written. "
        f"To keep the type, add {options.get(stored.type, '--json')}. To store {new}, add "
        f"{to_change}"
    )


def refuse_changed_type(client: Client, key: Key, content_type: str) -> None:
    """Raise `BadRequest` if a key now has another value than bytes with ``content_type``."""
    stored = read_stored(client, key, timeout_s_min=STEP_TIMEOUT_S_MIN)  # a step of an upload
    if stored and (stored.type, stored.content_type) != ("bytes", content_type):
        raise BadRequest(
            f"the type or content type of key {shown(key)} has changed while the input was read; "
            "nothing was written. Look at its new value, then run the command again"
        )


class CheckedAtEnd(io.BufferedReader):
    """A file that calls ``check`` when `read` reaches its end."""

    def __init__(self, file: io.BufferedReader, check: Callable[[], None]) -> None:
        super().__init__(file)
        self._check = check

    def read(self, size: int | None = -1, /) -> bytes:
        """Read the next bytes, and call ``check`` if there are none."""
        data = super().read(size)
        if not data:
            self._check()
        return data
