"""Tables that `kvstore load` reads only with an option, which its messages name."""

import pytest

from kvstore.errors import BadRequest
from tests.cli.test_load_files import PEOPLE, read

TEXTS = {"1": '"Wait', "2": 'a 12"', "3": '"Hi" she said', "4": '"a"', "5": '="1"', "6": '"\\"'}
PLAIN_TSV = "".join(f"{key}\t{text}\n" for key, text in TEXTS.items())


def test_literal_quotes_are_part_of_the_cells():
    notes = []
    assert read(f"key\tvalue\n{PLAIN_TSV}", literal_quotes=True, notes=notes) == (TEXTS, {})
    assert read(PLAIN_TSV, columns="key,value", literal_quotes=True, notes=notes) == (TEXTS, {})
    assert read('"a;b,c,d\n', columns="key,value", literal_quotes=True)[0] == {'"a': "b,c,d"}
    assert notes == []


def test_a_header_may_have_literal_quotes():
    text = 'id\t"a" b\n1\tx\n'
    with pytest.raises(BadRequest, match="--literal-quotes"):
        read(text, "id", form="csv")
    assert read(text, "id", literal_quotes=True)[0] == {"1": {"id": "1", '"a" b': "x"}}


@pytest.mark.parametrize(("delimiter", "warnings"), [("\t", 1), (",", 0)])
def test_the_first_tsv_cell_that_spans_lines_gets_a_warning(delimiter, warnings):
    notes = []
    text = 'key,value\na,"1\n2"\nb,"3\n4"\n'.replace(",", delimiter)
    assert read(text, notes=notes) == ({"a": "1\n2", "b": "3\n4"}, {})
    assert len(notes) == warnings
    assert all("lines 2 to 3" in note and "--literal-quotes" in note for note in notes)


@pytest.mark.parametrize(
    "rows", ['a\t"Hi" she said\n', 'a\t"open\n', 'a\t"open\nb\t""x\nc\t"x\n', '"a\tb"\n']
)
def test_each_error_about_quotes_names_the_option(rows):
    _, bad = read(f"key\tvalue\ngood\t1\n{rows}")
    assert len(bad) == rows.count("\n")
    assert all("--literal-quotes" in reason for reason in bad.values())


def test_comments_are_skipped_only_with_the_option():
    text = "# Countries, by code\n#code\tname\nAD\tAndorra\n# a, b\n# c, d\n"
    notes = []
    good, _ = read(text, columns="key,value", delimiter="tab", notes=notes)
    assert good.keys() == {"#code", "AD"}
    assert ["--comment '#'" in note for note in notes] == [True]
    assert read(text, columns="key,value", comment="#") == ({"AD": "Andorra"}, {})


def test_any_number_of_comments_may_precede_the_header():
    text = '# a, "b\n# a, b, c\n' * 60 + "id,name\n1,Ada\n2,Zoë\n3,a,b\n"
    with pytest.raises(BadRequest, match="--comment '#'"):
        read(text, "id", form="csv")
    good, bad = read(text, "id", comment="#")
    assert (good, [*bad]) == (PEOPLE, [124])


def test_a_comment_begins_only_where_a_row_would():
    text = 'key,value\n#,"open\na,"1\n# title"\n"#b",#fff\nc,"open\n#,x\nd,4\n#,y\n'
    good, bad = read(text, comment="#")
    assert (good, [*bad]) == ({"a": "1\n# title", "#b": "#fff", "d": "4"}, [6])


@pytest.mark.parametrize(
    ("header", "names"),
    [
        (",id,a,b", "column_1,id,a,b"),
        (",,id,a", "column_1,column_2,id,a"),
        ("id,Other,a,Other", "id,Other,a,Other_4"),
        ("id,a,a,a_3", "id,a,a_3_3,a_3"),
    ],
)
def test_unnamed_and_repeated_columns_are_renamed_with_the_option(header, names):
    text = f"{header}\nw,x,y,z\n{header}\n"
    with pytest.raises(BadRequest, match="add --rename-columns"):
        read(text, "id")
    row = dict(zip(names.split(","), "wxyz", strict=True))
    for name, cell in row.items():
        assert read(text, name, rename_columns=True) == ({cell: row}, {})


@pytest.mark.parametrize("label", ["Mazda", "0"])
def test_an_unnamed_first_column_may_have_the_keys(label):
    text = f",mpg,cyl\n{label},21,6\n"
    with pytest.raises(BadRequest, match="--key ''"):
        read(text, form="csv")
    row = {"column_1": label, "mpg": "21", "cyl": "6"}
    assert read(text, "") == read(f",,\nCars,,\n{text}", "") == ({label: row}, {})


@pytest.mark.parametrize("option", [{"comment": "#"}, {"literal_quotes": True}])
@pytest.mark.parametrize("form", [None, "mysql"])
def test_other_formats_refuse_the_options_of_csv(option, form):
    with pytest.raises(BadRequest, match="only to CSV"):
        read('{"key": "a", "value": 1}', form=form, **option)


@pytest.mark.parametrize("comment", ["# sorted by name, id, ascending", "# by name, id"])
def test_a_comment_that_is_taken_for_the_header_names_the_option(comment):
    text = f"{comment}\nid,a,b,c\n1,x,y,z\n"
    with pytest.raises(BadRequest, match="--comment '#'"):
        read(text, "id")
    assert read(text, "id", comment="#")[0].keys() == {"1"}


@pytest.mark.parametrize("top", ["#id,name\n", "# id, old\n\n# id,name\n\n", '# "id","name"\r\n'])
@pytest.mark.parametrize("delimiter", [",", "\t"])
def test_the_last_comment_above_the_rows_can_be_the_header(top, delimiter):
    text = f"{top}1,Ada\n# id,other\n2,Zoë\n".replace(",", delimiter)
    assert read(text, "id", comment="#") == (PEOPLE, {})


def test_all_rows_below_a_header_in_a_comment_keep_their_content_and_line_numbers():
    rows = "".join(f"{number},x\n" for number in range(100))
    good, bad = read(f'# key,value\na,"1\n\n# 2"\nx,y,z\n{rows}x,y,z\n', comment="#")
    assert good == {"a": "1\n\n# 2"} | dict.fromkeys(map(str, range(100)), "x")
    assert [*bad] == [5, 106]


def test_a_remark_shows_the_comment_that_is_the_header_and_the_first_row():
    notes = []
    read("# export\n# id,name\n\nnumber,person\n1,Ada\n", "id", comment="#", notes=notes)
    (note,) = notes
    assert "comment in line 2 is read as the header" in note
    assert note.endswith("The first row is line 4: 'number,person'")


def test_a_header_below_a_title_is_preferred_to_a_comment():
    assert read("# id,other\nPeople\nid,name\n1,Ada\n2,Zoë\n", "id", comment="#") == (PEOPLE, {})


@pytest.mark.parametrize("text", ["# id,name\n# by id\n1,Ada\n", "1,Ada\n# id,name\n2,Zoë\n"])
def test_no_other_comment_is_the_header(text):
    with pytest.raises(BadRequest, match="no column 'id'"):
        read(text, "id", comment="#")
