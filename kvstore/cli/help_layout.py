"""Additions to click's help pages: examples, and options under several headings."""

from collections.abc import Mapping, Sequence
from typing import Any

import click


class Command(click.Command):
    """A command whose help shows examples, and may group its options.

    Args:
        examples: Complete command lines. They are never wrapped, so that they can be copied.
        option_groups: The parameter names to list under each heading. Other options are listed
            first, under "Options".
    """

    def __init__(
        self,
        *,
        examples: Sequence[str],
        option_groups: Mapping[str, Sequence[str]] | None = None,
        **attributes: Any,
    ) -> None:
        super().__init__(**attributes)
        self.examples = examples
        self._option_groups = option_groups or {}

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the description, followed by the examples."""
        super().format_help_text(ctx, formatter)
        with formatter.section("Examples"):
            for example in self.examples:
                formatter.write(f"  {example}\n")

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options by group, omitting empty groups."""
        options = [each for each in self.get_params(ctx) if isinstance(each, click.Option)]
        rows = {each.name: row for each in options if (row := each.get_help_record(ctx))}
        groups = {
            heading: [rows.pop(name) for name in names if name in rows]
            for heading, names in self._option_groups.items()
        }
        for heading, group in {"Options": list(rows.values()), **groups}.items():
            if group:
                with formatter.section(heading):
                    formatter.write_dl(group)
