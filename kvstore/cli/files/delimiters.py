"""Find the delimiter of a table that has no header.

``--columns`` says how many cells a row has, so the delimiter is the character that gives this
number in the most rows. Several candidates may fit all rows, as in ``bolt<TAB>1,50``. Then the file
name and the first cell decide, because a key rarely has a tab or a semicolon. If the tie remains, a
note names the alternative delimiter, or the file is refused if both are equally likely.
"""

from __future__ import annotations

import csv
import re
from typing import TYPE_CHECKING, Final

from kvstore.cli.files.mysql import SAMPLE_LINES, Export
from kvstore.cli.files.rows import fits
from kvstore.cli.files.source import look_ahead
from kvstore.errors import BadRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from kvstore.cli.files.options import Options
    from kvstore.cli.files.source import Line, Source

DELIMITERS: Final = (",", ";", "\t", "|")
TAB_SUFFIXES: Final = (".tsv", ".tab")
_PIPE_LINES: Final = 20
"""Number of lines to sample from a pipe if its first line has several possible delimiters."""
_COMMA_IN_VALUE: Final = re.compile(r'[^,]*(\d,\d|, |"[^,]*,)')
"""Matches a line whose first comma is in a number, in a sentence or after a quote."""


def find_delimiter(
    lines: Iterator[Line],
    names: list[str],
    source: Source,
    options: Options,
    note: Callable[[str], None],
) -> tuple[str, Iterator[Line]]:
    """Detect the delimiter. Return it with an iterator that yields all lines from the start.

    Args:
        lines: The lines of the table.
        names: The names of its columns.
        source: The file.
        options: What the user has said about the file.
        note: Called with a remark if another delimiter would fit, too.

    Raises:
        BadRequest: Two delimiters are equally likely.
    """
    mysql = options.form == "mysql"
    sample, lines = look_ahead(lines, 1)
    first = "".join(text or "" for _, text in sample)
    most_frequent = max(DELIMITERS, key=first.count)
    if len(names) == 1:
        return ("\t" if mysql else most_frequent), lines
    # If the first line is clear, the rows of a slow pipe need not wait for more lines.
    is_clear = [d for d in DELIMITERS if d in first] == [most_frequent]
    if is_clear and not mysql and _fitting_rows(sample, names, most_frequent, options):
        return most_frequent, lines
    sample, lines = look_ahead(lines, SAMPLE_LINES if mysql or source.status else _PIPE_LINES)
    sample = [line for line in sample if not options.is_comment(line[1])]
    fitness = {d: (_fitting_rows(sample, names, d, options), 0) for d in DELIMITERS}
    if mysql:
        fitness = {d: max(fitness[d], Export(names, d).fitness(sample)) for d in DELIMITERS}
    best_fitness = max(fitness.values())
    fitting_rows, _ = best_fitness
    if not fitting_rows:
        return most_frequent, lines
    best = [d for d in DELIMITERS if fitness[d] == best_fitness]
    chosen = most_frequent if most_frequent in best else best[0]
    texts = [text for _, text in sample if text and text.strip()]

    def is_in_keys(other: str) -> bool:
        """Return whether the character ``other`` appears in the key of every sampled row."""
        # The key is assumed to be the text before the first `chosen` delimiter or double quote.
        # Real keys rarely contain delimiters. So if all of these contain `other`, then `other` is
        # probably the real delimiter.
        return all(other in text.partition(chosen)[0].partition('"')[0] for text in texts)

    suffix = source.suffix
    if is_in_keys("\t") or ("\t" in best and suffix in TAB_SUFFIXES):
        return "\t", lines
    if mysql and "\t" in best and suffix != ".csv":
        chosen = "\t"  # the default of MySQL
    others = [other for other in best if other != chosen]
    for other in others:
        if other == "\t":
            is_likely = suffix != ".csv"
        elif other == ";" or (other == "|" and suffix != ".csv"):
            is_likely = is_in_keys(other) and all(map(_COMMA_IN_VALUE.match, texts))
        else:
            is_likely = False
        if is_likely and chosen != "\t":
            raise BadRequest(
                f"{source.name}: both {_shown(chosen)} and {_shown(other)} split its rows into "
                f"{len(names)} cells; nothing was stored. Add --delimiter {_shown(other)} or "
                f"--delimiter {_shown(chosen)}"
            )
    if others:
        note(
            f"the rows are split at {_shown(chosen)}; if {_shown(others[0])} separates the cells, "
            f"add --delimiter {_shown(others[0])}"
        )
    return chosen, lines


def _fitting_rows(sample: list[Line], names: list[str], delimiter: str, options: Options) -> int:
    """Split the sample as CSV at ``delimiter``, and count the rows that have one cell per column.

    ``names`` are the column names. In an export of MySQL, a backslash is an escape character.
    """
    texts = (text or "" for _, text in sample)
    escape = "\\" if options.form == "mysql" else None
    rows = csv.reader(
        texts, delimiter=delimiter, quotechar=options.quote, escapechar=escape, strict=True
    )
    count = 0
    for _ in sample:
        try:
            if fits(next(rows, []), names):
                count += 1
        except csv.Error:
            continue
    return count


def _shown(delimiter: str) -> str:
    return "tab" if delimiter == "\t" else repr(delimiter)
