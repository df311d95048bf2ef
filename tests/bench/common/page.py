"""Write a benchmark's full table to `build/`, and a short block of it into the manual."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import click

from scripts.reference.markdown import with_markdown
from tests.bench.common.excerpts import EXCERPTS, Excerpt
from tests.bench.common.machine import measured_with
from tests.support.paths import ROOT

BUILD: Final = ROOT / "build/benchmarks"

page_option: Final = click.option(
    "--page",
    type=click.Path(dir_okay=False, exists=True, path_type=Path),
    help="Also write the main figures into this page, between the comments that mark their place.",
)


def block_of(page: str, mark: str) -> str:
    """Return the text between ``<!-- mark -->`` and ``<!-- end -->``."""
    return page.partition(f"<!-- {mark} -->\n")[2].partition("<!-- end -->")[0]


def write_markdown(page: Path, mark: str, text: str) -> None:
    """Replace the marked part of a file."""
    page.write_text(with_markdown(page.read_text(), mark, text))


def publish(
    page: Path | None, mark: str, figures: str, settings: str = "", *, origin: str = ""
) -> None:
    """Print figures, save them as `BUILD`/MARK.md, and write their excerpt into the page.

    Each copy ends with the settings and the ``origin``, which is by default this release and
    machine. The page comes last, so that an error in it loses no results.
    """
    footer = f"{origin or measured_with()} {settings}".strip()
    text = f"{figures.strip()}\n\n{footer}\n"
    click.echo(text)
    in_build(f"{mark}.md").write_text(text)
    if page is not None:
        shown = excerpt_of(figures, EXCERPTS[mark]) if mark in EXCERPTS else figures
        write_markdown(page, mark, f"{shown.strip()}\n\n{footer}")


def in_build(name: str) -> Path:
    """Return the path of a file of results, and create its folder."""
    BUILD.mkdir(parents=True, exist_ok=True)
    return BUILD / name


def excerpt_of(text: str, excerpt: Excerpt) -> str:
    """Format the chosen rows and columns of the first table in a text."""
    headings, *rows = tables_in(text)[0]
    wanted = excerpt.columns or headings
    places = [at for at, heading in enumerate(headings) if at == 0 or heading in wanted]
    chosen = [row for row in rows if re.match(excerpt.rows, "; ".join(row))]
    return table([headings[at] for at in places], ([row[at] for at in places] for row in chosen))


def tables_in(text: str) -> list[list[list[str]]]:
    """Return the rows of each Markdown table in a text, beginning with its headings."""
    tables = []
    for found in re.findall(r"(?:^\|.*\|\n?)+", text, re.MULTILINE):
        headings, _, *rows = (
            [cell.strip() for cell in line.split("|")[1:-1]] for line in found.splitlines()
        )
        tables.append([headings, *rows])
    return tables


def table(headings: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    """Format a table in Markdown."""
    body = [list(headings), ["---"] * len(headings), *lines]
    return "\n".join("| " + " | ".join(line) + " |" for line in body) + "\n"
