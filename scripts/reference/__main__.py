"""Write the reference pages, or with ``--check`` fail if one is out of date."""

import gc
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import click

from scripts.reference import CHECKOUT, commands, errors, interface, metrics, ring, settings
from scripts.reference.markdown import link_manual, with_markdown
from scripts.reference.subjects import SUBJECTS

PAGES: Final[dict[str, Callable[[], Iterator[str]]]] = {
    "api.md": interface.index_page,
    **{f"api/{name}.md": partial(interface.subject_page, each) for name, each in SUBJECTS.items()},
    "commands.md": commands.page,
    "settings.md": settings.page,
    "metrics.md": metrics.page,
    "errors.md": errors.page,
}

NOTICE: Final = (
    "<!-- Generated from the code by `make format` (scripts/reference). Do not edit. -->"
)


@click.command()
@click.option("--check", is_flag=True, help="Write nothing; fail if a page is out of date.")
def main(check: bool) -> None:
    """Write the parts of docs/ that are generated from the code."""
    gc.disable()  # griffe makes many objects, and keeps them all
    update(CHECKOUT / "docs", check=check)


def generate(docs: Path) -> Iterator[tuple[str, str]]:
    """Yield each generated file's path below ``docs``, and its text."""
    for name, blocks in PAGES.items():
        text = "\n\n".join(filter(None, [NOTICE, *blocks()])) + "\n"
        yield f"reference/{name}", link_manual(text, name)
    placement = "operate/placement.md"
    yield placement, with_markdown((docs / placement).read_text("utf-8"), "joins", ring.joins())
    yield "operate/ring.svg", ring.drawing()


def update(docs: Path, *, check: bool) -> None:
    """Write the files that differ from the code, or with ``check`` raise an error for them."""
    outdated = []
    for name, text in generate(docs):
        file = docs / name
        if not file.exists() or file.read_text("utf-8") != text:
            outdated.append(name)
            if not check:
                file.parent.mkdir(exist_ok=True)
                file.write_text(text, "utf-8", newline="\n")
    if check and outdated:
        raise click.ClickException(
            f"out of date in {docs}: {', '.join(outdated)}; run `make format`"
        )


if __name__ == "__main__":
    main()
