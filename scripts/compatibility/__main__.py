"""`python -m scripts.compatibility [interface] [tests]`."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import Final

import click

from kvstore.errors import SetupError
from scripts.compatibility.interface import check_interface
from scripts.compatibility.old_tests import check_old_tests

PARTS: Final = {"interface": check_interface, "tests": check_old_tests}


@click.command()
@click.argument("parts", nargs=-1, type=click.Choice(list(PARTS)))
def main(parts: tuple[str, ...]) -> None:
    """Check that programs written for earlier releases work with this checkout.

    `interface` compares Python names, commands, routes and public key names with those of each
    release. `tests` runs the last release's tests and examples. The default is both. They need the
    git history.
    """
    is_broken = False
    for part in parts or PARTS:
        with tempfile.TemporaryDirectory(prefix="ringkv-") as directory:
            try:
                breaks = PARTS[part](Path(directory))
            except SetupError as error:
                raise click.ClickException(f"{error}; run `git fetch --unshallow`") from error
        print(*breaks, f"{part}: {'FAILED' if breaks else 'passed'}", sep="\n", flush=True)
        is_broken |= bool(breaks)
    sys.exit(is_broken)


if __name__ == "__main__":
    main()
