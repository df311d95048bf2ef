"""Decoding the target of a request line, exactly once.

A key may hold any byte: slashes, ``..``, ``//``, ``%2F``. So a key is never treated as a path. The
target is used as it was sent, before any library tidied it up: dots are not resolved, slashes not
merged, and ``%2e`` is a dot that was meant. Percent-decoding happens once, here. An invalid escape
is an error, because a guess would store the value under another key. Browsers resolve
the keys ``.`` and ``..`` however they are written, so a path without a key may have ``?key=``.

In the query ``+`` is a space, as in every form encoder (WHATWG URL,
"application/x-www-form-urlencoded"); in a key it is a plus. A parameter that is unknown or given
twice is an error: a mistyped ``tll=60`` must not store a value for ever.
"""

import re
from collections.abc import Collection
from typing import Final
from urllib.parse import unquote_to_bytes

from kvstore.http.problems import ProblemError

KV_PREFIX: Final = "/v1/kv/"
"""The path before a key. The rest of the path is the key, percent-encoded."""

_BAD_ESCAPE: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_SECONDS: Final = re.compile(r"[0-9]{1,12}(\.[0-9]{1,20})?([eE][+-]?[0-9]{1,3})?", re.ASCII)
"""A decimal number with an optional exponent. Go sends 30 days as 2.592e+06."""
_ABSOLUTE: Final = re.compile(r"https?://[^/?]*", re.IGNORECASE)


def split_target(target: str) -> tuple[str, str]:
    """Split the URL in an HTTP request line into path and query, both still percent-encoded.

    If the URL is absolute, as proxies send it, its scheme and host are dropped (RFC 9112, 3.2.2).

    Raises:
        ProblemError: the URL contains a fragment (``#``), which is not valid in a request.
    """
    if "#" in target:
        raise ProblemError("bad-http", "A '#' in the request line must be written as %23.")
    if not target.startswith("/"):
        target = _ABSOLUTE.sub("", target, count=1)
        if not target or target.startswith("?"):
            target = f"/{target}"
    path, _, query = target.partition("?")
    return path, query


def decode_percent(text: str, what: str, slug: str) -> bytes:
    """Decode percent-encoded text to bytes. Unescaped characters are kept, even if not ASCII.

    Args:
        text: The text to decode.
        what: What the error message calls the text, such as "The key".
        slug: The type of the error to raise, such as "bad-key".

    Raises:
        ProblemError: a ``%`` is not followed by two hexadecimal digits.
    """
    if "%" not in text:
        return text.encode("utf-8", "surrogateescape")
    bad = _BAD_ESCAPE.search(text)
    if bad is not None:
        at = bad.start()
        raise ProblemError(
            slug, f"{what} holds {text[at : at + 3]!r}, which is not an escape: write '%' as %25."
        )
    return unquote_to_bytes(text.encode("utf-8", "surrogateescape"))


class Query(dict[str, bytes]):
    """A request's query parameters, as a mapping from name to percent-decoded bytes.

    Args:
        text: The URL's query string, still percent-encoded.
        known: The parameter names that the requested route supports.

    Raises:
        ProblemError: a parameter is unknown or repeated, or has invalid percent-encoding.
    """

    def __init__(self, text: str, known: Collection[str]) -> None:
        super().__init__()
        for part in text.split("&") if text else ():
            if not part:
                continue
            raw_name, _, raw_value = part.replace("+", " ").partition("=")
            name = decode_percent(raw_name, "The query", "bad-parameter").decode(errors="replace")
            if name not in known:
                allowed = ", ".join(sorted(known)) or "none"
                raise ProblemError(
                    "bad-parameter", f"{name!r:.80} is not a parameter here (possible: {allowed})."
                )
            if name in self:
                raise ProblemError("bad-parameter", f"{name!r} is given twice.")
            self[name] = decode_percent(raw_value, f"{name!r}", "bad-parameter")

    def text(self, name: str, default: str = "") -> str:
        """Return a parameter as text.

        Raises:
            ProblemError: it is not UTF-8.
        """
        value = self.get(name)
        if value is None:
            return default
        try:
            return value.decode()
        except UnicodeDecodeError:
            raise ProblemError("bad-parameter", f"{name!r} is not UTF-8.") from None

    def integer(self, name: str, default: int, *, least: int, most: int) -> int:
        """Return a parameter as a whole number.

        Raises:
            ProblemError: it is not an integer, or out of bounds.
        """
        if name not in self:
            return default
        text = self.text(name).strip()
        if re.fullmatch(r"[+-]?[0-9]{1,20}", text, re.ASCII) and least <= int(text) <= most:
            return int(text)
        raise ProblemError(
            "bad-parameter",
            f"{name!r} is {text!r:.40}; it must be a whole number from {least} to {most}.",
        )

    def seconds(self, name: str, default: float, *, most: float) -> float:
        """Return the parameter `name` as a number of seconds, or `default` if it is absent.

        Raises:
            ProblemError: the value is not a number, is zero or negative, or exceeds `most`.
        """
        if name not in self:
            return default
        text = self.text(name)
        if _SECONDS.fullmatch(text) and 0 < float(text) <= most:
            return float(text)
        raise ProblemError(
            "bad-parameter",
            f"{name!r} is {text!r:.40}; it must be a number of seconds over 0, up to {most:.15g}.",
        )

    def is_set(self, name: str) -> bool:
        """Return whether a parameter is 1 or true. If it is absent, it counts as 0.

        Raises:
            ProblemError: it is not 0, 1, false or true.
        """
        return self.choice(name, "0", ("0", "false", "1", "true")) in ("1", "true")

    def choice(self, name: str, default: str, allowed: Collection[str]) -> str:
        """Return a parameter that must be one of a few words.

        Raises:
            ProblemError: it is another word.
        """
        text = self.text(name, default)
        if text in allowed:
            return text
        raise ProblemError(
            "bad-parameter", f"{name!r} is {text!r:.40}; it must be one of {', '.join(allowed)}."
        )


NO_QUERY: Final = Query("", ())
"""Shared empty query, for requests without a query string."""
