r"""The text format of PostgreSQL's COPY, for `kvstore load`.

PostgreSQL 15 wrote the files in `postgres/` from a table with `VALUES`, by `\copy` without options,
with `HEADER`, and with `DELIMITER ','`.
"""

from pathlib import Path

import pytest

from kvstore.errors import BadRequest
from tests.cli.test_load_files import read

EXPORTS = Path(__file__).with_name("postgres")
VALUES = [
    *("plain", '"quoted"', '"Hi," she said', "two\nlines", "tab\there", "C:\\new\\table", None),
    *("", "NULL", "crlf\r\nend", "Zoë 日本", "ends\\", " lead, comma; ", '="1"', "\\N", "\\."),
    *("\b\f\v\x1a", '"open', "\\x41\\101", "(3 rows)", "# last"),
]
TABLE = {f"k{number:02}": value for number, value in enumerate(VALUES)}


def rows(content, **options):
    return read(content, form="postgres", columns="key,value", **options)


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_an_export_gives_the_values_of_the_table(line_end, encoding):
    def saved(name):
        return (EXPORTS / name).read_text("utf-8").replace("\n", line_end).encode(encoding)

    assert rows(saved("default.txt")) == (TABLE, {})
    assert rows(saved("commas.txt"), delimiter=",") == (TABLE, {})
    assert read(saved("header.txt"), form="postgres") == (TABLE, {})


@pytest.mark.parametrize(
    ("cell", "value"),
    [
        (r"\101\x41\1011\x414", "AAA1A4"),
        (r"\303\251\xc3\xa9", "éé"),
        (r"\q\Z\xg\8a\Nb", "qZxg8aNb"),
        ("x\\\ny", "x\ny"),
        ("x\\\ty", "x\ty"),
        (r"\501", "A"),
    ],
)
def test_escapes_that_copy_does_not_write_are_read_as_copy_from_reads_them(cell, value):
    assert rows(f"a\t{cell}\n\\.\n\n") == ({"a": value}, {})


@pytest.mark.parametrize(
    ("rest", "line", "reason"),
    [
        ("b\t\\xff\n", 2, "not UTF-8"),
        ("b\tx\\", 2, "ends after a backslash"),
        ("\\.\nb\t2\nc\t3\n", 3, "the rest of the file is left out"),
        ("b\t1\t2\n", 2, "no column"),
        ("b\n", 2, "has 1 cell"),
    ],
)
def test_a_bad_row_is_reported(rest, line, reason):
    good, bad = rows(f"a\t1\n{rest}")
    assert (good, [*bad]) == ({"a": "1"}, [line])
    assert reason in bad[line]


def test_an_export_without_a_header_needs_columns():
    with pytest.raises(BadRequest, match="--columns"):
        read("1\tAda\n2\tid\n", "id", form="postgres")
    assert read("", "id", form="postgres") == ({}, {})


@pytest.mark.parametrize(
    ("delimiter", "cell", "remarks"),
    [
        *(("\t", cell, 1) for cell in (r"\N", r"a\nb", r"a\\b")),
        (",", r"\N", 1),
        *(("\t", cell, 0) for cell in ("plain", r"C:\Users\new", r"C:\New")),
        (",", r"a\nb", 0),
    ],
)
def test_without_the_format_escapes_stay_and_one_remark_names_it(delimiter, cell, remarks):
    notes = []
    text = f"key,value\na,{cell}\nb,{cell}\n".replace(",", delimiter)
    assert read(text, notes=notes) == ({"a": cell, "b": cell}, {})
    assert len(notes) == remarks
    assert all("line 2" in note and "--format postgres" in note for note in notes)
