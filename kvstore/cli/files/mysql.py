r"""Split the exports of MySQL and MariaDB into rows and cells.

``SELECT ... INTO OUTFILE`` and ``mysql --batch`` put a backslash before a backslash, the delimiter
and the first character of the line end, wherever a value has them. By default they enclose nothing,
so a quote or a carriage return is a character like any other.

With ``ENCLOSED BY '"'``, every text is in quotes and every quote in a text has a backslash. Such a
file is CSV with escapes, which `kvstore.cli.files.tables` reads. The two forms differ only where a
cell begins with a quote. There, a row that only one form can have decides; without such a row, the
user is asked. Rows are never counted against each other.

``INTO OUTFILE`` writes NULL as ``\N``, but ``mysql --batch`` writes the word NULL, as it does for
that text. So the word is text if the export also has ``\N``, and otherwise the user is asked.
"""

import re
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain
from typing import Final, NamedTuple

from kvstore.cli.files.rows import fits
from kvstore.cli.files.source import (
    LOOK_AHEAD_LINES,
    ROW_BYTES_MAX,
    Line,
    Unreadable,
    check_length,
    look_ahead,
)
from kvstore.errors import BadRequest

NULL: Final = "\ud800"
"""The placeholder for MySQL's ``\\N`` (NULL). Decoded text never has this lone surrogate."""

_BARE_LF: Final = re.compile(r"(?<!\r)\n")
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)
_ESCAPED: Final = {"0": "\0", "b": "\b", "n": "\n", "r": "\r", "t": "\t", "Z": "\x1a", "N": NULL}
"""What these characters mean after a backslash; any other means itself."""
_QUOTED: Final = r'"(?:[^"\\]|\\.|"")*+"'
_NEVER_ENCLOSED: Final = re.compile(rf"-?[0-9.]*(?:e[-+]?[0-9]+)?|\\N|{NULL}|NULL")
"""Numbers and NULL, which ``OPTIONALLY ENCLOSED BY`` leaves without quotes."""
_UNCERTAIN_NULL: Final = (
    "mysql --batch writes NULL and the text 'NULL' alike; add --null-word null or --null-word text"
)


def with_csv_escapes(line: str) -> str:
    """Rewrite the backslash escapes in a line of a MySQL export, so that `csv` can decode them."""
    return _ESCAPE.sub(lambda escape: "\\" + _ESCAPED.get(escape[1], escape[1]), line)


def with_null_escapes(row: str, delimiter: str) -> str:
    r"""Write ``\N`` for each bare word NULL, which is not a text if texts are enclosed."""
    mark = re.escape(delimiter)
    cells = rf"{_QUOTED}|\\.|(?<![^{mark}])(NULL)(?![^{mark}\r\n])"
    return re.sub(cells, lambda cell: "\\N" if cell[1] else cell[0], row, flags=re.DOTALL)


class Record(NamedTuple):
    """One row of a MySQL export, which may span several lines."""

    lines: list[Line]
    text: str
    """The row without its line end."""
    is_complete: bool
    """Whether the row has a line end."""


def _records(lines: Iterable[Line], line_end: str) -> Iterator[Record]:
    """Group the lines of a MySQL export into rows.

    A row ends at the first ``line_end`` that is not escaped with a backslash, or as soon as it is
    longer than `ROW_BYTES_MAX`.
    """
    row: list[Line] = []
    texts: list[str] = []
    length = 0
    for line in lines:
        text = line[1]
        row.append(line)
        length += len(text or "")
        body = (text or "").removesuffix(line_end)
        is_escaped = (len(body) - len(body.rstrip("\\"))) % 2 == 1
        if text is None or length > ROW_BYTES_MAX or (body != text and not is_escaped):
            yield Record(row, "".join([*texts, body]), is_complete=True)
            row = []
            texts = []
            length = 0
        else:
            texts.append(text)
    if row:
        yield Record(row, "".join(texts), is_complete=False)


class Export:
    """A parser for a MySQL export with known columns and a known delimiter.

    Args:
        names: The names of the columns.
        delimiter: The character between cells.
    """

    def __init__(self, names: list[str], delimiter: str) -> None:
        self._names = names
        self._delimiter = delimiter
        mark = re.escape(delimiter)
        self._cell = re.compile(rf"((?:[^\\{mark}]++|\\.?)*+){mark}?", re.DOTALL)
        cell = f"(?:{_QUOTED}|{_NEVER_ENCLOSED.pattern})"
        self._enclosed_row = re.compile(rf"{cell}(?:{mark}{cell}){{{len(names) - 1}}}", re.DOTALL)
        self._opening_quote = re.compile(rf'(?:^|{mark})"')

    def fitting_lines(self, top: list[Line]) -> set[int]:
        """Return the line numbers of the rows that have one cell per column, in either form."""
        return self._lines_where(self._fits_any_form, top)

    def enclosed_lines(self, top: list[Line]) -> set[int]:
        """Return the line numbers of the rows that fit, and have quotes around every text."""
        return self._lines_where(self._is_enclosed_row, top)

    def _lines_where(self, test: Callable[[str], bool], top: list[Line]) -> set[int]:
        records = _records(top, self.line_end(top))
        return {number for record in records if test(record.text) for number, _ in record.lines}

    def line_end(self, top: list[Line]) -> str:
        """Return LF, CRLF or CR: the end of the rows in ``top``, the first lines of an export.

        A CR before an LF does not prove CRLF, because the CR may be the last character of a value.
        So it is CRLF only if every other LF lies inside a row that fits.
        """
        texts = [text for _, text in top if text]
        if texts and not any(text.endswith("\n") for text in texts):
            return "\r"
        records = list(_records(top, "\r\n"))
        if not any(record.is_complete for record in records):
            return "\n"
        if not records[-1].is_complete and records[-1].text.endswith("\n"):
            is_cut_in_value = len(top) == LOOK_AHEAD_LINES and len(records) > len(records[-1].lines)
            if not is_cut_in_value:
                return "\n"
            records.pop()
        with_lf = (record.text for record in records if _BARE_LF.search(record.text.lstrip("\n")))
        return "\r\n" if all(map(self._fits_any_form, with_lf)) else "\n"

    def unenclosed_rows(
        self,
        lines: Iterator[Line],
        note: Callable[[str], None],
        *,
        is_certain: bool,
        line_end: str,
        null_word: str | None,
    ) -> Generator[tuple[int, list[str] | str], None, Iterator[Line]]:
        """Parse a MySQL export, unless it turns out to have quotes around its texts.

        For each row, yield its first line number with either its cells or an error message.

        Args:
            lines: The lines below the header.
            note: Called with a remark about a carriage return that is kept.
            is_certain: Whether the user has said that no cells are enclosed.
            line_end: The row terminator, or an empty string to detect it.
            null_word: What the user has said that the word NULL means: "null" or "text".

        Returns:
            The remaining lines, which the caller must parse as enclosed. Empty if all were parsed.

        Raises:
            Unreadable: The rows do not show whether their quotes enclose the texts.
        """
        top, lines = look_ahead(lines, LOOK_AHEAD_LINES)
        line_end = line_end or self.line_end(top)
        has_quote = any(self._opening_quote.search(text or "") for _, text in top)
        has_null_escape = any(self._has_null_escape(each) for each in _records(top, line_end))
        has_text = False
        is_noted = False
        records = _records(lines, line_end)
        while (record := next(records, None)) is not None:
            if not is_certain and (has_quote or self._opening_quote.search(record.text)):
                top, lines = look_ahead(chain(record.lines, lines), LOOK_AHEAD_LINES)
                if any(self._needs_enclosure(each, line_end) for each in _records(top, line_end)):
                    return lines
                if not has_text and not self._rules_out_enclosure(top, line_end):
                    return self._fully_enclosed(top, lines, line_end)
                is_certain = True
                records = _records(lines, line_end)
                continue
            has_text = has_text or self._has_text(record.text)
            if line_end == "\n" and record.text.endswith("\r") and not is_noted:
                is_noted = True
                note(f"the carriage return that ends line {record.lines[-1][0]} is part of a value")
            has_null_escape = has_null_escape or self._has_null_escape(record)
            cells = self._cells(record)
            if isinstance(cells, list) and "NULL" in cells:
                if null_word == "null":
                    cells = [NULL if cell == "NULL" else cell for cell in cells]
                elif null_word is None and not has_null_escape:
                    cells = _UNCERTAIN_NULL
            yield record.lines[0][0], cells
        return iter(())

    def _has_null_escape(self, record: Record) -> bool:
        return "\\N" in record.text and "\\N" in self._split(record.text)

    def _rules_out_enclosure(self, top: list[Line], line_end: str) -> bool:
        """Return whether a whole row has a text that no pair of quotes encloses."""
        records = list(_records(top, line_end))
        text = "".join(f"{record.text}\n" for record in records)
        position = 0
        enclosed_until = 0
        for record in records:
            # With ESCAPED BY '', a line end in quotes has no backslash, so a row spans records.
            row = self._enclosed_row.match(text, position) if position >= enclosed_until else None
            if row is not None and text[row.end()] == "\n":
                enclosed_until = row.end() + 1
            if position >= enclosed_until and (
                self._has_text(record.text)
                or (record.is_complete and self._has_stray_quote(record))
            ):
                return True
            position += len(record.text) + 1
        return False

    def _has_stray_quote(self, record: Record) -> bool:
        cells = self._split(record.text)
        return fits(cells, self._names) and any(
            cell.startswith('"') and not re.fullmatch(_QUOTED, cell, re.DOTALL) for cell in cells
        )

    def _fully_enclosed(
        self, top: list[Line], lines: Iterator[Line], line_end: str
    ) -> Iterator[Line]:
        """Yield the lines of an export that fits both forms, provided that its rows are all quoted.

        That is what ``ENCLOSED BY`` writes without ``OPTIONALLY``. Quotes around only some columns,
        as in ``1,"dark"``, may as well be part of the values.
        """
        for record in _records(top, line_end):
            self._check_quoted(record)
        for record in _records(lines, line_end):
            self._check_quoted(record)
            yield from record.lines

    def _check_quoted(self, record: Record) -> None:
        is_row = self._fits(record.text) and self._split(record.text) != self._names
        if is_row and (not record.text.startswith('"') or self._has_text(record.text)):
            raise Unreadable(
                f"line {record.lines[0][0]}: cannot tell whether the quotes of this export are part"
                " of its values. Add --enclosed if it was written with ENCLOSED BY, or else "
                "--not-enclosed"
            )

    def _needs_enclosure(self, record: Record, line_end: str) -> bool:
        """Return whether a row shows that a MySQL export quotes its cells (``ENCLOSED BY``).

        False means that this row is not enough to decide.
        """
        if '"' not in record.text:
            return False
        # Without ENCLOSED BY, MySQL does not escape quotes, and it does escape line ends in values.
        if '"' in _ESCAPE.findall(record.text) or line_end[0] in _ESCAPE.sub("", record.text):
            return True
        # It also escapes delimiters in values, so a wrong cell count suggests a quoted delimiter.
        if record.is_complete and not self._fits(record.text):
            return True
        # A doubled quote is how CSV escapes a quote inside a quoted cell. Ignore this sign if the
        # delimiter is a tab, which suggests MySQL's default, unquoted format.
        return self._delimiter != "\t" and any(
            '""' in cell[1:-1] and re.fullmatch(_QUOTED, cell) for cell in self._split(record.text)
        )

    def _is_enclosed_row(self, text: str) -> bool:
        return '"' in text and self._enclosed_row.fullmatch(text) is not None

    def _fits(self, text: str) -> bool:
        return fits(self._split(text), self._names)

    def _fits_any_form(self, text: str) -> bool:
        return self._fits(text) or self._is_enclosed_row(text)

    def _has_text(self, text: str) -> bool:
        """Return whether the row ``text`` has a string value that is not enclosed in quotes.

        Such a value suggests that the MySQL export was made without ``ENCLOSED BY``. The header
        row, and a row with the wrong number of cells, give False.
        """
        cells = self._split(text)
        is_row = fits(cells, self._names) and cells != self._names
        # Numbers and NULL do not count: MySQL can leave them unquoted even if it quotes strings.
        return is_row and not all(
            cell.startswith('"') or _NEVER_ENCLOSED.fullmatch(cell.strip()) for cell in cells
        )

    def _split(self, text: str) -> list[str]:
        """Split a row of a MySQL export into cells, without decoding its backslash escapes."""
        if "\\" not in text:
            return text.split(self._delimiter)
        return self._cell.findall(f"{text}{self._delimiter}")[:-1]

    def _cells(self, record: Record) -> list[str] | str:
        try:
            for _, line in record.lines:
                check_length(line)
        except BadRequest as error:
            return str(error)
        if len(record.text) >= ROW_BYTES_MAX - 1:
            return f"the row is longer than {ROW_BYTES_MAX:,} characters"
        if "\\" not in record.text:
            return self._split(record.text)
        if _ESCAPE.sub("", record.text).endswith("\\"):
            return "the file ends after a backslash"
        return [
            _ESCAPE.sub(lambda escape: _ESCAPED.get(escape[1], escape[1]), cell)
            for cell in self._split(record.text)
        ]
