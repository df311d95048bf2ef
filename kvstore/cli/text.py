"""Keys and values as text: in the arguments of commands, and in their output."""

import os
import sys
from typing import Any

import click

from kvstore.cli.output import is_terminal
from kvstore.client import LargeValue
from kvstore.client.scanning import ScanPage
from kvstore.common.units import human_bytes
from kvstore.values.json import dump_json

VALUE_SHOWN_MAX = 80
"""Maximum number of characters of a value that a table shows on a terminal."""

_CONTROL_CHARACTERS = {code: repr(chr(code))[1:-1] for code in (*range(32), *range(127, 160))}
"""Escapes for tables, so that each key and value stays in its line."""


def key_argument(text: str) -> str | bytes:
    """Convert a command-line argument to a key: text, or its raw bytes if they are not text."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return os.fsencode(text)
    return text


def write_line(line: bytes) -> None:
    """Write a line to stdout as bytes, which a pipe gets whatever the locale."""
    sys.stdout.buffer.write(line + b"\n")


def is_text(value: bytes) -> bool:
    """Whether bytes are text without control characters other than blanks and line ends."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return False
    return not any(ord(char) in _CONTROL_CHARACTERS and not char.isspace() for char in text)


def shown(key: str | bytes) -> str:
    """Format a key for display in a table."""
    return key.translate(_CONTROL_CHARACTERS) if isinstance(key, str) else repr(key)


def preview(value: Any, *, whole: bool) -> str:
    """Format a value as one line of a table. A terminal gets only its start, unless ``whole``."""
    if isinstance(value, LargeValue):
        return f"({human_bytes(value.size)})"
    text = shown(value if isinstance(value, str) else dump_json(value).decode())
    if whole or len(text) <= VALUE_SHOWN_MAX or not is_terminal():
        return text
    return f"{text[: VALUE_SHOWN_MAX - 3]}..."


def report_unreadable(page: ScanPage) -> None:
    """Print an error to stderr for each key of the page whose value cannot be read."""
    for error in page.errors.values():
        click.echo(f"kvstore: left out: {error}", err=True)
