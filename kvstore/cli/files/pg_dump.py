r"""Find the tables in an SQL script of pg_dump.

The rows of a table follow a statement ``COPY schema.table (columns) FROM stdin;``, and end with the
line ``\.``. `kvstore.cli.files.postgres` splits them into cells. A function body, a comment or a
row can contain the same text, so the script is read from its beginning, and quotes are tracked.

A table is named ``schema.table``, without quotes, and the schema ``public`` may be omitted. Old
versions of pg_dump give the schema in ``SET search_path`` instead. With
``--load-via-partition-root``, a table has one ``COPY`` for each partition.
"""

import codecs
import re
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from kvstore.cli.files.source import ROW_BYTES_MAX, Line
from kvstore.errors import BadRequest

_QUOTED: Final = r'"(?:[^"]|"")*+"'
_NAME: Final = rf'(?:{_QUOTED}|[^\s"(),.;]++)'
_COPY: Final = re.compile(
    rf"COPY\s+(?:(?P<schema>{_NAME})\.)?(?P<table>{_NAME})\s*+"
    rf"(?:\((?P<columns>(?:{_NAME}|[\s,])*+)\))?\s*FROM\s+stdin\b"
    r"(?:\s+(?:WITH\s+)?DELIMITER\s+'(?P<delimiter>.)')?(?P<options>.*);",
    re.IGNORECASE,
)
_SEARCH_PATH: Final = re.compile(rf"SET search_path = ({_NAME})")
_OPENING: Final = re.compile(r"""--|/\*|['"]|(?<![\w$])\$(?!\d)\w*\$""")
"""Matches the beginning of a comment or of quoted text."""
_SCRIPT: Final = re.compile(
    r"(?:\s|--.*|\\.*)*+(?:SET .*;|BEGIN;|CREATE TABLE |COPY .* FROM stdin)"
)
_CLIENT_ENCODING: Final = re.compile(r"^SET client_encoding = '(\w+)';", re.MULTILINE | re.ASCII)
_CODECS: Final = {"BIG5": "cp950", "KOI8R": "koi8-r", "KOI8U": "koi8-u", "SJIS": "cp932"}
"""Python's names for encodings of PostgreSQL. WINnnn is cpnnn, and the other names are the same."""
_OF_PG_DUMPALL: Final = "-- PostgreSQL database cluster dump"


class Truncated(BadRequest):
    """The file ends within the rows of a table, in line ``number``."""

    def __init__(self, number: int, table: str) -> None:
        super().__init__(f"the file ends in the middle of the table {table!r}")
        self.number = number


class Copy(NamedTuple):
    """A ``COPY`` statement with its data."""

    table: str
    columns: list[str]
    delimiter: str
    options: str
    """Other options, such as ``WITH CSV``, which pg_dump itself never writes."""
    lines: Iterator[Line]
    """The lines of the rows. They are available until the next statement is read."""


def is_script(begin: str) -> bool:
    """Return whether a text begins like a dump: with an SQL statement, after any comments."""
    return _SCRIPT.match(begin) is not None


def declared_encoding(head: bytes) -> str | None:
    """Return the codec for the ``client_encoding`` that the first bytes of a script set.

    Return None for other files, for UTF-8, and if Python has no such codec, as for SQL_ASCII.
    """
    begin = head.decode("ascii", errors="replace")
    found = _CLIENT_ENCODING.search(begin)
    if found is None or not is_script(begin):
        return None
    name = found[1].upper()
    try:
        codec = codecs.lookup(_CODECS.get(name, name.replace("WIN", "cp"))).name
    except LookupError:
        return None
    return None if codec == "utf-8" else codec


def table_names(lines: Iterator[Line]) -> list[str]:
    """Return the names of the tables whose data a script has."""
    names: dict[str, None] = {}
    with suppress(Truncated):  # loading a table reports it
        for copy in _copies(lines):
            names[copy.table] = None
    return list(names)


def table_advice(tables: Collection[str]) -> str:
    """Return what to do about a script with these tables, if none of them was chosen."""
    if not tables:
        return (
            "It has no COPY ... FROM stdin: export the table as CSV, or run pg_dump without "
            "--inserts and --schema-only"
        )
    return f"Choose one of its tables with --table NAME: {', '.join(tables)}"


def copies_of(table: str, lines: Iterator[Line]) -> Iterator[Copy]:
    """Yield the ``COPY`` statements of one table.

    Raises:
        Truncated: The script is incomplete.
        BadRequest: The script lacks the table, or has it in another format.
    """
    spellings = {name.removeprefix("public.") for name in (table, _unquoted(table))}
    seen: dict[str, None] = {}
    for copy in _copies(lines):
        seen[copy.table] = None
        if copy.table not in spellings:
            continue
        if copy.options:
            raise BadRequest(
                f"cannot read the table {table!r}, because its COPY has the options "
                f"{copy.options!r:.80}: save its rows in a file of their own, and load that"
            )
        yield copy
    if spellings.isdisjoint(seen):
        raise BadRequest(f"the file has no data of a table {table!r}. {table_advice(seen)}")


def _copies(lines: Iterator[Line]) -> Iterator[Copy]:
    schema = "public"
    for number, sql in _sql_lines(lines):
        if sql.startswith(_OF_PG_DUMPALL):
            raise BadRequest(
                "pg_dumpall wrote this file, and its databases may have tables of the same name: "
                "dump one database with pg_dump"
            )
        if found := _SEARCH_PATH.match(sql):
            schema = found[1]
        elif found := _COPY.match(sql):
            qualified = f"{found['schema'] or schema}.{found['table']}"
            table = _unquoted(qualified).removeprefix("public.")
            columns = [_unquoted(name) for name in re.findall(_NAME, found["columns"] or "")]
            data = _data_lines(lines, number, table)
            yield Copy(table, columns, found["delimiter"] or "\t", found["options"].strip(), data)
            deque(data, maxlen=0)  # skip the rows that the caller has not read


def _data_lines(lines: Iterator[Line], copy_line: int, table: str) -> Iterator[Line]:
    r"""Yield the complete lines before ``\.``, and raise `Truncated` if that is missing."""
    last_complete = copy_line
    for number, line in lines:
        if line is not None and line.rstrip("\r\n") == "\\.":
            return
        if line is None or line.endswith(("\n", "\r")):
            last_complete = number
            yield number, line
    raise Truncated(last_complete + 1, table)


def _sql_lines(lines: Iterator[Line]) -> Iterator[tuple[int, str]]:
    """Yield the lines of a script, joining those that a quote or a comment spans."""
    sql = ""
    closing = ""
    for number, line in lines:
        if len(sql) < ROW_BYTES_MAX:
            sql += line or ""
        closing = _closing_after(line or "", closing)
        if not closing:
            yield number, sql
            sql = ""


def _closing_after(line: str, closing: str) -> str:
    """Return the text that ends the quote or comment which is open after ``line``, or "".

    ``closing`` is the result for the previous line. pg_dump escapes a quote by doubling it, which
    here closes the text and opens it again.
    """
    position = 0
    while (end := line.find(closing, position)) >= 0:
        opening = _OPENING.search(line, end + len(closing))
        if opening is None or opening[0] == "--":
            return ""
        closing = "*/" if opening[0] == "/*" else opening[0]
        position = opening.end()
    return closing


def _unquoted(name: str) -> str:
    return re.sub(_QUOTED, lambda quoted: quoted[0][1:-1].replace('""', '"'), name)
