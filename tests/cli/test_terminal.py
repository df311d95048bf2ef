"""On a terminal, stored text never acts as an escape code."""

import io
import json
import logging
import sys
from contextlib import contextmanager, redirect_stderr, redirect_stdout

import click
import pytest

import kvstore
from kvstore.cli.main import main
from kvstore.cli.output import stderr_console
from kvstore.cli.progress import Bar
from kvstore.common.log import configure_logging, get_logger
from kvstore.common.terminal import guarded
from kvstore.errors import BadRequest

CODES = ("\x1b]0;title\x07", "\x1b[2J", "\x1b[45m", "\x1b]8;;http://a\x1b\\", "\x9b2J", "\rx")
TEXT = "".join(CODES)


class Terminal(io.TextIOWrapper):
    def isatty(self):
        return True

    @property
    def text(self):
        return self.buffer.getvalue().decode()


@contextmanager
def terminal():
    screen = Terminal(io.BytesIO(), "utf-8", write_through=True)
    with redirect_stdout(screen), redirect_stderr(screen):
        yield screen
    assert [code for code in CODES if code in screen.text] == []


@pytest.fixture
def run(monkeypatch):
    def run(*words):
        monkeypatch.setattr(sys, "argv", ["kvstore", *words])
        with terminal() as screen, pytest.raises(SystemExit):
            main()
        return screen.text

    with kvstore.open(":memory:") as store:
        store.put_many({"text": TEXT, f"a:{TEXT}": [TEXT], b"b:\x9b2J": 1, "long": "x" * 200})
        monkeypatch.setattr(kvstore.Client, "__exit__", lambda *_: None)
        for module in ("data", "files.dump"):
            monkeypatch.setattr(f"kvstore.cli.{module}.connect", lambda *_: store)
        yield run
        store.close()


@pytest.mark.parametrize(
    "command",
    [
        "get text",
        "scan -o name",
        "scan -o json",
        "scan a: --separator : -o name",
        "dump - --format csv",
    ],
)
def test_commands_show_escape_codes_as_text(run, command):
    assert "\\u001b[2J" in run(*command.split())


def test_json_keeps_its_meaning(run):
    assert json.loads(run("get", "text", "--json")) == TEXT


def test_long_values_are_shortened(run):
    assert run("scan", "long").endswith("x...\n")


def test_errors_show_escape_codes_as_text(run, monkeypatch):
    def fail(*_):
        raise BadRequest(TEXT)

    monkeypatch.setattr("kvstore.cli.data.connect", fail)
    assert "\\u001b[2J" in run("get", "text")


def test_a_progress_bar_sends_only_its_own_codes(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "300")
    with terminal() as screen, guarded():
        console = stderr_console()
        with Bar(console, f"[link=a]{TEXT}", 1.0):
            click.echo(f"echoed {TEXT}", err=True)
            console.print(f"printed {TEXT}")
    hide_cursor = "\x1b[?25l"
    assert hide_cursor in screen.text
    assert all(f"{word}\\u001b]0" in screen.text for word in ("echoed ", "printed ", "[link=a]"))


def test_the_log_sends_only_its_own_codes(monkeypatch):
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    levels = {name: logging.getLogger(name).level for name in ("", "kvstore", "cluster")}
    with terminal() as screen, guarded():
        configure_logging()
        get_logger("kvstore.test").warning(TEXT, key=TEXT)
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)
    assert "\x1b[0m" in screen.text
    assert screen.text.count("\\u001b[2J") == 2
