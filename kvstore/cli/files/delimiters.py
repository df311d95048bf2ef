"""Find the delimiter of a table that has no header.

``--columns`` says how many cells a row has. A character is ruled out by any row that gets this
number of cells from another character, but not from this one. Unless exactly one character remains,
the user is asked for ``--delimiter``: a majority of rows would prove nothing.

A tab that precedes the other candidates in every row is the delimiter, since keys have no tabs.
"""

import csv
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from kvstore.cli.files.mysql import Export
from kvstore.cli.files.options import Options
from kvstore.cli.files.rows import fits
from kvstore.cli.files.source import LOOK_AHEAD_LINES, Line, Source, look_ahead
from kvstore.errors import BadRequest

DELIMITERS: Final = (",", ";", "\t", "|")
TAB_SUFFIXES: Final = (".tsv", ".tab")
_PIPE_LINES: Final = 20
"""Number of lines to wait for from a pipe, if its first line has several possible delimiters."""
_TAB_FIRST: Final = re.compile(r'[^,;|"]*\t')


def find_delimiter(
    lines: Iterator[Line], names: list[str], source: Source, options: Options
) -> tuple[str, Iterator[Line]]:
    """Return the delimiter of a table with the columns ``names``, and all of its lines.

    Raises:
        BadRequest: The first lines leave several delimiters possible, or none.
    """
    is_mysql = options.form == "mysql"
    top, lines = look_ahead(lines, 1)
    first = "".join(text or "" for _, text in top)
    if len(names) == 1:
        return ("\t" if is_mysql else max(DELIMITERS, key=first.count)), lines
    # If the first line is clear, the rows of a slow pipe need not wait for more lines.
    present = [delimiter for delimiter in DELIMITERS if delimiter in first]
    if len(present) == 1 and not is_mysql and _fitting_lines(top, names, present[0], options):
        return present[0], lines
    top, lines = look_ahead(lines, LOOK_AHEAD_LINES if is_mysql or source.status else _PIPE_LINES)
    top = [line for line in top if not options.is_comment(line[1])]
    if all(_TAB_FIRST.match(text) for _, text in top if text and text.strip()):
        return "\t", lines
    possible = _possible_delimiters(top, names, options)
    if "\t" in possible and source.suffix in TAB_SUFFIXES:
        return "\t", lines
    if len(possible) == 1:
        return possible[0], lines
    choices = " or ".join(f"--delimiter {_shown(delimiter)}" for delimiter in possible)
    raise BadRequest(
        f"{source.name}: cannot tell which character splits its rows into {len(names)} cells; "
        f"nothing was stored. Add {choices or '--delimiter CHARACTER'}"
    )


def _possible_delimiters(top: list[Line], names: list[str], options: Options) -> list[str]:
    """Return the delimiters that no row rules out, or all contenders if each is ruled out."""

    def enclosed(delimiter: str) -> set[int]:
        return Export(names, delimiter).enclosed_lines(top) if options.form == "mysql" else set()

    def fitting(delimiter: str) -> set[int]:
        return _fitting_lines(top, names, delimiter, options)

    def containing(delimiter: str) -> set[int]:  # all rows may omit their last cells
        return {number for number, text in top if text and delimiter in text}

    tests: tuple[Callable[[str], set[int]], ...] = (enclosed, fitting, containing)
    for test in tests:
        passed = {delimiter: numbers for delimiter in DELIMITERS if (numbers := test(delimiter))}
        if passed:
            all_numbers = set().union(*passed.values())
            return [each for each in passed if passed[each] == all_numbers] or list(passed)
    return []


def _fitting_lines(top: list[Line], names: list[str], delimiter: str, options: Options) -> set[int]:
    """Return the line numbers of the rows that ``delimiter`` splits into one cell per column."""
    is_mysql = options.form == "mysql"
    numbers = Export(names, delimiter).fitting_lines(top) if is_mysql else set()
    rows = csv.reader(
        (text or "" for _, text in top),
        delimiter=delimiter,
        quotechar=options.quote,
        escapechar="\\" if is_mysql else None,
        strict=True,
    )
    while (begin := rows.line_num) < len(top):
        with suppress(csv.Error):
            if fits(next(rows), names):
                numbers.update(number for number, _ in top[begin : rows.line_num])
    return numbers


def _shown(delimiter: str) -> str:
    return "tab" if delimiter == "\t" else repr(delimiter)
