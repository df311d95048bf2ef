"""How `load --key` makes keys: from several fields, from MongoDB's ids, and from padded cells."""

import json

import msgpack
import pytest

from kvstore import keys
from kvstore.errors import BadRequest
from tests.cli.test_load_files import read

ROWS = [{"a": 7, "b": 2.0}, {"a": "x:y", "b": "z"}, {"a": "x", "b": "y:z"}]
TABS = "7\t2\nx:y\tz\nx\ty:z\n"
COMMAS = TABS.replace("\t", ",")
FILES = {
    "only key columns": ("a,b\n" + COMMAS, {}),
    "only key columns, quoted rows": ('a,b\n"7","2"\n"x:y","z"\n"x","y:z"\n', {}),
    "only key columns, below a title": ("Sales\nA,B\n" + COMMAS, {}),
    "only key columns, in a comment": ("# a,b\n" + COMMAS, {"comment": "#"}),
    "title and capitals": ("Sales\nA\tB\n" + TABS, {}),
    "header in a comment": ("# a\tb\n" + TABS, {"comment": "#"}),
    "no header": (COMMAS, {"columns": "a,b"}),
    "mysql": ("a\tb\n" + TABS, {"form": "mysql"}),
    "postgres": ("a\tb\n" + TABS, {"form": "postgres"}),
    "pg_dump": (f"COPY t (a, b) FROM stdin;\n{TABS}\\.\n", {"table": "t"}),
    "JSON lines": ("\n".join(map(json.dumps, ROWS)), {}),
    "API response": (json.dumps({"a": 1, "results": ROWS}), {}),
    "MessagePack": (b"".join(map(msgpack.packb, ROWS)), {"form": "msgpack"}),
}


@pytest.mark.parametrize(("content", "options"), FILES.values(), ids=FILES)
def test_all_formats_join_key_fields_as_programs_do(content, options):
    good, bad = read(content, "a,b", **options)
    assert list(good) == ["7:2", keys.join("x:y", "z"), keys.join("x", "y:z")]
    assert not bad


@pytest.mark.parametrize(("content", "options"), FILES.values(), ids=FILES)
def test_the_missing_key_field_is_named(content, options):
    name = "rows.json" if content[0] == "{" else "rows.csv"
    with pytest.raises(BadRequest, match=r"(field|column) 'c'"):
        read(content, "c,a", name=name, **options)


def test_key_fields_are_joined_in_the_given_order():
    assert read("a,b,c\n1,2,3\n", "c, a") == ({"3:1": {"a": "1", "b": "2", "c": "3"}}, {})


@pytest.mark.parametrize(
    "content",
    [
        'a,b,"A,B"\n1,2,x:y\n',
        '"a,b"\nx:y\n',
        'Sales by year,a,b\n"a,b",c,d,e\nx:y,1,2,3\n',
        "a,b;c,a,b\nx:y;1\n",
        '{"a": 1, "b": 2, "a,b": "x:y"}',
        '{"a": 1, "b": 2, "rows": [{"a,b": "x:y"}], "others": [{"a": 1, "b": 2}]}',
    ],
)
def test_a_field_with_a_comma_in_its_name_wins(content):
    good, _ = read(content, "a,b")
    assert list(good) == ["x:y"]


def test_a_single_column_with_a_comma_and_a_space_in_its_name_is_not_split():
    notes = []
    column = "City, State"
    content = f"{column}\nAustin, TX\nBerlin\tBE\n"
    good, _ = read(content, column, notes=notes)
    assert list(good) == ["Austin, TX", "Berlin\tBE"]
    assert "--delimiter ," in notes[0]
    assert list(read(f"{column}\n1,2\n", column, delimiter=",")[0]) == ["1:2"]


@pytest.mark.parametrize("header", ["a,b", "A,B", "a,b  ", "a,b\r", "\ufeffa,b"])
def test_a_join_table_is_split_with_a_remark(header):
    notes = []
    assert list(read(f"{header}\n1,10\n2,10\n", "a,b", notes=notes)[0]) == ["1:10", "2:10"]
    (remark,) = notes
    assert "2 columns" in remark
    assert "--delimiter tab" in remark


@pytest.mark.parametrize(
    ("content", "options"),
    [
        ('"a,b"\n"1,10"\n', {}),
        ('a,b\n"1,10"\n', {}),
        ('a,b\n# x,y\n"1,10"\n', {"comment": "#"}),
        ("a,b\n1,10\n", {"delimiter": "tab"}),
        ("sep=;\na,b\n1,10\n", {}),
        ("a,b;c\n1,10;x\n", {}),
        ("a,b;\n1,10;\n", {}),
        ("a,b\n1,10\n", {"name": "rows.tsv"}),
        ("a,b\n1,10\n", {"form": "mysql"}),
    ],
)
def test_a_quoted_name_or_another_delimiter_keeps_one_column(content, options):
    assert list(read(content, "a,b", **options)[0]) == ["1,10"]


def test_rows_without_a_comma_keep_one_column():
    assert list(read("a,b\nunknown\n", "a,b")[0]) == ["unknown"]


def test_a_space_after_any_comma_keeps_one_column():
    assert list(read("a,b, c\n1,2, 3\n", "a,b, c")[0]) == ["1,2, 3"]


def test_a_row_is_left_out_only_if_all_key_fields_are_empty():
    good, bad = read("a,b,c\n1,,x\n,1,x\n,,x\n", "a,b")
    assert list(good) == [keys.join("1", ""), keys.join("", "1")]
    assert bad == {4: "the field 'a,b' is empty"}


@pytest.mark.parametrize(
    ("exported", "key"),
    [
        ({"$oid": "65a000000000000000000001"}, "65a000000000000000000001"),
        ({"$numberInt": "0"}, "0"),
        ({"$numberLong": "-9007199254740993"}, "-9007199254740993"),
        (
            {"$binary": {"base64": "ABEiM0RVZneImaq7zN3u/w==", "subType": "04"}},
            "00112233-4455-6677-8899-aabbccddeeff",
        ),
    ],
)
def test_an_id_of_mongodb_becomes_text_only_in_the_key(exported, key):
    document = {"_id": exported, "items": [{"_id": exported}]}
    assert read(json.dumps(document), "_id") == ({key: document}, {})


@pytest.mark.parametrize(
    "exported",
    [
        {"$oid": "65a000000000000000000001", "shard": 2},
        {"$oid": ""},
        {"$binary": {"base64": "AA==", "subType": "04"}},
        {"$binary": {"base64": "ABEiM0RVZneImaq7zN3u/w==", "subType": "03"}},  # byte order unknown
    ],
)
def test_other_objects_are_not_keys(exported):
    with pytest.raises(BadRequest, match="must be text or a whole number"):
        read(json.dumps({"_id": exported}), "_id")


@pytest.mark.parametrize(
    ("fields", "last_key", "remarks"), [("code", "FR ", 1), ("n,code", "3:FR=20", 1), ("n", "3", 0)]
)
def test_padding_stays_in_a_key_with_one_remark(fields, last_key, remarks):
    notes = []
    dump = "COPY t (n, code) FROM stdin;\n1\tUSA\n2\tDE \n3\tFR \n\\.\n"
    good, _ = read(dump, fields, table="t", notes=notes)
    assert last_key in good
    assert ["spaces of 'DE '" in note for note in notes] == [True] * remarks
