"""Decode text files strictly, as UTF-8 or in the Unicode encoding that their first bytes show.

`json.detect_encoding` reads those bytes. Nothing in a file says which code page it has, and a wrong
guess would store wrong letters, so any other file is refused.
"""

import json


def decode_text(data: bytes) -> str:
    r"""Decode the content of a small file, without its byte-order mark and with ``\n`` line ends.

    Raises:
        UnicodeError: The text is not valid. The message names the line.
    """
    encoding = json.detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        raise UnicodeError(invalid_text(error, encoding)) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def invalid_text(error: UnicodeDecodeError, encoding: str, lines_before: int = 0) -> str:
    """Describe a decoding error, as in "not UTF-8: line 2 has the byte 0xFC".

    ``lines_before`` is the number of line ends before the bytes that were being decoded.
    """
    valid = error.object[: error.start].decode(error.encoding, errors="replace")
    line = lines_before + count_line_ends(valid) + 1
    name = encoding.upper().removesuffix("-SIG")
    return f"not {name}: line {line} has the byte 0x{error.object[error.start]:02X}"


def count_line_ends(text: str) -> int:
    """Count the line ends of a text that uses LF, CRLF or CR."""
    return text.count("\n") or text.count("\r")
