"""Markdown from docstrings and help texts. A page is a sequence of blocks."""

import re
from collections.abc import Iterable, Iterator, Sequence
from textwrap import dedent
from typing import Final

import click

_CODE_SPAN: Final = re.compile(r"(`+[^`]+`+)")
_MANUAL_PATH: Final = re.compile(r"\bdocs/([\w/-]+\.md)")


def code(text: str, language: str = "text") -> str:
    """Return a block of code."""
    return f"```{language}\n{text}\n```"


def escape(text: str) -> str:
    """Keep Markdown from interpreting plain text. Code spans and *emphasis* stay as they are."""
    pieces = _CODE_SPAN.split(text)
    pieces[::2] = [re.sub(r"([<\\]|\*(?!\w)(?<!\w\*))", r"\\\1", plain) for plain in pieces[::2]]
    return "".join(pieces)


def link_manual(text: str, page: str) -> str:
    """Turn paths such as docs/use/watch.md into links. ``page`` is relative to docs/reference/."""
    to_docs = "../" * (page.count("/") + 1)
    pieces = _CODE_SPAN.split(text)
    pieces[::2] = [_MANUAL_PATH.sub(rf"[\1]({to_docs}\1)", plain) for plain in pieces[::2]]
    return "".join(pieces)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, or nothing if there are no rows."""
    lines = [_row(row) for row in rows]
    return "\n".join([_row(header), _row(["---"] * len(header)), *lines]) if lines else ""


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in cells) + " |"


def prose(text: str) -> Iterator[str]:
    """Convert paragraphs. Indented ones, doctests and click's unwrapped ones become code."""
    for block in re.split(r"\n\n(?! )|(?<=:)\n\n", text.strip("\n")):
        if block.startswith(">>>"):
            yield code(block, "pycon")
        elif block.startswith((" ", "\b")):
            yield code(dedent(block.replace("\b\n", "")))
        elif block != "::":
            yield escape(re.sub("::$", ":", block))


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
