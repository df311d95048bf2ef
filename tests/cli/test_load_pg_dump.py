"""Tables in the SQL scripts of pg_dump. The statements have the forms that version 15 writes."""

import gzip
from itertools import chain

import pytest

from kvstore.cli.files.reading import Options, read_rows
from kvstore.cli.files.rows import Row, Shape
from kvstore.cli.files.source import open_source
from kvstore.errors import BadRequest
from tests.cli.test_load_files import PEOPLE, read

HEAD = "--\n-- PostgreSQL database dump\n--\n\n\\restrict abc\n\nSET row_security = off;\n\n"


def copy(table, *rows):
    return "\n".join([f"COPY {table} FROM stdin;", *rows, "\\.", "", ""])


USERS = copy("public.users (id, name)", "1\tAda", "2\tZoë")
AUDIT = copy("audit.users (id, name)", "9\tit's")
DUMP = HEAD + AUDIT + USERS + copy("public.empty (id)")


def keys_in(path, notes, **options):
    with open_source(str(path)) as source:
        rows = read_rows(source, Shape("id"), Options(**options), notes.append)
        return [row.key for row in chain.from_iterable(rows) if isinstance(row, Row)]


@pytest.mark.parametrize("table", ["users", "public.users", '"public"."users"'])
@pytest.mark.parametrize(("line_end", "encoding"), [("\n", "utf-8"), ("\r\n", "utf-16")])
def test_only_the_named_table_is_read(table, line_end, encoding):
    assert read(DUMP.replace("\n", line_end).encode(encoding), "id", table=table) == (PEOPLE, {})


def test_a_table_may_be_empty():
    assert read(DUMP, "id", table="empty") == ({}, {})


@pytest.mark.parametrize("head", [HEAD, "", "-- By hand\nBEGIN;\n"])
@pytest.mark.parametrize("options", [{}, {"form": "postgres"}, {"table": "user"}])
def test_the_refusal_lists_the_tables(head, options):
    with pytest.raises(BadRequest, match=r"--table.*: audit\.users, users, empty$"):
        read(DUMP.replace(HEAD, head), "id", **options)


@pytest.mark.parametrize("form", [None, "postgres"])
def test_columns_do_not_choose_among_several_tables(form, tmp_path):
    path = tmp_path / "shop.sql.gz"
    path.write_bytes(gzip.compress(DUMP.encode()))
    with pytest.raises(BadRequest, match=r"audit\.users, users"):
        keys_in(path, [], form=form, columns="id,name")


def test_columns_still_read_a_dump_of_one_table(tmp_path):
    path = tmp_path / "users.sql"
    path.write_bytes((HEAD + USERS).encode())
    notes = []
    assert keys_in(path, notes, form="postgres", columns="id,name") == [b"1", b"2"]
    assert "--table" in notes[0]


def test_a_statement_may_be_the_title_of_a_csv_table():
    assert read("BEGIN;\nid,name\n1,Ada\n2,Zoë\n", "id") == (PEOPLE, {})


@pytest.mark.parametrize(
    "around",
    [
        "CREATE FUNCTION f() AS $_$ select $$\n{}$$ $_$;\n",
        "COMMENT ON TABLE a$b$ IS 'it''s -- \n{}\\';\n",
        "-- Name: it's; Type: TABLE\n/*\n{}*/\n",
        "COPY public.notes (text) FROM stdin;\n{}",
    ],
)
def test_text_that_looks_like_a_copy_is_not_one(around):
    dump = HEAD + around.format(copy("public.users (id, name)", "7\twrong")) + USERS
    assert read(dump, "id", table="users") == (PEOPLE, {})


def test_quoted_names_may_have_any_character():
    dump = copy('public."A (""b"")" (id, "c, d", "e\nf")', "1\t2\t3")
    assert read(dump, "id", table='A ("b")') == ({"1": {"id": "1", "c, d": "2", "e\nf": "3"}}, {})


def test_a_copy_may_name_its_delimiter():
    dump = USERS.replace("stdin", "stdin DELIMITER '|'").replace("\t", "|")
    assert read(dump, "id", table="users") == (PEOPLE, {})


def test_old_dumps_name_the_schema_in_the_search_path():
    dump = "SET search_path = audit, pg_catalog;\n" + AUDIT.replace("audit.", "")
    dump += "SET search_path = public, pg_catalog;\n" + USERS.replace("public.", "")
    assert read(dump, "id", table="users") == (PEOPLE, {})
    assert read(dump, "id", table="audit.users") == ({"9": {"id": "9", "name": "it's"}}, {})


def test_all_partitions_that_are_copied_into_the_table_are_read():
    dump = copy("users (id, name)", "1\tAda") + AUDIT + copy("users (name, id)", "Zoë\t2")
    assert read(dump, "id", table="users") == (PEOPLE, {})


def test_columns_can_be_renamed_and_no_row_is_a_header():
    dump = copy("settings (k, v)", "key\tvalue", "a\t\\N", "b\t\\\\.\\n")
    found = read(dump, table="settings", columns="key,value")
    assert found == ({"key": "value", "a": None, "b": "\\.\n"}, {})


@pytest.mark.parametrize("rest", ["", "2\tZ"])
def test_a_truncated_table_is_reported_and_its_partial_row_is_left_out(rest):
    good, bad = read(USERS.partition("2\t")[0] + rest, "id", table="users")
    assert good == {"1": PEOPLE["1"]}
    assert ["the file ends" in reason for reason in bad.values()] == [True]


@pytest.mark.parametrize(
    ("dump", "options", "advice"),
    [
        (HEAD + "INSERT INTO public.users VALUES (1);\n", {}, "without --inserts"),
        (DUMP.replace("database dump", "database cluster dump"), {}, "one database"),
        ("PGDMP\x01\x0e\x00", {}, "pg_restore"),
        ("toc.dat\x00\n" + USERS, {}, "pg_restore"),
        (USERS.replace("stdin", "stdin WITH CSV"), {}, "WITH CSV"),
        (copy("users", "1"), {}, "--columns"),
        (copy("users (uid, name)"), {}, "uid"),
        (DUMP, {"columns": "id"}, "2 columns"),
        (DUMP, {"form": "csv"}, "--format postgres"),
    ],
)
def test_a_table_that_cannot_be_read_is_refused_with_advice(dump, options, advice):
    with pytest.raises(BadRequest, match=advice):
        read(dump, "id", table="users", **options)


def encoded_dump(declared, codec, key):
    return f"{HEAD}SET client_encoding = '{declared}';\n{copy('t (id)', key)}".encode(codec)


@pytest.mark.parametrize(
    ("declared", "codec", "key", "option"),
    [
        ("LATIN9", "iso8859-15", "5€", None),
        ("WIN1251", "cp1251", "Зоя", None),
        ("KOI8R", "koi8-r", "Зоя", None),
        ("BIG5", "cp950", "碁恒裏", None),
        ("SJIS", "cp932", "表①", None),  # the second byte is a backslash
        ("LATIN1", "latin-1", "Ã©", "latin-1"),  # also valid as UTF-8
        ("LATIN1", "utf-8", "Zoë", "utf-8"),
        ("LATIN1", "utf-8-sig", "Zoë", None),
        ("LATIN1", "ascii", "Zoe", None),
        ("LATIN1", "utf-16", "Zoë", None),  # redirected by PowerShell
        ("LATIN1", "cp1251", "Зоя", "cp1251"),
    ],
)
def test_client_encoding_is_used_instead_of_asking(declared, codec, key, option, tmp_path):
    path = tmp_path / "shop.sql"
    path.write_bytes(encoded_dump(declared, codec, key))
    assert keys_in(path, [], table="t", encoding=option) == [key.encode()]
    assert [*read(path.read_bytes(), "id", table="t", encoding=option)[0]] == [key]


@pytest.mark.parametrize(("declared", "key"), [("LATIN1", "Zoë"), ("WIN1251", "Зоя")])
def test_a_dump_that_may_have_been_converted_to_utf_8_needs_an_option(declared, key, tmp_path):
    path = tmp_path / "shop.sql"
    path.write_bytes(encoded_dump(declared, "utf-8", key))
    with pytest.raises(BadRequest, match=r"nothing was stored.*--encoding utf-8"):
        keys_in(path, [], table="t")
    with pytest.raises(BadRequest, match="--encoding utf-8"):
        read(path.read_bytes(), "id", table="t")


def test_a_late_byte_shows_that_a_file_was_not_converted(tmp_path):
    path = tmp_path / "shop.sql"
    rest = "--\n" + "-" * 300_000 + "\n-- Zoë\n"
    path.write_bytes(encoded_dump("LATIN1", "latin-1", "Ã©") + rest.encode("latin-1"))
    assert keys_in(path, [], table="t") == ["Ã©".encode()]


@pytest.mark.parametrize("declared", ["SQL_ASCII", "UTF8"])
def test_the_user_is_asked_if_client_encoding_does_not_help(declared):
    with pytest.raises(BadRequest, match="--encoding windows-1252"):
        read(encoded_dump(declared, "latin-1", "Zoë"), "id", table="t")
