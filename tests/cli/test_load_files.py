"""Files for `kvstore load`, in the forms in which people, Windows and spreadsheets save them."""

import csv
import io
import json
import time
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvstore.cli.files.reading import Options, read_rows
from kvstore.cli.files.rows import BadRow, Piece, Row, Shape, make_row, make_rows
from kvstore.cli.files.source import Source, open_source
from kvstore.cli.formats import entry_bytes, file_head
from kvstore.client import Entry
from kvstore.client.outcomes import text_key
from kvstore.cluster.large_values import PART_BYTES
from kvstore.errors import BadRequest
from kvstore.values.codec import unpack_value

PEOPLE = {"1": {"id": "1", "name": "Ada"}, "2": {"id": "2", "name": "Zoë"}}


def read(
    content: str | bytes,
    key_field: str | None = None,
    *,
    name: str = "stdin",
    notes: list[str] | None = None,
    **options: Any,
) -> tuple[dict[str | bytes, Any], dict[int, str]]:
    """Return the values by key, and the reasons for rows that are left out by line."""
    data = content.encode() if isinstance(content, str) else content
    source = Source(io.BytesIO(data), name)
    good: dict[str | bytes, Any] = {}
    bad: dict[int, str] = {}
    note = [].append if notes is None else notes.append
    rows = read_rows(source, Shape(key_field), Options(**options), note)
    for row in chain.from_iterable(rows):
        if isinstance(row, Row):
            good[text_key(row.key)] = unpack_value(bytes(row.put.value))
        else:
            assert isinstance(row, BadRow)
            assert row.number not in bad
            bad[row.number] = row.reason
    return good, bad


def table(text: str | bytes) -> tuple[dict[str | bytes, Any], dict[int, str]]:
    return read(text, form="csv")


# -- tables ---------------------------------------------------------------------------------------

TABLES = {
    "plain": "id,name\n1,Ada\n2,Zoë\n",
    "semicolons": "id;name\n1;Ada\n2;Zoë\n",
    "tabs": "id\tname\n1\tAda\n2\tZoë\n",
    "pipes": "id|name\n1|Ada\n2|Zoë\n",
    "sep line": "sep=;\r\nid;name\r\n1;Ada\r\n2;Zoë\r\n",
    "quoted sep line": '"sep=,"\r\nid,name\r\n1,Ada\r\n2,Zoë\r\n',
    "old line ends": "id,name\r1,Ada\r2,Zoë\r",
    "no last line end": "id,name\n1,Ada\n2,Zoë",
    "title rows": "Export of 2024-03-05\n\nid,name\n1,Ada\n2,Zoë\n",
    "padded title row": "People;\nid;name\n1;Ada\n2;Zoë\n",
    "blank rows": "\nid,name\n\n1,Ada\n , \n,\n2,Zoë\n\n",
    "nameless empty columns": "id,name,,\n1,Ada,,\n2,Zoë,,\n",
    "trailing separators": "id,name\n1,Ada,\n2,Zoë,,\n",
    "missing empty cells": "id,name,,\n1,Ada\n2,Zoë,\n",
    "blanks after separators": 'id, name\n1, "Ada"\n2, Zoë\n',
    "blanks around names": " id ,name \n1,Ada\n2,Zoë\n",
    "quoted": '"id","name"\n"1","Ada"\n"2","Zoë"\n',
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
@pytest.mark.parametrize("name", TABLES)
def test_a_table_is_read_as_a_person_reads_it(name: str, encoding: str) -> None:
    assert read(TABLES[name].encode(encoding), "id", name="people.CSV") == (PEOPLE, {})


@pytest.mark.parametrize("form", ["jsonl", "csv"])
@pytest.mark.parametrize("text", ['{"id": 1}', '\n\n{"id": 1}', "id,name\n1,Ada", 'id\n"1\n2'])
def test_a_file_that_ends_within_a_character_is_refused(text: str, form: str) -> None:
    with pytest.raises(BadRequest, match=r"is not UTF-16: line \d has the byte.*--encoding"):
        read(text.encode("utf-16")[:-1], "id", form=form)


def test_upper_and_lower_case_of_columns_does_not_matter_if_only_one_fits() -> None:
    assert table("Key,Value,Content Type\na,1,\n") == ({"a": "1"}, {})
    assert read("ID,name\n1,Ada\n", "id", form="csv")[0] == {"1": {"ID": "1", "name": "Ada"}}
    assert read("ID,id\n1,2\n", "id", form="csv")[0].keys() == {"2"}


def test_cells_keep_their_text() -> None:
    """Only spreadsheets take leading zeros and decimal commas for numbers."""
    found, _ = read("id;price\n00123;1,50\n", "id", form="csv")
    assert found == {"00123": {"id": "00123", "price": "1,50"}}


def test_lines_above_a_table_are_mentioned() -> None:
    notes: list[str] = []
    read(TABLES["title rows"], "id", form="csv", notes=notes)
    assert notes == ["the table begins in line 3, below 'Export of 2024-03-05'"]
    notes.clear()
    read(TABLES["sep line"], "id", form="csv", notes=notes)
    assert notes == []


def test_a_header_with_a_line_end_in_a_cell() -> None:
    found, _ = read('id,"price\n(EUR)"\n1,5\n', "id", form="csv")
    assert found == {"1": {"id": "1", "price\n(EUR)": "5"}}


def test_a_delimiter_that_is_not_found_can_be_given() -> None:
    assert read("id:name\n1:Ada\n", "id", form="csv", delimiter=":")[0].keys() == {"1"}
    assert read("id\tname\n1\tAda\n", "id", form="csv", delimiter="tab")[0].keys() == {"1"}
    with pytest.raises(BadRequest, match="one character or 'tab', not '::'"):
        read("id\n", "id", form="csv", delimiter="::")


@pytest.mark.parametrize(
    ("text", "key_field", "message"),
    [
        (
            "id,name\n1,Ada\n",
            None,
            "no column 'key'; its first row is 'id, name'; add --key COLUMN",
        ),
        ("id:name\n1:Ada\n", "id", "no column 'id'; .* add --delimiter"),
        ("1,Ada\n2,Bob\nid,name\n", "id", "line 3 looks like the header"),
        ("key,value,unit\na,5,cm\n", None, "'unit' would be lost .* add --key key"),
        ("key,name\na,Ada\n", None, "no column 'value'; .* add --key key"),
        ("key,value,json\na,5,5\n", None, "cannot be used together"),
        ("key,value,key\na,5,b\n", None, "the column 'key' twice"),
    ],
)
def test_a_table_that_would_lose_something_is_refused(
    text: str, key_field: str | None, message: str
) -> None:
    with pytest.raises(BadRequest, match=message):
        read(text, key_field, form="csv")


def test_rows_that_do_not_fit_the_header_are_left_out() -> None:
    text = "id,name,\n1,Ada,\n2;Bob\n3,Cyd,,x\n4,Dan,y\n5,Eve\n# end\n"
    good, bad = read(text, "id", form="csv")
    assert good.keys() == {"1", "5"}
    assert "--comment" in bad.pop(7)
    assert bad == {
        3: "the header has 3 columns, but this row has 1 cell",
        4: "the cell 'x' has no column in the header",
        5: "the cell 'y' has no column in the header",
    }


@pytest.mark.parametrize("options", [{}, {"columns": "id,title,note"}])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_an_option_completes_short_rows(line_end: str, options: dict[str, str]) -> None:
    lines = ['1,"a, b"', "2", ""] if options else ["id,title,note", '1,"a, b"', "2", ""]
    rows = {
        "1": {"id": "1", "title": "a, b", "note": ""},
        "2": {"id": "2", "title": "", "note": ""},
    }
    text = line_end.join(lines)
    with pytest.raises(BadRequest, match=r"nothing was stored.*add --complete-short-rows"):
        read(text, "id", **options)
    assert read(text, "id", complete_short_rows=True, **options) == (rows, {})


@pytest.mark.parametrize("last", ["2,Bo", '2,"two\nlines"'])
def test_a_short_last_row_without_a_line_end_is_left_out(last: str) -> None:
    good, bad = read(f"id,name,city\n1,Ada\n{last}", "id", complete_short_rows=True)
    assert ([*good], [*bad]) == (["1"], [3])
    assert "may be cut off" in bad[3]


@pytest.mark.parametrize(
    "lines",
    [
        ["Exported on Monday"],
        ["Exported on March 3, 2026"],
        ["3,Flat 3", "17 Hill Street,Oslo"],
        ["sku,price", "A1,3"],
        ["3", "4,Dan"],
    ],
)
def test_short_rows_are_left_out(lines: list[str]) -> None:
    good, bad = read("\n".join(["id,name,city", "1,Ada,Rome", *lines, "2,Bo,", ""]), "id")
    assert ([*good], len(bad)) == (["1", "2"], len(lines))
    assert all(reason.endswith("add --complete-short-rows") for reason in bad.values())


def test_the_option_completes_the_last_rows_too_but_no_comments() -> None:
    text = "#,name\n1,Ada\n# new\n2;Bo\n3\n(2 rows)\n"
    good, bad = read(text, "#", complete_short_rows=True)
    assert good == {"1": {"#": "1", "name": "Ada"}, "3": {"#": "3", "name": ""}}
    assert [*bad] == [3, 4]


@pytest.mark.parametrize("form", ["jsonl", "mysql", "postgres"])
def test_only_the_rows_of_csv_can_be_completed(form: str) -> None:
    with pytest.raises(BadRequest, match="--complete-short-rows apply only to CSV"):
        read("id\tname\n1\n", "id", form=form, complete_short_rows=True)


@pytest.mark.parametrize("completes", [False, True])
def test_the_lines_of_a_cell_that_is_cut_off_do_not_become_keys(completes: bool) -> None:
    good, bad = read('key,value\na,1\nb,"one\ntwo\nthree\n', complete_short_rows=completes)
    assert (good, [*bad]) == ({"a": "1"}, [3, 4, 5])


def test_the_header_below_a_wide_title_is_named() -> None:
    text = "# 1\nSample 7,Monday\nid,name\n1,Ada\n2,Zoë\n"
    with pytest.raises(BadRequest, match="line 3 looks like the header"):
        read(text, "id", comment="#")
    with pytest.raises(BadRequest, match=r"line 2 looks like the header.*--comment"):
        read(text[4:], "id")
    assert read(text[4:], "id", comment="Sample") == (PEOPLE, {})


def test_an_open_quote_loses_only_its_own_row() -> None:
    good, bad = table('key,value\na,1\nb,"two\nc,3\nd,4\ne,"five"\nf,6\n')
    assert good == {"a": "1", "c": "3", "d": "4", "e": "five", "f": "6"}
    assert bad.keys() == {3}
    assert "line 6" in bad[3]


def test_an_open_quote_without_a_later_quote_loses_only_its_own_row() -> None:
    rows = "".join(f"k{n},{n}\n" for n in range(20_000))
    good, bad = table(f'key,value\na,1\nb,"two\n{rows}')
    assert len(good) == 20_001
    assert bad.keys() == {3}


def test_a_value_of_several_lines_after_an_open_quote_stays_whole() -> None:
    good, bad = table('key,value\na,"one\nb,2\nc,"three\nlines\nhere"\nd,4\n')
    assert good == {"b": "2", "c": "three\nlines\nhere", "d": "4"}
    assert bad.keys() == {2}


@pytest.mark.long
@pytest.mark.parametrize("line", ['k{n}","a","b\n', 'k{n},"x"y"\n', 'k{n},"x\n', 'k{n},"\n'])
def test_time_grows_with_the_length_of_a_file_of_open_quotes(
    line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.cli.files.tables.ROW_BYTES_MAX", 100_000)
    text = "key,value\ngood,1\n" + "".join(line.format(n=n) for n in range(50_000))
    begin = time.process_time()
    good, bad = table(text)
    assert len(good) + len(bad) >= 25_000  # in the last form, every second line closes a quote
    assert time.process_time() - begin < 10


@given(key=st.text(min_size=1), value=st.text())
@example(key="a\r", value="\r")
@example(key=" a", value=" ")
@example(key="=1+1", value="=1+1")
@example(key="'-x", value="-x")
@pytest.mark.long
def test_every_key_and_value_of_a_dumped_table_comes_back(key: str, value: str) -> None:
    line = entry_bytes("csv", key, Entry(value, "1.1.1", None, ""))
    assert table(file_head("csv") + line) == ({key: value}, {})


def test_no_cell_of_a_dumped_table_is_a_formula() -> None:
    for text in ("=1+1", "+1", "-1", "@SUM(1)", "\t=1", "\r=1"):
        (cells,) = csv.reader([entry_bytes("csv", text, Entry(text, "1.1.1", None, "")).decode()])
        assert not any(cell.startswith(("=", "+", "-", "@", "\t", "\r")) for cell in cells)


@pytest.mark.parametrize("text", ["=1+1", '="a"', "+1", "-1", "@SUM(1)", " =1", "'=1", "text/html"])
def test_a_content_type_is_no_formula_and_comes_back(text: str) -> None:
    line = entry_bytes("csv", text, Entry(b"", "1.1.1", None, text))
    (cells,) = csv.reader([line.decode()])
    assert not any(cell.lstrip().startswith(("=", "+", "-", "@")) for cell in cells)
    older = io.StringIO()  # as 0.12 wrote the content type
    csv.writer(older).writerow([*cells[:3], text.removeprefix('="a"'), cells[4]])
    for row, expected in ((line, text), (older.getvalue().encode(), text.removeprefix('="a"'))):
        source = Source(io.BytesIO(file_head("csv") + row), "all.csv")
        ((loaded,),) = read_rows(source, Shape(), Options(), print)
        assert (loaded.key, loaded.put.content_type) == (text.encode(), expected)


# -- JSON -----------------------------------------------------------------------------------------

ROWS = [{"id": 1, "name": "Ada"}, {"id": 2, "name": "Zoë"}]
DOCUMENTS = {
    "lines": "\n".join(map(json.dumps, ROWS)),
    "array on one line": json.dumps(ROWS),
    "array on many lines": json.dumps(ROWS, indent=2),
    "array with a row per line": "[\n" + ",\n".join(map(json.dumps, ROWS)) + "\n]\n",
    "objects on many lines": "\n".join(json.dumps(row, indent=2) for row in ROWS),
    "blank lines": "\r\n \r\n" + "\r\n\r\n".join(map(json.dumps, ROWS)) + "\r\n",
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("form", ["jsonl", "json"])
@pytest.mark.parametrize("name", DOCUMENTS)
def test_json_may_have_lines_or_an_array(name: str, form: str, encoding: str) -> None:
    found = read(DOCUMENTS[name].encode(encoding), "id", form=form)
    assert found == ({"1": ROWS[0], "2": ROWS[1]}, {})


def test_an_array_of_any_length_is_read_piece_by_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.cli.files.json_rows._CHUNK_CHARS", 10)
    monkeypatch.setattr("kvstore.cli.files.json_rows.ROW_BYTES_MAX", 50)
    rows = [{"key": f"k{n}", "value": n * 1_234} for n in range(200)]
    expected = {f"k{n}": n * 1_234 for n in range(200)}
    assert read(json.dumps(rows), form="json") == (expected, {})
    assert read(json.dumps(rows, indent=1), form="json") == (expected, {})


def test_the_members_of_one_object_are_keys() -> None:
    content = {"greeting": "hello", "limit": 5}
    assert read(json.dumps(content), form="json") == (content, {})
    assert read(json.dumps(content, indent=2), name="settings.json") == (content, {})
    with pytest.raises(BadRequest, match=r"--key FIELD .* or --format json"):
        read(json.dumps(content), form="jsonl")


def test_a_single_entry_is_an_entry() -> None:
    assert read('{"key": "a", "value": 1}', form="json") == ({"a": 1}, {})


def test_a_whole_number_may_be_a_key() -> None:
    assert read('{"key": 5, "value": "five"}') == ({"5": "five"}, {})
    assert read('{"id": 5.0}', "id") == ({"5": {"id": 5.0}}, {})


def test_numbers_that_only_python_writes_into_json() -> None:
    values = {"loss": float("inf"), "steps": -float("inf")}
    assert read(json.dumps(values), form="json") == (values, {})
    assert read(json.dumps([{"key": "loss", "value": float("inf")}])) == (
        {"loss": float("inf")},
        {},
    )


def test_an_entry_with_other_fields_is_refused() -> None:
    line = '{"key": "length", "value": 5, "unit": "cm"}\n'
    with pytest.raises(BadRequest, match=r"nothing was stored.*'unit' would be lost.*--key key"):
        read(line * 200)
    good, bad = read('{"key": "a", "value": 1}\n' + line)
    assert (good, bad.keys()) == ({"a": 1}, {2})


def test_errors_in_an_array() -> None:
    good, bad = read(
        '[{"key": "a", "value": 1},\n7,\n{"key": "b", "value": 1e999},\n{"key"', form="json"
    )
    assert good == {"a": 1}
    assert bad[2] == "a row must be an object, not a number"
    assert "out of range for a 64-bit float" in bad[3]
    assert "the rest of the file cannot be read" in bad[4]


# -- encodings and other files --------------------------------------------------------------------


def test_a_file_in_an_unknown_code_page_is_refused_before_anything_is_stored(
    tmp_path: Path,
) -> None:
    path = tmp_path / "people.csv"
    many = "".join(f"{n},{'Ada' * 9_000}\n" for n in range(100))  # the next letter comes much later
    path.write_bytes(f"id,name\n{many}x,Zoë\n".encode("windows-1252"))
    with open_source(str(path)) as source, pytest.raises(BadRequest) as refused:
        read_rows(source, Shape("id"), Options(), print)
    assert "line 102 has the byte 0xEB; nothing was stored" in str(refused.value)
    assert "--encoding" in str(refused.value)
    with open_source(str(path)) as source:
        rows = read_rows(source, Shape("id"), Options(encoding="windows-1252"), print)
        *_, last = chain.from_iterable(rows)
    assert last == make_row(102, {"key": "x", "value": {"id": "x", "name": "Zoë"}}, Shape())


@pytest.mark.parametrize("encoding", [None, "utf-8", "windows-1252"])
@pytest.mark.parametrize(("count", "outcome"), [(1, "nothing was"), (3_000, "some rows may have")])
def test_a_pipe_stops_at_invalid_bytes(encoding: str, count: int, outcome: str) -> None:
    content = b"key,value\r\n" + b"a,1\r\n" * count + b"b,\x81\r\nc,3\r\n"
    message = f"line {count + 2} has the byte 0x81; {outcome} .*--encoding"
    with pytest.raises(BadRequest, match=message):
        read(content, encoding=encoding)


def test_a_json_array_is_not_read_beyond_invalid_bytes() -> None:
    rows = [b'{"key": "%d", "value": "%b"}' % (n, b"x" * 1_000) for n in range(200)]
    rows[100] = rows[100].replace(b"x", b"\xff")
    good, bad = read(b"[\n" + b",\n".join(rows) + b"]", form="json")
    assert max(map(int, good)) < 100
    assert ["line 102 has the byte 0xFF" in reason for reason in bad.values()] == [True]


@pytest.mark.parametrize(
    ("saved", "named"),
    [("utf-8-sig", "utf-8"), ("utf-16", "utf-16-le"), ("utf-16-be", "UTF-16"), ("cp850", "cp850")],
)
def test_a_named_encoding_is_read_with_or_without_its_mark(saved: str, named: str) -> None:
    content = "1,Ada\n2,Zoë\n".encode(saved)
    assert read(content, "id", columns="id,name", encoding=named) == (PEOPLE, {})


def test_an_unknown_encoding_is_refused() -> None:
    with pytest.raises(BadRequest, match="no text encoding 'latin-99'"):
        read("id\n", "id", form="csv", encoding="latin-99")
    with pytest.raises(BadRequest, match="no text encoding 'hex'"):
        read("id\n", "id", form="csv", encoding="hex")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"PK\x03\x04...", "save the sheet as CSV"),
        (b"\x1f\x8b\x08...", "gunzip"),
        (b"REDIS0010\xfa\tredis-ver", "Redis snapshot.*appendonly yes.*redis-cli --pipe"),
        (b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n", "Redis append-only file: `redis-cli --pipe"),
        (bytes.fromhex("0000000000000000 0400000000000000 edda0ced 02000000"), "etcdctl get"),
        (b'{"Items": [{"id": {"S": "a"}}], "Count": 1, "ScannedCount": 1}', "DynamoDB scan"),
        (b"a,b\n1,2\n", r"add --format jsonl\|json\|csv\|msgpack"),
    ],
)
def test_other_files_are_refused_with_advice(content: bytes, message: str) -> None:
    with pytest.raises(BadRequest, match=message):
        read(content, name="people.dat")


def test_a_table_is_recognised_by_its_header() -> None:
    for name in ("stdin", "people.txt"):
        assert read(TABLES["tabs"], "id", name=name) == (PEOPLE, {})


def test_an_empty_file_has_no_rows() -> None:
    for form in ("csv", "json", "jsonl", "msgpack"):
        assert read(b"", form=form) == ({}, {})
    assert read("\n\n", form="csv") == ({}, {})


def test_a_row_with_an_empty_key_is_left_out() -> None:
    rows = read("id,name\n1,Ada\n,Alan\n", "id", form="csv")
    assert rows == ({"1": {"id": "1", "name": "Ada"}}, {3: "the field 'id' is empty"})


def test_broken_json_lines_are_left_out_with_their_numbers() -> None:
    good, bad = read(
        '\n{"key": "a", "value": 1}\n{oops\n\n[1]\n{"key": "b"}\n{"key": "c", "value": 3}'
    )
    assert good == {"a": 1, "c": 3}
    assert bad.keys() == {3, 5, 6}


def test_rows_that_the_store_refuses_are_left_out_and_do_not_refuse_the_file() -> None:
    entries = [{"key": "", "value": 1}, {"key": "a", "value": 2**70}, {"key": "b", "value": 3}]
    empty, beyond, good = make_rows(1, entries, Shape())
    assert empty == BadRow(1, "the key is empty: a key must have 1 to 4,096 bytes", was_read=True)
    assert beyond == BadRow(2, "value is an int beyond 64 bits; use str(...)", was_read=True)
    assert good == make_row(3, entries[2], Shape())
    assert read('{"key": "", "value": 1}')[1].keys() == {1}


def test_a_large_value_in_one_row_is_a_piece_with_all_of_it() -> None:
    content = bytes(PART_BYTES + 1)
    rows = make_rows(1, [{"key": "small", "value": 1}, {"key": "k", "value": content}], Shape())
    assert rows[1] == Piece(2, b"k", content, 0, len(content))


TWO = {"a1": {"id": "a1", "name": "Ada"}, "a2": {"id": "a2", "name": "Alan"}}


@pytest.mark.parametrize(
    "text",
    [
        ",id,name\n0,a1,Ada\n1,a2,Alan\n",
        '"","id","name"\n"1","a1","Ada"\n"2","a2","Alan"\n',
        "id   , name \na1   , Ada  \na2   , Alan \n",
        "id ;name\na1 ;Ada\na2 ;Alan\n",
        "id,name\na1,Ada\nid,name\na2,Alan\n",
        'id,name\n="a1",Ada\n"=""a2""",Alan\n',
    ],
    ids=["pandas", "R", "padded", "padded before", "joined", "text formulas"],
)
def test_tables_as_programs_and_people_save_them(text: str) -> None:
    assert read(text, "id", form="csv") == (TWO, {})


def test_a_first_column_without_a_name_that_has_more_than_numbers_is_refused() -> None:
    """R writes the names of the rows there, which may be data."""
    with pytest.raises(BadRequest, match="the cell 'Mazda' has no column in the header"):
        read('"","id"\n"Mazda","a1"\n', "id", form="csv")


def test_a_repeated_header_is_mentioned() -> None:
    notes: list[str] = []
    read("key,value\na,1\nkey,value\nb,2\n", form="csv", notes=notes)
    assert notes == ["line 3 repeats the header, and is left out"]


@pytest.mark.parametrize("form", ["json", "jsonl"])
def test_the_answer_of_a_web_service_has_its_rows_in_a_list(form: str) -> None:
    notes: list[str] = []
    answer = {"count": 4, "next": "https://example.com/?page=2", "results": list(TWO.values())}
    for indent in (None, 1):
        notes.clear()
        text = json.dumps(answer, indent=indent)
        assert read(text, "id", form=form, notes=notes) == (TWO, {})
        assert "the rows are in 'results'" in notes[0]
        assert "the next one is 'https://example.com/?page=2'" in notes[1]


def test_a_dump_of_etcd_is_stored_as_the_keys_and_values_that_it_had() -> None:
    def pair(key: str, **value: str) -> dict[str, Any]:
        return {"key": key, "create_revision": 12, "mod_revision": 12, "version": 1, **value}

    pairs = [pair("L3Nob3AvaG9zdA==", value="ZGIx"), pair("/w==", value="gA=="), pair("YQ==")]
    text = json.dumps({"header": {"revision": 13}, "kvs": pairs, "count": 3})
    good, bad = read(text, form="json")
    assert good == {"/shop/host": "db1", b"\xff": b"\x80"}
    assert [reason.partition(":")[0] for reason in bad.values()] == ["etcd gave no value"]


def test_a_dump_of_consul_is_stored_as_the_keys_and_values_that_it_had() -> None:
    rows = [
        {"key": "shop/host", "flags": 0, "value": "ZGIx"},
        {"key": "shop/", "flags": 0, "value": ""},
        {"key": "shop/port", "flags": 0, "value": "5432"},
        {"key": "shop/user", "flags": 0, "value": "not base64"},
        {"Key": "by/http", "Flags": 0, "Value": "eA==", "LockIndex": 0, "ModifyIndex": 7},
    ]
    good, bad = read(json.dumps(rows, indent=1), form="json")
    assert good.pop("by/http") == "x"
    assert good == {"shop/host": "db1", "shop/": "", "shop/port": b"\xe7\x8d\xf6"}
    assert ["not base64" in reason for reason in bad.values()] == [True]


@pytest.mark.parametrize("form", ["json", "jsonl"])
def test_a_single_entry_of_consul_is_one_key(form: str) -> None:
    entry = {"Key": "color", "Flags": 0, "Value": "Ymx1ZQ==", "LockIndex": 0, "ModifyIndex": 7}
    assert read(json.dumps(entry), form=form) == ({"color": "blue"}, {})
    assert read(json.dumps(entry), form="object") == (entry, {})
    with pytest.raises(BadRequest, match=r"not base64.*--format object"):
        read(json.dumps(entry | {"Value": "?"}), form=form)


def test_a_table_without_a_header_needs_the_names_of_its_columns() -> None:
    text = 'user:1\t{"name":"Ada"}\nuser:2\t{"name":"Alan"}\nuser:1\tnull\n'
    with pytest.raises(BadRequest, match="--columns key,value"):
        read(text, form="csv")
    with pytest.raises(BadRequest, match="--columns must name the column 'key'"):
        read(text, columns="id,value")
    assert read(text.replace('"', '""'), columns="key,value")[0].keys() == {"user:1", "user:2"}
    assert read("a,1\nb,2\n", columns="key,json") == ({"a": 1, "b": 2}, {})
    assert read("a;x\nb;y\n", "id", columns="id,name")[0]["b"] == {"id": "b", "name": "y"}
    assert read("", columns="key,value") == ({}, {})


@pytest.mark.parametrize("between", ["", " ", "\n", "\n\n"])
def test_objects_may_follow_each_other_in_a_line(between: str) -> None:
    text = between.join(map(json.dumps, TWO.values()))
    assert read(text, "id", form="json") == (TWO, {})
    assert read(text + "\n", "id", form="jsonl") == (TWO, {})


def test_a_time_without_a_zone_is_refused() -> None:
    text = "key,value,expires_at\na,1,2100-07-01 12:00:00\nb,2,2100-07-01 12:00:00+02:00\n"
    good, bad = read(text, form="csv")
    assert good == {"b": "2"}
    assert "has no time zone; in UTC it is 2100-07-01T12:00:00Z" in bad[2]


def test_a_row_without_a_key_in_an_answer_costs_only_itself() -> None:
    answer = {"results": [{"id": "a1", "name": "Ada"}, {"name": "Alan"}]}
    good, bad = read(json.dumps(answer), "id", form="json")
    assert good == {"a1": TWO["a1"]}
    assert "there is no field 'id'" in bad[1]


# -- what databases and tokenizers write ----------------------------------------------------------

SHELL_TABLES = {
    "psql": " id | name \n----+------\n 1  | Ada\n 2  | Zoë\n(2 rows)\n\n",
    "psql unaligned": "id|name\n1|Ada\n2|Zoë\n(2 rows)\n",
    "mysql": "+--+----+\n| id | name |\n+--+----+\n| 1 | Ada |\n| 2 | Zoë |\n+--+----+\n",
    "psql in German": " id | name \n----+------\n 1  | Ada\n 2  | Zoë\n(2 Zeilen)\n\n",
    "narrow markdown": "| id | name |\n|-:|:--|\n| 1 | Ada |\n| 2 | Zoë |\n",
    "code fence": "```csv\nid,name\n1,Ada\n2,Zoë\n```\n",
    "markdown": "| id | name |\n| --- | --- |\n| 1 | Ada |\n| 2 | Zoë |\n",
}


@pytest.mark.parametrize("name", SHELL_TABLES)
def test_rules_and_the_count_of_rows_are_no_rows(name):
    assert read(SHELL_TABLES[name], "id") == (PEOPLE, {})


def test_only_a_drawn_table_of_one_column_has_a_rule_and_a_count():
    assert read(" id \n----\n a\n(1 row)\n", "id") == ({"a": {"id": "a"}}, {})
    assert read("id\n----\n(1 row)\n", "id")[0].keys() == {"----", "(1 row)"}


def test_a_row_that_only_mysql_would_write_is_read_and_mentioned():
    notes = []
    text = 'key,value\na,"24\\""\nb,plain\nc,"\\"x\\", y"\nd,"C:\\dir\\"\n'
    assert read(text, form="csv", notes=notes) == (
        {"a": '24"', "b": "plain", "c": '"x", y', "d": "C:\\dir\\"},
        {},
    )
    (note,) = notes
    assert "line 2" in note
    assert "--format mysql" in note


def test_the_format_mysql_reads_all_escapes():
    text = 'a,"C:\\\\new"\nb,"\\"two\\\nlines\\""\nc,\\N\nd,"\\0\\t"\ne,one\\,cell\n'
    assert read(text, form="mysql", columns="key,value") == (
        {"a": "C:\\new", "b": '"two\nlines"', "c": None, "d": "\0\t", "e": "one,cell"},
        {},
    )
    _, bad = read(text, form="csv", columns="key,value")
    assert "add --format mysql" in bad[2]


@pytest.mark.parametrize("special", [["key", "value"], ["key"], ["value", "size", "version"]])
def test_a_vocabulary_may_have_the_words_key_and_value(special):
    vocabulary = {word: n for n, word in enumerate([*map(str, range(30)), *special])}
    assert read(json.dumps(vocabulary), name="vocab.json") == (vocabulary, {})
    with pytest.raises(BadRequest, match="--format json if its members are keys"):
        read(json.dumps(vocabulary))


@pytest.mark.parametrize("first", ["key", "id"])
def test_an_object_that_may_be_a_row_is_read_as_keys_only_on_request(first):
    row = {first: "user:1", "value": 5, "owner": "Ada", "note": "new", "tags": []}
    with pytest.raises(BadRequest, match=r"add --key .*--format object"):
        read(json.dumps(row), name="row.json")
    assert read(json.dumps(row), form="object") == (row, {})


WIDE = {f"field{n}": n for n in range(5_000)}
WIDE_FILES = {
    "no key": json.dumps([WIDE]),
    "other fields": json.dumps([{"key": "a", "value": 1} | WIDE]),
    "no value": ",".join(["key", *WIDE]),
}


@pytest.mark.parametrize(
    ("name", "key_field"), [*((name, None) for name in WIDE_FILES), ("no key", "id")]
)
def test_a_message_names_only_the_first_of_many_fields(name, key_field):
    with pytest.raises(BadRequest, match=r"and 4,98\d more") as refused:
        read(WIDE_FILES[name], key_field)
    assert len(str(refused.value)) < 600
