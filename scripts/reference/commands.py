"""The page of the commands: what `--help` says, with the shared options only once."""

from collections.abc import Iterator
from inspect import cleandoc
from typing import Final

import click

from kvstore.cli.help_layout import Command
from kvstore.cli.main import COMMAND_GROUPS, cli
from kvstore.cli.output import cluster_options, output_option
from kvstore.server.settings import OPTIONS
from scripts.reference.markdown import code, escape, prose, table

_HEADER: Final = ("option", "meaning")


@click.command()
@cluster_options
@output_option
def _shared() -> None:
    """A command with the options that most commands have."""


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield "# Commands"
    yield (
        "`kvstore COMMAND --help` prints the same. [Command line](../use/cli.md) is the guide, and "
        "[Errors](errors.md#exit-statuses) has the exit statuses. `kvstore --version` prints the "
        "release, and `--config FILE` names a [configuration file](settings.md#configuration-file)."
    )
    yield "Many commands share these options:"
    yield table(_HEADER, _options(click.Context(_shared)).values())
    root = click.Context(cli, info_name="kvstore")
    for title, names in COMMAND_GROUPS.items():
        yield f"## {title}"
        for name in names:
            yield from _command(root, name)


def _command(parent: click.Context, name: str) -> Iterator[str]:
    assert isinstance(parent.command, click.Group)
    command = parent.command.get_command(parent, name)
    assert command is not None
    if command.hidden:
        return
    context = click.Context(command, parent, info_name=name)
    yield f"### `{context.command_path}`"
    yield code(" ".join([context.command_path, *command.collect_usage_pieces(context)]))
    yield from prose(cleandoc(command.help or "").partition("\f")[0])
    if isinstance(command, Command):
        yield code("\n".join(command.examples))
    options, shared = _options(context), _options(click.Context(_shared))
    settings = [each for each in options if each in OPTIONS] if "settings_file" in options else []
    common = [each for each in shared if options.get(each) == shared[each]]
    yield table(_HEADER, (row for each, row in options.items() if each not in settings + common))
    if common:
        yield f"Shared options: {', '.join(f'`--{each}`' for each in common)}."
    if settings:
        others = ", ".join(f"`{each}`" for each in OPTIONS if each not in settings)
        but = f", except {others}" if others else ""
        yield f"Each [node setting](settings.md#node-settings) is an option too{but}."
    if isinstance(command, click.Group):
        for subcommand in command.list_commands(context):
            yield from _command(context, subcommand)


def _options(context: click.Context) -> dict[str, tuple[str, str]]:
    """Return the rows of a command's options by their names."""
    options = (each for each in context.command.params if isinstance(each, click.Option))
    records = {each.name or "": each.get_help_record(context) for each in options}
    return {name: (f"`{row[0]}`", escape(row[1])) for name, row in records.items() if row}
