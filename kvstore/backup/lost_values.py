"""The error for large values that cannot be backed up, because a part is lost or damaged."""

import shlex
from collections.abc import Collection
from typing import Final

from kvstore.client.lowlevel import shown, text_key
from kvstore.errors import CorruptValue

KEYS_NAMED_MAX: Final = 20
COMMAND_CHARS_MAX: Final = 1_200
"""The command line cuts the middle out of a longer error, which would change the command."""


class LostValues(CorruptValue):
    """Large values in the store lack a part, as after `kvstore accept-loss`.

    ``url`` names the store in the suggested command, and must not contain a token.
    """

    def __init__(self, keys: Collection[bytes], url: str = "") -> None:
        self.keys = sorted(keys)
        delete = shlex.join(["kvstore", "delete", *(["--url", url] if url else []), "--"])
        named = _arguments(self.keys, COMMAND_CHARS_MAX - len(delete))
        count = f"{len(keys):,} large value{'' if len(keys) == 1 else 's'}"
        message = f"the store has {count} with a missing or damaged part, so no backup is possible"
        if not named:
            advice = f"Replace or delete the key {shown(text_key(self.keys[0]))}, and try again"
        elif len(named) < len(keys):
            advice = f"Replace them, or delete these {len(named)} and try again for the rest"
        else:
            advice = "Replace them, or delete them"
        command = f": {delete} {' '.join(named)}" if named else ""
        super().__init__(f"{message}. {advice}{command}")


def _arguments(keys: list[bytes], room: int) -> list[str]:
    """Return as many keys as fit into ``room`` characters, quoted for a shell."""
    arguments: list[str] = []
    for key in keys:
        argument = _quoted(key)
        if b"\0" not in key and len(argument) < room and len(arguments) < KEYS_NAMED_MAX:
            arguments.append(argument)
            room -= len(argument) + 1
    return arguments


def _quoted(key: bytes) -> str:
    r"""Quote a key for a shell.

    >>> print(_quoted(b"a b"), _quoted(b"\xff\n"))
    'a b' $'\xff\x0a'
    """
    text = text_key(key)
    if isinstance(text, str) and text.isprintable():
        return shlex.quote(text)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in key) + "'"
