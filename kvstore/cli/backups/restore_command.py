"""The `kvstore restore` commands that messages offer for copying into a shell."""

import os
import re
import shlex
from typing import NamedTuple

from kvstore.backup.choice import Choice, Mode


class RestoreCommand(NamedTuple):
    """What all offered commands have in common: the folder, the backup and the store.

    The backup is always named, because the newest one, or the point of an age, may soon be another.
    """

    folder: str
    options: tuple[str, ...]

    def line(self, choice: Choice, *, yes: bool = False) -> str:
        """Return the command line for a restore with these options."""
        words = ["kvstore", "restore", without_token(self.folder), *self.options]
        for option, prefix in (("--prefix", choice.prefix), ("--into", choice.into)):
            if prefix:
                words += [option, os.fsdecode(prefix)]
        if choice.mode is not Mode.REQUIRE_EMPTY:
            words.append(choice.mode.value)
        if yes:
            words.append("--yes")
        return " ".join(map(_shell_word, words))


def without_token(url: str) -> str:
    """Replace the token in a cluster's URL with a placeholder.

    >>> without_token("kv://secret@10.0.0.1:7401/?certs=/home/a@b")
    'kv://TOKEN@10.0.0.1:7401/?certs=/home/a@b'
    """
    return re.sub(r"^kv://[^/?]*@", "kv://TOKEN@", url)


def _shell_word(word: str) -> str:
    r"""Quote a word for a shell. Control characters are escaped, so no terminal acts on them.

    >>> print(_shell_word("{a} b"), _shell_word("a\x1b'"))
    '{a} b' $'\x61\x1b\x27'
    """
    if word.isprintable():
        return shlex.quote(word)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in os.fsencode(word)) + "'"
