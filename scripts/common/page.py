"""Write figures into a page of the documentation, between the comments that mark their place."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from scripts.common.machine import measured_with

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

page_option: Final = click.option(
    "--page",
    type=click.Path(dir_okay=False, exists=True, path_type=Path),
    help="Also write the figures into this page, between the comments that mark their place.",
)


def with_markdown(page: str, mark: str, text: str) -> str:
    r"""Return the page with the text between ``<!-- mark -->`` and ``<!-- end -->``.

    >>> with_markdown("a\n<!-- x -->\nold\n<!-- end -->\nb", "x", "new")
    'a\n<!-- x -->\nnew\n<!-- end -->\nb'
    """
    before, begin, rest = page.partition(f"<!-- {mark} -->\n")
    _, end, after = rest.partition("<!-- end -->")
    if not end:
        raise click.ClickException(f"the page has no <!-- {mark} --> with an <!-- end -->")
    return f"{before}{begin}{text.strip()}\n{end}{after}"


def with_figures(page: str, mark: str, text: str) -> str:
    """Like `with_markdown`, but put the text into a code block."""
    return with_markdown(page, mark, f"```text\n{text.strip()}\n```")


def write_markdown(page: Path, mark: str, text: str) -> None:
    """Replace the marked part of a file."""
    page.write_text(with_markdown(page.read_text(), mark, text))


def publish(page: Path | None, mark: str, figures: str, settings: str) -> None:
    """Print figures with their release, machine and settings, and write them into the page."""
    text = f"{figures}\n{measured_with()} {settings}"
    click.echo(f"{text}\n")
    if page is not None:
        write_markdown(page, mark, text)


def table(headings: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    """Format a table in Markdown."""
    body = [list(headings), ["---"] * len(headings), *lines]
    return "\n".join("| " + " | ".join(line) + " |" for line in body) + "\n"
