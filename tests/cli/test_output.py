"""How commands print their tables."""

from kvstore.cli.output import print_columns
from tests.support.calls import calls_in


def test_a_table_is_printed_with_one_write(capsys):
    calls = calls_in(lambda: print_columns(["key", "value"], [["a", 1], ["long", None]]))
    assert capsys.readouterr().out == "KEY   VALUE\na     1\nlong  -\n"
    assert calls["echo"] == 1
