"""Record the commands of a command line, with their arguments and flags."""

from __future__ import annotations

import click

from scripts.compatibility.record import Item, Record


def record_command(path: str, command: click.Command) -> Record:
    """Record a command with its arguments, flags and subcommands."""
    item = Item()
    record = {path: item}
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for number, argument in enumerate(arguments, 1):
        item.offers.add(f"takes argument {number}")
        if argument.nargs < 0:
            item.offers |= {"takes any number of arguments"}
            item.offers |= {f"takes argument {later}" for later in range(number, 10)}
        if argument.required:
            item.demands.add(f"needs argument {number}")
    for option in (each for each in command.params if isinstance(each, click.Option)):
        if option.required:
            item.demands.add(f"needs {max(option.opts, key=len)}")
        for flag in (*option.opts, *option.secondary_opts):
            record[f"{path} {flag}"] = _option(option)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if subcommand := command.get_command(context, name):
                record |= record_command(f"{path} {name}", subcommand)
    return record


def _option(option: click.Option) -> Item:
    item = Item({"stands alone" if option.is_flag or option.count else "takes a value"})
    if option.multiple:
        item.offers.add("can be repeated")
    variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or ()
    item.offers |= {f"is read from ${variable}" for variable in variables}
    if isinstance(option.default, str | int | float) and not option.is_flag:
        item.offers.add(f"has the default {option.default}")
    if isinstance(option.type, click.Choice):
        item.offers |= {f"takes {choice}" for choice in option.type.choices}
        item.demands.add("takes only listed values")
    return item
