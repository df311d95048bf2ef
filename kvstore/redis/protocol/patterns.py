r"""The patterns of ``KEYS``, ``SCAN`` and ``PSUBSCRIBE``.

========  ==============================================================
``*``     any number of bytes
``?``     one byte
``[a-c]`` one of these bytes; ``[^a-c]`` any other one
``\*``    the byte itself
========  ==============================================================

The ``*`` wildcards split a pattern into pieces of fixed length. Each piece is searched for after
the previous one, and taking its first match is always correct. So there is no backtracking, and
matching takes at most O(pattern length * name length).
"""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from kvstore.common.redis_keys import NAME_BYTES_MAX
from kvstore.redis.errors import RedisError

PATTERN_BYTES_MAX: Final = 4_096
"""The longest pattern, which is about the length of the longest key."""


@lru_cache(maxsize=1_024)
def matcher(pattern: bytes) -> Callable[[bytes], bool]:
    r"""Return a function that says whether a name matches a pattern of Redis.

    >>> matcher(b"h?llo:[a-c]*")(b"hello:bill"), matcher(b"h[^e]llo")(b"hello")
    (True, False)
    >>> matcher(rb"a\*")(b"a*"), matcher(rb"a\*")(b"ab")
    (True, False)

    Raises:
        RedisError: the pattern is too long.
    """
    if len(pattern) > PATTERN_BYTES_MAX:
        raise RedisError(
            f"ERR the pattern has {len(pattern):,} bytes, the limit is {PATTERN_BYTES_MAX:,}"
        )
    first, *others = _pieces(pattern)
    if not others:
        return lambda name: first.fullmatch(name) is not None
    *middle, last = others

    def match(name: bytes) -> bool:
        found = first.match(name)
        for piece in middle:
            found = found and piece.search(name, found.end())
        return bool(found and last.search(name, found.end()))

    return match


def _pieces(pattern: bytes) -> list[re.Pattern[bytes]]:
    """Split a pattern at ``*`` into regexes. The last regex is anchored at the name's end."""
    pieces = [b""]
    at = 0
    while at < len(pattern):
        one = pattern[at : at + 1]
        at += 1
        if one == b"*":
            if pieces[-1] or len(pieces) == 1:
                pieces.append(b"")
        elif one == b"?":
            pieces[-1] += b"."
        elif one == b"[":
            letters, at = _set_at(pattern, at)
            pieces[-1] += letters
        else:
            if one == b"\\" and at < len(pattern):
                one = pattern[at : at + 1]
                at += 1
            pieces[-1] += re.escape(one)
    pieces[-1] += rb"\Z"
    return [re.compile(piece, re.DOTALL) for piece in pieces]


def _set_at(pattern: bytes, at: int) -> tuple[bytes, int]:
    """Translate a glob's character class, such as ``[a-c]``, to a regex.

    `at` is the index after the ``[`` in `pattern`. An unclosed class extends to the end of the
    pattern. The two ends of a range can be in either order.

    Returns:
        The regex, and the index after the class.
    """
    negated = pattern[at : at + 1] == b"^"
    if negated:
        at += 1
    letters: set[int] = set()
    while at < len(pattern) and pattern[at] != ord("]"):
        if pattern[at] == ord("\\") and at + 1 < len(pattern):
            letters.add(pattern[at + 1])
            at += 2
        elif pattern[at + 1 : at + 2] == b"-" and at + 2 < len(pattern):
            first, last = sorted((pattern[at], pattern[at + 2]))
            letters.update(range(first, last + 1))
            at += 3
        else:
            letters.add(pattern[at])
            at += 1
    letters = letters ^ set(range(256)) if negated else letters
    inside = b"".join([b"\\x%02x" % letter for letter in sorted(letters)])
    regex = b"[" + inside + b"]" if letters else b"(?!)"  # an empty class matches nothing
    return regex, at + 1


def literal_prefix(pattern: bytes) -> bytes:
    """Return the literal prefix of a pattern, which every matching name starts with.

    >>> literal_prefix(b"user:*"), literal_prefix(b"*")
    (b'user:', b'')
    """
    found = re.match(rb"[^*?\[\\]*", pattern[:NAME_BYTES_MAX])  # the store's key limit
    return found.group() if found else b""
