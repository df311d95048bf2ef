"""The warning of `kvstore put` when it changes the type of a value without being told to.

`get` prints a dict as JSON, and `put` stores that as bytes, which `get` then prints the same way.
So `put` first reads the start of the old value. That read is optional: it has a short timeout, and
if it fails, there is no warning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from kvstore.client.outcomes import shown
from kvstore.client.scanning.file_listing import read_head
from kvstore.cluster.records import is_manifest, value_at
from kvstore.common.shared_directory import LocalAddress
from kvstore.errors import KVError
from kvstore.values.codec import check_key

if TYPE_CHECKING:
    from kvstore.client import Client, Key

TIMEOUT_SHARE: Final = 0.1
"""Share of the command's timeout for connecting, and again for reading the old value."""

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


def stored_type(client: Client, key: Key, timeout_s: float) -> str | None:
    """Return the type of a key's value in words; None if the key is absent or cannot be read.

    Raises:
        KVError: the key is invalid, or a local store cannot be opened.
    """
    raw_key = check_key(key)
    driver = client._driver
    core = client._core
    if isinstance(core.table.seeds[0], LocalAddress):  # its owner process may have to start first
        driver.run(core.ready(driver.deadline(timeout_s)))
    try:
        driver.run(core.ready(driver.deadline(TIMEOUT_SHARE * timeout_s)))
        if not raw_key.startswith(core.table.readable):  # a refused read would be audited
            return None
        head = driver.run(read_head(core, driver.deadline(TIMEOUT_SHARE * timeout_s), key))
    except KVError:  # the write reports its own errors, and may replace a damaged value
        return None
    if head is None:
        return None
    if is_manifest(head):
        return "bytes"
    first = head[value_at(head)]
    return next((name for name, firsts in _TYPES.items() if first in firsts), None)


def warn_of_new_type(key: Key, old: str | None, *, is_text: bool) -> None:
    """Warn if text, or else bytes, has replaced a value whose `stored_type` was another one."""
    new = "text" if is_text else "bytes"
    if old not in (None, new):
        click.echo(
            f"kvstore: warning: {shown(key)} held {old}, and now holds {new}. Add --json to store "
            "JSON; without it, VALUE is stored as text, and a file or stdin as bytes",
            err=True,
        )
