"""Decode text files in the encodings in which editors, Windows and spreadsheets save them.

A file's encoding is certain in three cases: it begins with a byte-order mark, it has the zero bytes
of UTF-16 text, or all of it is valid UTF-8. Otherwise it is in one of many code pages, and nothing
in the file says which. Libraries that guess by letter frequencies are often wrong for short texts,
such as names in a table, and a wrong guess silently stores wrong letters. So this module refuses
the file instead, and shows how it would read in the most common code pages. A person sees at once
which of them is right.
"""

from __future__ import annotations

import codecs
import re
import unicodedata
from itertools import islice
from typing import IO, Final

_BYTE_ORDER_MARKS: Final = (  # UTF-32 first: its mark begins with that of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)
HEAD_BYTES: Final = 1_024
"""Number of bytes from the beginning of a file that `marked_encoding` needs."""

_USUAL_CODE_PAGE: Final = "windows-1252"
"""Offered even if its words look odd: it is the most common one, and also reads Latin-1."""
_OTHER_CODE_PAGES: Final = (
    *("windows-1250", "windows-1251", "windows-1253", "windows-1254"),
    *("shift_jis", "gb18030", "big5", "euc_kr", "mac_roman", "cp850"),
)
_PLAUSIBLE_SYMBOLS: Final = frozenset("°±²³¹¼½¾×÷®©™")
"""Symbols that are plausible in ordinary text, as in 21 °C, m² and Acme®. Currency symbols are
recognised by their Unicode category instead."""
_READINGS_MAX: Final = 6
_WORDS_MAX: Final = 4
_WORD: Final = re.compile(rb"[\w.'\x80-\xff-]+")
_WORD_BYTES_MAX: Final = 100
_SAMPLE_BYTES: Final = 1 << 16
_CHUNK_BYTES: Final = 1 << 20


class UnknownEncoding(UnicodeError):
    """The bytes are not valid UTF-8, and nothing says which encoding they have.

    Attributes:
        line: The first line that is not valid UTF-8, counted from 1.
        readings: The plausible encodings, each with sample words of the file decoded in it.
    """

    def __init__(self, line: int, byte: int, readings: dict[str, str]) -> None:
        super().__init__(f"not UTF-8: line {line} has the byte 0x{byte:02X}")
        self.line = line
        self.readings = readings


def marked_encoding(head: bytes) -> str | None:
    """Detect an encoding from the byte-order mark at the start of a file; None if undecided.

    UTF-16 without a mark is recognised by its zero bytes, which no other text has.
    """
    for mark, encoding in _BYTE_ORDER_MARKS:
        if head.startswith(mark):
            return encoding
    head = head[:HEAD_BYTES]
    even_zeros = head[0::2].count(0)
    odd_zeros = head[1::2].count(0)
    if odd_zeros > len(head) / 4 and not even_zeros:
        return "utf-16-le"
    if even_zeros > len(head) / 4 and not odd_zeros:
        return "utf-16-be"
    return None


def find_encoding(file: IO[bytes]) -> str:
    """Detect a text file's encoding, and rewind the file.

    Unless its first bytes show the encoding, the whole file is read to check that it is UTF-8.

    Raises:
        UnknownEncoding: The text is not UTF-8, and has no byte-order mark.
    """
    file.seek(0)
    try:
        marked = marked_encoding(file.read(HEAD_BYTES))
        if marked is not None:
            return marked
        file.seek(0)
        decoder = codecs.getincrementaldecoder("utf-8")()
        lines = 0
        while True:
            chunk = file.read(_CHUNK_BYTES)
            try:
                decoder.decode(chunk, final=not chunk)
            except UnicodeDecodeError as error:
                more = file.read(_CHUNK_BYTES)
                raise _unknown_encoding_error(error.object + more, error.start, lines) from None
            if not chunk:
                return "utf-8"
            lines += _count_lines(chunk)
    finally:
        file.seek(0)


def decode_text(data: bytes) -> str:
    r"""Decode the content of a small file, without its byte-order mark and with ``\n`` line ends.

    Raises:
        UnknownEncoding: The text is not UTF-8, and has no byte-order mark.
        UnicodeDecodeError: The text was detected as UTF-16 or UTF-32, but is not valid.
    """
    encoding = marked_encoding(data[:HEAD_BYTES])
    try:
        text = data.decode(encoding or "utf-8")
    except UnicodeDecodeError as error:
        if encoding is not None:
            raise
        raise _unknown_encoding_error(data, error.start, 0) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _unknown_encoding_error(data: bytes, at: int, lines_before: int) -> UnknownEncoding:
    line = lines_before + _count_lines(data[:at]) + 1
    sample = data[max(0, at - _SAMPLE_BYTES) : at + _SAMPLE_BYTES]
    return UnknownEncoding(line, data[at], readings(sample))


def _count_lines(data: bytes) -> int:
    return data.count(b"\n") or data.count(b"\r")


def readings(data: bytes) -> dict[str, str]:
    r"""Show how ``data`` would read in each plausible encoding, so that a user can choose one.

    The result maps each encoding to a few non-ASCII words of ``data``, decoded with it.

    If the non-ASCII part of ``data`` is mostly valid UTF-8, the text counts as damaged UTF-8, and
    the result has only "utf-8".

    In this example, three encodings are plausible, and each gives the name a different last letter:

    >>> readings("id,name\n1,Zoë\n".encode("windows-1252"))
    {'windows-1252': 'Zoë', 'mac_roman': 'ZoÎ', 'cp850': 'ZoÙ'}
    """
    others = (word for word in _WORD.findall(data) if not word.isascii())
    words = list(dict.fromkeys(w for w in others if len(w) <= _WORD_BYTES_MAX))[:_WORDS_MAX]
    valid = data.decode(errors="ignore")
    non_ascii_count = sum(not char.isascii() for char in valid)
    invalid_bytes = len(data) - len(valid.encode())
    if 2 * non_ascii_count > invalid_bytes:
        return {"utf-8": ", ".join(word.decode(errors="replace") for word in words)}
    found = {_USUAL_CODE_PAGE: b", ".join(words).decode(_USUAL_CODE_PAGE, errors="replace")}
    for encoding in _OTHER_CODE_PAGES:
        try:
            texts = [word.decode(encoding) for word in words]
        except UnicodeDecodeError:
            continue
        text = ", ".join(texts)
        if text not in found.values() and all(map(_is_word, texts)):
            found[encoding] = text
    return dict(islice(found.items(), _READINGS_MAX)) if words else {}


def _is_word(text: str) -> bool:
    """Whether `text` looks like a real word, rather than one decoded with the wrong code page.

    Its non-ASCII characters must be letters, punctuation or currency signs, except for at most one
    character from `_PLAUSIBLE_SYMBOLS`. It must not mix Latin, Greek and Cyrillic letters.
    """
    others = [char for char in text if not char.isascii() and char not in _PLAUSIBLE_SYMBOLS]
    kinds = {unicodedata.category(char) for char in others}
    scripts = {unicodedata.name(char, "").partition(" ")[0] for char in text if char.isalpha()}
    return (
        sum(map(text.count, _PLAUSIBLE_SYMBOLS)) < 2
        and all(kind[0] in "LMP" or kind == "Sc" for kind in kinds)
        and len(scripts & {"LATIN", "GREEK", "CYRILLIC"}) < 2
    )
