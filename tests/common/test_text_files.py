"""Settings files in the encodings in which editors save them."""

from pathlib import Path

import pytest

from kvstore.cli.main import read_config
from kvstore.errors import SetupError
from kvstore.server.settings import load_settings

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"]


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_settings_files_may_have_any_marked_encoding(
    encoding: str, line_end: str, tmp_path: Path
) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(line_end.join(['name = "n-1"', "port = 22550", ""]).encode(encoding))
    settings = load_settings({}, {}, path)
    assert (settings.name, settings.port) == ("n-1", 22550)
    path.write_bytes(line_end.join(["[scan]", 'output = "json"', ""]).encode(encoding))
    assert read_config(path)["scan"] == {"output": "json"}


def test_a_settings_file_in_a_code_page_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes('port = 7500\nzone = "Zürich"\n'.encode("windows-1252"))
    for read in (lambda: load_settings({}, {}, path), lambda: read_config(path)):
        with pytest.raises(SetupError, match="line 2 has the byte 0xFC; save it as UTF-8"):
            read()
