"""Settings of `kvstore serve` that take a list."""

import pytest
from click.testing import CliRunner

from kvstore.cli.serve import serve


def test_a_repeated_list_warns_and_keeps_the_last():
    result = CliRunner().invoke(serve, ["--check", "--join", "not valid", "--join", "b:1"])
    assert result.exit_code == 0
    assert "--join is repeated, and only the last one counts: 'b:1'. To give" in result.stderr


@pytest.mark.parametrize("configured", [["a:1", "b:1"], "a:1,b:1"])
def test_a_list_in_the_configuration_file_is_used_without_a_warning(configured):
    result = CliRunner().invoke(serve, ["--check", "--rejoin"], default_map={"join": configured})
    assert result.output == "the settings are valid\n"
