"""Converts the names of locks, queues, limits, models and hash ring nodes to text.

Also tells URLs from paths, for the names of stores and backup folders.
"""

import re
from contextlib import suppress
from enum import Enum

Name = str | bytes | Enum


def plain_name[T](name: T) -> str | T:
    r"""Convert bytes or an enum member to text if possible. Return other names unchanged.

    >>> Task = Enum("Task", {"REPORT": "report", "BACKUP": 2})
    >>> plain_name(Task.REPORT), plain_name(b"report")
    ('report', 'report')
    >>> plain_name(42), plain_name(Task.BACKUP), plain_name(bytes([255]))  # these have no text
    (42, <Task.BACKUP: 2>, b'\xff')
    """
    content: object = name
    if isinstance(name, Enum):
        content = str.__str__(name) if isinstance(name, str) else name.value
    if type(content) is str:
        return content
    if isinstance(content, bytes | bytearray):
        with suppress(UnicodeDecodeError):
            return content.decode()
    return name


def name_text(name: object) -> str:
    """Convert the name of a lock, queue, model or similar to the string used in its store keys."""
    return f"{plain_name(name)}"


def former_text(name: object) -> str | None:
    """Return the string that earlier releases put into store keys for ``name``.

    ``name`` is the name of a lock, queue, model or similar. Returns None if the current release
    uses the same string (`name_text`). For example, earlier releases formatted a bytes name with
    its ``b'...'`` quoting, whereas a string name is stored as before:

    >>> former_text(b"report"), former_text("report")
    ("b'report'", None)
    """
    former = f"{name}"
    return None if former == name_text(name) else former


def is_url(location: object) -> bool:
    """Return whether ``location`` is text that begins with ``scheme://`` (RFC 3986).

    A single letter is a Windows drive. Check before converting to `Path`, which drops one slash.

    >>> is_url("s3://bucket/x"), is_url("kv+file:///data")
    (True, True)
    >>> is_url("./s3://bucket"), is_url("s3:/bucket"), is_url("12:30"), is_url("C://data")
    (False, False, False, False)
    """
    return isinstance(location, str) and bool(re.match(r"[A-Za-z][A-Za-z0-9+.-]+://", location))
