"""Read rows from CSV files, as people and spreadsheets save them.

The columns that an import needs are known: ``key`` and ``value``, or the one of ``--key``. So the
header is the first row that has this column, and the delimiter is the one that separates it from
the others. That is certain, unlike statistics on the characters of a sample (as in `csv.Sniffer`),
which choose a wrong delimiter for many small tables. If no delimiter gives the column, the file is
refused.

Other habits of spreadsheets and people are read as a person would read them:

- a first line ``sep=;`` names the delimiter,
- lines above the header are a title if they have fewer cells than the header,
- empty columns without a name, and rows without content, are not part of the table,
- if blanks follow the delimiters of the header (``id, name``), they belong to the delimiters, and
  if blanks fill up its columns (``id  ,name``), they belong to no cell,
- a first column without a name that numbers the rows, as pandas and R write it, is left out,
- a row that repeats the header is left out: two files were joined,
- ``="00123"`` is the text 00123, which a spreadsheet would else take for a number,
- the rules and the count of rows that psql and other database shells print are no rows.

In CSV a backslash is a character like any other; MySQL escapes with it. Most rows do not show which
is meant, so only ``--format mysql`` reads all of them that way (`kvstore.cli.files.mysql`). Without
it, this is tried for a row that has a backslash before a quote and makes no sense as CSV.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from itertools import islice, zip_longest
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvstore.cli.files.delimiters import DELIMITERS, find_delimiter
from kvstore.cli.files.mysql import NULL, Export, with_csv_escapes
from kvstore.cli.files.rows import (
    ENTRY_FIELDS,
    BadRow,
    Shape,
    extra_fields,
    listed,
    make_row,
)
from kvstore.cli.files.source import ROW_BYTES_MAX, Undecodable, check_text, numbered_lines
from kvstore.errors import BadRequest
from kvstore.json_values import load_json_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from kvstore.cli.files.rows import AnyRow
    from kvstore.cli.files.source import Line, Source

_HEADER_LINES_MAX: Final = 50
"""Number of lines searched for the header. Titles above a table have only a few lines."""
_DELIMITER_LINE: Final = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_TEXT_FORMULA: Final = re.compile(r'="((?:[^"]|"")*)"')
_ROW_NUMBER: Final = re.compile(r"\d+(\.0+)?")
_RULE: Final = re.compile(r"[-+|:= ]*---[-+|:= ]*|-+\+[-+]+|(\| ?:?-+:? ?)+\|")
_ROW_COUNT: Final = re.compile(r"\(\d+ \w+( affected)?\)|\d+ rows? in set( \(.*\))?")
"""Matches a database shell's row count, such as "(3 rows)". psql translates the word "rows"."""
_DELIMITER_NAMES: Final = {"\\t": "\t", "tab": "\t"}
_ENTRY_COLUMNS: Final = ENTRY_FIELDS | {"json", "exact_key"}


class Options(NamedTuple):
    """The options of `kvstore load` that describe the file. None means to detect the setting."""

    form: str | None = None
    encoding: str | None = None
    delimiter: str | None = None
    columns: str | None = None
    """The names of the columns of a table without a header, with commas between them."""
    enclosed: bool | None = None
    """Whether an export of MySQL has quotes around its texts."""
    keep_null: bool = False
    """Whether NULL in an export of MySQL becomes null, instead of an empty text."""


class Header(NamedTuple):
    """The layout of a CSV-like input file: its column names, and how its cells are separated."""

    names: list[str]
    """The columns' names. An empty name stands for a column that is not part of the table."""
    delimiter: str
    has_blanks: bool
    """Whether blanks follow the delimiters."""
    is_padded: bool
    """Whether cells are padded with spaces to align the columns."""
    begin: int
    """Lines of the file before the header."""
    end: int
    """Lines of the file up to the header's end."""
    is_escaped: bool = False
    """Whether a backslash is an escape character, as in MySQL exports."""


def read_table(
    source: Source, shape: Shape, options: Options, note: Callable[[str], None]
) -> Iterator[AnyRow]:
    """Find the header of a table, and return the rows below it.

    Args:
        source: The file.
        shape: How rows become keys and values.
        options: What the user has said about the file.
        note: Called with a remark about lines that are not stored.

    Raises:
        BadRequest: There is no header with the wanted columns, or the delimiter is not certain.
    """
    lines = numbered_lines(source.text(options.encoding))
    delimiter = options.delimiter
    escaped = options.form == "mysql"
    csv.field_size_limit(ROW_BYTES_MAX)
    if delimiter is not None:
        delimiter = _DELIMITER_NAMES.get(delimiter.lower(), delimiter)
        if len(delimiter) != 1 or delimiter in '"\r\n':
            raise BadRequest(f"--delimiter must be one character or 'tab', not {delimiter!r}")

    def rows_below(header: Header, line_end: str = "") -> Iterator[AnyRow]:
        if escaped:
            header = header._replace(is_escaped=True)
            cells = _mysql_cells(lines, header, options, note, line_end)
        else:
            cells = _cells(_Lines(lines), header, note)
        return _rows(cells, header.names, *_columns(header, shape), note)

    if options.columns is not None:
        names = _given_names(options.columns, shape)
        if delimiter is None:
            delimiter, lines = find_delimiter(lines, names, source, note, mysql=escaped)
        return rows_below(
            Header(names, delimiter, has_blanks=False, is_padded=False, begin=0, end=0)
        )
    above: list[str] = []
    for number, line in islice(lines, _HEADER_LINES_MAX):
        try:
            above.append(check_text(line))
        except BadRequest as error:
            raise BadRequest(f"line {number}: {error}") from None
        if number == 1 and (named := _DELIMITER_LINE.fullmatch(above[0])) is not None:
            delimiter = delimiter or named[1]
            above[0] = ""
        delimiters = DELIMITERS if delimiter is None else [delimiter]
        headers = (_find_header(above, candidate, shape.wanted) for candidate in delimiters)
        found = [header for header in headers if header is not None]
        if found:
            header = max(found, key=lambda header: len(header.names))
            titles = [title.strip() for title in above[: header.begin] if title.strip()]
            if titles:
                note(
                    f"the table begins in line {header.begin + 1}, below {', '.join(titles)!r:.200}"
                )
            is_mysql_batch = header.delimiter == "\t" and "\r" not in above[-1]
            return rows_below(header, "\n" if is_mysql_batch else "")
    if not any(map(str.strip, above)):
        return iter(())
    raise BadRequest(_no_header(above, delimiter, shape))


def _given_names(columns: str, shape: Shape) -> list[str]:
    """Parse the comma-separated names of ``--columns``, and check that the key column is there."""
    names = [name.strip() for name in columns.split(",")]
    if _match(shape.wanted, names) is None:
        raise BadRequest(f"--columns must name the column {shape.wanted!r}, not only {columns!r}")
    return names


def has_header(lines: list[str], shape: Shape) -> bool:
    """Return whether ``lines`` begin with a table header that names the key column."""
    begin = lines[:_HEADER_LINES_MAX]
    return any(_find_header(begin, delimiter, shape.wanted) for delimiter in DELIMITERS)


def _find_header(lines: list[str], delimiter: str, wanted: str) -> Header | None:
    """Find a table's header: the first row that has a cell named ``wanted``.

    Return None if there is no such row. Also return None if a row above it has at least as many
    non-empty cells, because only short title lines are expected above a header.
    """
    widest = 0
    begin = 0
    while begin < len(lines):
        reader = csv.reader(lines[begin:], delimiter=delimiter, skipinitialspace=True, strict=True)
        try:
            cells = next(reader)
        except csv.Error:
            # A title with odd quotes, or a header whose last line is still to be read.
            begin += 1
            continue
        names = [name.strip() for name in cells]
        end = begin + reader.line_num
        width = sum(map(bool, names))
        if _match(wanted, names) is not None:
            row = "".join(lines[begin:end])
            has_blanks = 0 < row.count(delimiter) == row.count(f"{delimiter} ")
            is_padded = any(cell != cell.rstrip() for cell in cells[:-1] or cells)
            header = Header(names, delimiter, has_blanks, is_padded, begin, end)
            return header if widest < width or not begin else None
        widest = max(widest, width)
        begin = end
    return None


def _match(wanted: str, names: list[str]) -> str | None:
    """Find a column by its exact name, or else by a unique case-insensitive match."""
    if wanted in names:
        return wanted
    found = [name for name in names if name.casefold() == wanted.casefold()]
    return found[0] if len(found) == 1 else None


def _no_header(lines: list[str], delimiter: str | None, shape: Shape) -> str:
    """Return the error message for a table that lacks the required column ``shape.wanted``.

    The message quotes the table's first row, and suggests options that may help.
    """
    first = next(line for line in lines if line.strip())
    likely = delimiter or max(DELIMITERS, key=first.count)
    names = [name.strip() for name in next(csv.reader([first], delimiter=likely))]
    found = f"its first row is {', '.join(names)!r:.200}"
    if shape.key_field is None:
        found += "; add --key COLUMN with the column of the keys, to store whole rows under them"
    found += "; if this is no header but data, name the columns: --columns key,value"
    if delimiter is None and len(names) == 1:
        found += "; if another character separates its cells, add --delimiter"
    return f"the table has no column {shape.wanted!r}; {found}"


def _columns(header: Header, shape: Shape) -> tuple[Header, Shape]:
    """Validate the header, and normalize the names of known columns, such as "Expires At"."""
    names = header.names
    counts = Counter(name for name in names if name)
    twice = [name for name, count in counts.items() if count > 1]
    if twice:
        raise BadRequest(f"the header has the column {twice[0]!r} twice")
    if shape.key_field is not None:
        return header, shape._replace(key_field=_match(shape.key_field, names))
    usual = {name: re.sub(r"[\s-]+", "_", name.lower()) for name in names}
    names = [usual[name] if usual[name] in _ENTRY_COLUMNS else name for name in names]
    extra = [name for name in names if name and name not in _ENTRY_COLUMNS]
    if "value" not in names and "json" not in names:
        raise BadRequest(
            "there is no column 'value'; to store each row as a whole, add --key key "
            f"(the columns are {listed([name for name in names if name])})"
        )
    if "value" in names and "json" in names:
        raise BadRequest("the columns 'value' and 'json' exclude each other")
    if extra:
        raise BadRequest(extra_fields(extra))
    return header._replace(names=names), shape


def _rows(
    rows: Iterator[tuple[int, list[str] | str]],
    title: list[str],
    header: Header,
    shape: Shape,
    note: Callable[[str], None],
) -> Iterator[AnyRow]:
    """Convert the parsed lines below a table's header to the rows to import.

    Each item of ``rows`` is a line number with either its cells or an error message. Empty rows,
    table borders and repeats of the header are skipped. ``title`` has the column names as written
    in the file, to recognise such repeats.
    """
    has_numbers = header.names[0] == "" and any(header.names)
    has_rule = False
    for number, cells in rows:
        if isinstance(cells, str):
            yield BadRow(number, cells)
        elif number == header.end + 1 and _is_rule(cells, header):
            has_rule = True
        elif len(cells) == 1 and (has_rule or len(title) > 1) and _is_frame(cells[0], header):
            continue
        elif [cell.strip() for cell in cells] == title:
            note(f"line {number} repeats the header, and is left out")
        elif any(map(str.strip, cells)):  # rows without content are not part of the table
            if has_numbers and _ROW_NUMBER.fullmatch(cells[0].strip()):
                cells[0] = ""  # the number of the row
            try:
                yield make_row(number, _fields(cells, header, shape), shape)
            except BadRequest as error:
                yield BadRow(number, str(error))


def _is_rule(cells: list[str], header: Header) -> bool:
    """Return whether these cells are a separator line under the header, such as ``---+---``."""
    is_drawn = header.is_padded or header.delimiter == "|"
    return is_drawn and _RULE.fullmatch(header.delimiter.join(cells)) is not None


def _is_frame(line: str, header: Header) -> bool:
    """Return whether a line is a horizontal table border, or a footer such as "(3 rows)"."""
    is_rule = len(header.names) > 1 and _RULE.fullmatch(line)
    return bool(is_rule or _ROW_COUNT.fullmatch(line))


def _fields(cells: list[str], header: Header, shape: Shape) -> dict[str, Any]:
    """Convert the cells of a table row to a dict by column name.

    Raises:
        BadRequest: A non-empty cell has no column name, or the row lacks a named column's cell.
    """
    names = header.names
    if header.is_padded:
        cells = [cell.strip() for cell in cells]
    if not header.is_escaped and any(cell.startswith('="') for cell in cells):
        texts = map(_TEXT_FORMULA.fullmatch, cells)
        cells = [t[1].replace('""', '"') if t else c for t, c in zip(texts, cells, strict=True)]
    fields: dict[str, Any] = dict(zip(names, cells, strict=False))
    if len(cells) != len(names) or "" in fields:
        if any(names[len(cells) :]):
            raise BadRequest(
                f"the header has {len(names)} columns, but this row has {len(cells)} cells"
            )
        for cell, name in zip_longest(cells, names, fillvalue=""):
            if cell.strip() and not name:
                raise BadRequest(f"the cell {cell!r:.40} has no column in the header")
        fields.pop("", None)
    if header.is_escaped and NULL in cells:
        fields = {name: None if cell == NULL else cell for name, cell in fields.items()}
    if shape.key_field is None:
        if "json" in fields:
            text = fields.pop("json")
            fields["value"] = None if text is None else load_json_text(text)
        if exact_key := fields.pop("exact_key", ""):  # `kvstore.cli.formats` says why
            fields["key"] = load_json_text(exact_key)
        fields = {
            name: cell for name, cell in fields.items() if cell not in ("", None) or name == "value"
        }
    return fields


def _mysql_cells(
    lines: Iterator[Line],
    header: Header,
    options: Options,
    note: Callable[[str], None],
    line_end: str,
) -> Iterator[tuple[int, list[str] | str]]:
    """Yield each row of a MySQL export: its line number with its cells or an error message.

    MySQL's NULL becomes an empty string unless ``options.keep_null`` is set.
    """

    def rows() -> Iterator[tuple[int, list[str] | str]]:
        enclosed_lines = lines
        if not options.enclosed and not header.has_blanks:
            enclosed_lines = yield from Export(header.names, header.delimiter).unenclosed_rows(
                lines, note, is_certain=options.enclosed is False, line_end=line_end
            )
        yield from _cells(_Lines(enclosed_lines), header, note)

    is_noted = options.keep_null
    for number, cells in rows():
        if isinstance(cells, str) or NULL not in "".join(cells):
            yield number, cells
            continue
        if not is_noted:
            is_noted = True
            note(f"line {number} has NULL, which becomes an empty text unless you add --keep-null")
        yield number, [c if c == NULL and options.keep_null else c.replace(NULL, "") for c in cells]


def _cells(
    lines: _Lines, header: Header, note: Callable[[str], None]
) -> Iterator[tuple[int, list[str] | str]]:
    """Yield each CSV row's line number with its cells, or with an error message.

    If a line has an unclosed quote, only that line is reported; the following lines are still read.
    """
    is_noted = False

    def or_escaped(number: int, line: str | None, found: list[str] | str) -> list[str] | str:
        """Parse a line again with MySQL's backslash escapes, if parsing it as plain CSV has failed.

        ``found`` is the result of plain CSV parsing: cells or an error message. Too many cells
        count as a failure too. Only a line with a backslash before a quote is parsed again.

        Return the new cells if there is one for each column, and otherwise ``found``.
        """
        nonlocal is_noted
        if header.is_escaped or line is None or '\\"' not in line:
            return found
        if isinstance(found, list) and not any(map(str.strip, found[len(header.names) :])):
            return found
        cells = _parse_line(line, header._replace(is_escaped=True))
        if isinstance(cells, str) or len(cells) != len(header.names):
            advice = 'it has \\", so if MySQL wrote the file, add --format mysql'
            return f"{found}; {advice}" if isinstance(found, str) else found
        if not is_noted:
            is_noted = True
            note(
                f'line {number} has \\" for a quote, as MySQL writes it, and is read so. Rows '
                "without it keep their backslashes, unless you add --format mysql"
            )
        return [cell.replace(NULL, "") for cell in cells]

    rows = _reader(lines, header)
    while True:
        lines.begin_row()
        try:
            cells = next(rows)
        except StopIteration:
            return
        except Undecodable:
            raise
        except (csv.Error, BadRequest) as error:
            (first, line), *others = lines.row
            if not others:
                yield first, or_escaped(first, line, str(error))
                continue
            # An unclosed quote swallowed the following lines, until a later quote caused a syntax
            # error. Parse those lines again. Only the last may begin a multi-line row: otherwise a
            # file full of unclosed quotes would take quadratic time.
            last = others.pop()
            reason = f"its quote is still open in line {last[0]}: {error}"
            yield first, or_escaped(first, line, reason)
            for number, line in others:
                yield number, or_escaped(number, line, _parse_line(line, header))
            lines.again = last
        else:
            first, line = lines.row[0]
            yield first, or_escaped(first, line, cells) if len(lines.row) == 1 else cells


def _parse_line(line: str | None, header: Header) -> list[str] | str:
    """Parse a single line as a row. Return its cells, or an error message."""
    try:
        return next(_reader([check_text(line)], header))
    except (csv.Error, BadRequest) as error:
        return str(error)


def _reader(lines: Iterable[str], header: Header) -> Iterator[list[str]]:
    return csv.reader(
        map(with_csv_escapes, lines) if header.is_escaped else lines,
        delimiter=header.delimiter,
        escapechar="\\" if header.is_escaped else None,
        skipinitialspace=header.has_blanks,
        strict=True,
    )


class _Lines:
    """An iterator that feeds a file's lines to `csv.reader`, and records those of the current row.

    The recorded lines are in ``row``. The iterator raises `BadRequest` for a line that is not valid
    text, and for a row that is too long.
    """

    def __init__(self, lines: Iterator[Line]) -> None:
        self._lines = lines
        self._row_length = 0
        self.row: list[Line] = []
        self.again: Line | None = None
        """A line to read once more before the next one."""

    def begin_row(self) -> None:
        """Forget the lines recorded for the previous CSV row. Call this before parsing each row.

        One CSV row spans several lines of the file if a cell contains a line break.
        """
        self.row = []
        self._row_length = 0

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        number, line = self.again or next(self._lines)
        self.again = None
        self.row.append((number, line))
        self._row_length += len(line or "")
        if self._row_length > ROW_BYTES_MAX:
            raise BadRequest(f"the row is longer than {ROW_BYTES_MAX:,} characters")
        return check_text(line)
