"""Exports of MySQL, and other tables without a header, for `kvstore load`.

MariaDB 10.11 wrote the files in `mariadb/` from a table with `VALUES`: `batch.txt` with
`mariadb --batch`, the others with `SELECT ... INTO OUTFILE` and the clauses in `OUTFILES`.
"""

from pathlib import Path

import pytest

from kvstore.errors import BadRequest
from tests.cli.test_load_files import read

EXPORTS = Path(__file__).with_name("mariadb")
VALUES = [
    *("plain", '"quoted"', '"Hi," she said', "two\nlines", "tab\there", "C:\\new\\table", None),
    *("", "NULL", '{"a": "b\\"c"}', "crlf\r\nend", '12" pipe', "Zoë 日本", "ends\\"),
    *(" lead, comma; semi ", '="1"', "\\N", '"open', 'close"', "cr\ronly", "ends in cr\r"),
    *("nul\0 z\x1a", '""', "ends in lf\n", "last"),
]
TABLE = {f"k{number:02}": value for number, value in enumerate(VALUES)}
OUTFILES = {
    "default": "",
    "commas": "FIELDS TERMINATED BY ','",
    "crlf": r"LINES TERMINATED BY '\r\n'",
    "enclosed": "FIELDS ENCLOSED BY '\"'",
    "csv": "FIELDS TERMINATED BY ',' OPTIONALLY ENCLOSED BY '\"'",
    "csv-crlf": "FIELDS TERMINATED BY ',' ENCLOSED BY '\"' LINES TERMINATED BY '\\r\\n'",
}


def export(content, **options):
    good, bad = read(content, form="mysql", columns="key,value", **options)
    assert bad == {}
    return good


@pytest.mark.parametrize("name", OUTFILES)
def test_an_outfile_gives_the_values_of_the_table(name):
    content = (EXPORTS / f"{name}.txt").read_bytes()
    assert export(content) == TABLE


def test_the_output_of_the_client_gives_the_values_of_the_table():
    content = (EXPORTS / "batch.txt").read_bytes()
    assert read(content, form="mysql", null_word="text") == (TABLE | {"k06": "NULL"}, {})
    assert read(content, form="mysql", null_word="null") == (TABLE | {"k08": None}, {})
    assert read("key\tvalue\na\tx\r\n", form="mysql") == ({"a": "x\r"}, {})


@pytest.mark.parametrize(
    ("content", "values"),
    [
        ('1\t"open\n2\t12\n', ['"open', "12"]),
        ('1\t"Hi," she said\n', ['"Hi," she said']),
        ('a\t"dark"\n', ['"dark"']),
        ('"1","a"\n"2",\\N\n', ["a", None]),
        ('1,NULL\n2,"NULL"\n3,"a,NULL,b"\n', [None, "NULL", "a,NULL,b"]),
        ('1\t"a"\n2\t"b"\n3\tc\n', ['"a"', '"b"', "c"]),
        ('1\t"a\tb"\n2\t"c"\n', ["a\tb", "c"]),
        ('1,"Main St\nBath, UK"\r\n2,"b"\r\n', ["Main St\nBath, UK", "b"]),
        ('1,"Main St\nBath"\n', ["Main St\nBath"]),
        ('key,value\n1,"a,b"\n', ["a,b"]),
        ('"1","a\tb"\n', ["a\tb"]),
        ("1\ta\r\n2\tb\n", ["a\r", "b"]),
        ("1\ta\r\n2\tb", ["a", "b"]),
        ("1\ta\r2\tb\r", ["a", "b"]),
        ("bolt\t1,5\n", ["1,5"]),
    ],
)
def test_a_few_rows_show_the_form_of_an_export(content, values):
    assert list(export(content).values()) == values


@pytest.mark.parametrize(
    ("header", "options"), [("key\tvalue", {}), ("", {"columns": "key,value"})]
)
def test_the_word_null_needs_an_option(header, options):
    good, bad = read(f"{header}\na\tNULL\nb\tnot NULL\nc\t\\\\N\n", form="mysql", **options)
    assert (good, [*bad]) == ({"b": "not NULL", "c": "\\N"}, [2])
    assert "--null-word null" in bad[2]


def test_the_word_null_is_text_if_null_has_an_escape():
    assert export("a\tNULL\nb\t\\N\n") == {"a": "NULL", "b": None}


def test_null_can_be_stored_as_empty_text():
    assert export("a\t\\N\n", keep_null=False) == {"a": ""}
    content = "a\tb\n1\t\\N\n"
    with pytest.raises(BadRequest, match=r"'b' is NULL.*--no-keep-null"):
        read(content, "a,b", form="postgres")
    rows, _ = read(content, "a,b", form="postgres", keep_null=False)
    assert [*rows.values()] == [{"a": "1", "b": ""}]


def test_a_bad_row_does_not_change_the_line_end():
    good, bad = read("1\ta\r\n2\\\r\nb\r\n", form="mysql", columns="key,value")
    assert (good, [*bad]) == ({"1": "a"}, [2])


def test_the_form_is_decided_at_the_first_quote():
    assert export("1\t\\N\n" * 1_001 + '2\t"a\tb"\n')["2"] == "a\tb"
    assert export("1\ttext\n" * 1_001 + '2\t"a"\n')["2"] == '"a"'


@pytest.mark.parametrize(
    "content",
    [
        '1\t"dark"\n',
        '1\t"open\n2\t12"\n',
        '1,"Main St\nBath, UK"\n',
        '"a"\t"b"\n' * 5 + '1\t"c"\n',
        '"a"\t"b"\n' * 1_001 + '"c"\tplain\n',
    ],
    ids=range(5),
)
def test_an_export_that_has_two_readings_needs_an_option(content):
    with pytest.raises(BadRequest, match=r"--enclosed .* --not-enclosed"):
        export(content)


def test_an_option_settles_the_quotes():
    assert export('1\t"dark"\n', enclosed=False) == {"1": '"dark"'}
    assert export('a\t"dark"\n', enclosed=True) == {"a": "dark"}
    with pytest.raises(BadRequest, match="need --format mysql"):
        read("key,value\n", enclosed=True)


@pytest.mark.parametrize(
    ("name", "content", "first"),
    [
        ("stdin", "bolt\t1,50\nnut\t0,25\n", ("bolt", "1,50")),
        ("a.csv", "bolt\t1,50,2\n", ("bolt", "1,50,2")),
        ("a.tsv", "Lovelace, Ada\t36\n", ("Lovelace, Ada", "36")),
        ("stdin", 'a,"x\ty"\nb,z\n', ("a", "x\ty")),
        ("stdin", "bolt;1,50\nnut;2\n", ("bolt", "1,50")),
        ("stdin", "a,x;y\nb,z\n", ("a", "x;y")),
        ("stdin", '\na,"x\ny;z"\n', ("a", "x\ny;z")),
        ("stdin", "\na\tb\n", ("a", "b")),
    ],
)
def test_the_delimiter_of_a_table_without_a_header_is_found(name, content, first):
    good, bad = read(content, name=name, columns="key,value")
    assert (next(iter(good.items())), bad) == (first, {})


@pytest.mark.parametrize(
    "content",
    [
        *("bolt;1,50\n", 'bolt;"a,b"\n', "bolt|1,50\n", "Lovelace, Ada\t36\n", "a,x;y\n"),
        "a,x;y\nb,1\nc,2\nd;3\n",  # no majority decides
        "a:1\nb:2\n",
    ],
)
def test_an_uncertain_delimiter_is_refused(content):
    with pytest.raises(BadRequest, match="Add --delimiter"):
        read(content, columns="key,value")
