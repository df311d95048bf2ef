"""The help pages: their examples, their option groups and their width."""

import shlex
from collections.abc import Iterator

import click

from kvstore.cli.help_layout import Command
from kvstore.cli.main import cli


def with_subcommands(context: click.Context) -> Iterator[click.Context]:
    yield context
    if isinstance(context.command, click.Group):
        for name in context.command.list_commands(context):
            command = context.command.get_command(context, name)
            assert command is not None
            yield from with_subcommands(click.Context(command, context, info_name=name))


ROOT = click.Context(cli, info_name="kvstore", terminal_width=78)
CONTEXTS = {context.command_path: context for context in with_subcommands(ROOT)}


def test_each_main_command_shows_an_example() -> None:
    for path, context in CONTEXTS.items():
        if context.parent is ROOT and not isinstance(context.command, click.Group):
            assert f"Examples:\n  {path}" in context.get_help()


def test_each_example_is_accepted_by_its_command(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "out").mkdir()
    (tmp_path / "data").mkdir()
    (tmp_path / "users.csv").touch()
    (tmp_path / "users.jsonl").touch()
    for path, context in CONTEXTS.items():
        if isinstance(context.command, Command):
            for example in context.command.examples:
                assert example.startswith(path)
                context.command.make_context(path, shlex.split(example.removeprefix(path)))


def test_each_help_fits_in_80_columns() -> None:
    lines = [line for context in CONTEXTS.values() for line in context.get_help().splitlines()]
    assert [line for line in lines if len(line) > 80] == []


def test_arguments_are_not_listed_as_options() -> None:
    assert "Options:\n  --url" in CONTEXTS["kvstore put"].get_help()


def test_serve_lists_each_node_setting_in_a_group() -> None:
    text = CONTEXTS["kvstore serve"].get_help()
    ungrouped = text.partition("Options:\n")[2].partition("\n\n")[0]
    flags = [word for word in ungrouped.split() if word.startswith("--")]
    assert flags == ["--settings-file", "--check", "--help"]
