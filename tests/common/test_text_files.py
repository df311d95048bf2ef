"""Encodings of text files, and settings files in the encodings in which editors save them."""

from __future__ import annotations

import codecs
import io
from typing import TYPE_CHECKING

import pytest

from kvstore.cli.main import read_config
from kvstore.common.text_files import UnknownEncoding, find_encoding, marked_encoding, readings
from kvstore.errors import SetupError
from kvstore.server.settings import load_settings

if TYPE_CHECKING:
    from pathlib import Path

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


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_the_encoding_of_a_file_is_found(encoding: str) -> None:
    data = ("name\n" * 1_000).encode(encoding)
    found = find_encoding(io.BytesIO(data))
    assert codecs.decode(data, found) == "name\n" * 1_000


def test_the_first_wrong_line_is_found_anywhere() -> None:
    with pytest.raises(UnknownEncoding) as caught:
        find_encoding(io.BytesIO(b"x" * 99 + b"\n" * 3_000_000 + "Zoë".encode("cp1252") + b"\n"))
    assert caught.value.line == 3_000_001
    assert caught.value.readings["windows-1252"] == "Zoë"


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("Zoë, Jürgen, –, €", "windows-1252"),
        ("\u00b4s-Gravenhage, Besançon", "windows-1252"),
        ("Łódź, Škoda", "windows-1250"),
        ("имя, Ада", "windows-1251"),
        ("名前, 東京", "shift_jis"),
        ("姓名, 北京", "gb18030"),
        ("Zoë, Jürgen", "cp850"),
    ],
)
def test_the_right_encoding_is_among_the_readings(text: str, encoding: str) -> None:
    assert readings(text.encode(encoding))[encoding] == text


def test_a_byte_that_windows_1252_lacks_does_not_hide_it() -> None:
    assert readings(b"Gen\xe8ve a\x81")["windows-1252"] == "Genève, a\ufffd"


def test_a_damaged_byte_does_not_hide_that_a_text_is_utf_8() -> None:
    assert readings("Zoë, Jürgen, ".encode() + b"\xff") == {"utf-8": "Zoë, Jürgen, \ufffd"}


def test_binary_data_has_no_text_encoding() -> None:
    assert marked_encoding(bytes(range(256)) * 4) is None
