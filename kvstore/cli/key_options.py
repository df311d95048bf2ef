"""Options that select keys.

Users repeat them to select more, but click keeps only the last. And a script passes an empty prefix
if its variable is unset, so a command that changes keys refuses that.
"""

from collections.abc import Sequence
from datetime import date, time
from typing import Any

import click

from kvstore.errors import BadRequest


class KeyOption(click.Option):
    """An option that takes its last value, and warns if it was also given with another."""

    hint = ""
    """The end of the warning."""

    def __init__(self, names: Sequence[str], default: str | None = None, **attributes: Any) -> None:
        super().__init__(names, multiple=True, callback=self._choose, **attributes)
        if default is not None:  # click's constructor would demand a list
            self.default = default

    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:
        """Also accept a single value, as the configuration file has it."""
        if value == [] or isinstance(value, dict):  # ignoring it would select all keys
            message = f"the configuration file must give a string, not {value!r}"
            raise click.BadParameter(message, ctx, self)
        is_single = isinstance(value, str | int | float | date | time)
        return super().type_cast_value(ctx, [value] if is_single else value)

    def _choose(self, _: click.Context, __: object, given: tuple[str, ...]) -> str | None:
        if len(set(given)) > 1:
            self._report_conflict(given)
        return given[-1] if given else None

    def _report_conflict(self, given: tuple[str, ...]) -> None:
        click.echo(
            f"kvstore: {self.opts[0]} is repeated, and only the last one counts: {given[-1]!r}"
            + self.hint,
            err=True,
        )


class PrefixOption(KeyOption):
    """An option that refuses different prefixes, because the keys of one would be left out."""

    def _report_conflict(self, given: tuple[str, ...]) -> None:
        prefixes = " and ".join(map(repr, dict.fromkeys(given)))
        raise click.UsageError(
            f"{self.opts[0]} takes one prefix, but got {prefixes}. Nothing was done: run the "
            "command once for each prefix"
        )


def check_selecting_prefix(option: str, prefix: str | None, *, all_keys: bool) -> None:
    """Refuse an empty prefix that selects the keys to change, unless ``--all`` is given."""
    if prefix == "" and not all_keys:
        raise BadRequest(
            f"{option} is empty, which would select all keys; nothing was changed. If you want "
            "that, add --all"
        )


def check_added_prefix(option: str, prefix: str | None) -> None:
    """Refuse an empty prefix that is to be added to each key.

    ``--all`` does not allow it: ``--all --into "$COPY"`` must never overwrite the original keys.
    """
    if prefix == "":
        raise BadRequest(
            f"{option} is empty, so the keys would be stored without a prefix; nothing was "
            f"changed. If you want that, leave out {option}"
        )
