"""`python -m scripts.compatibility [interface] [tests] [--changed]`."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import Final

import click

from kvstore.errors import SetupError
from scripts.compatibility.interface import check_interface
from scripts.compatibility.old_tests import check_old_tests

PARTS: Final = ("interface", "tests")


@click.command()
@click.argument("parts", nargs=-1, type=click.Choice(PARTS))
@click.option("--changed", is_flag=True, help="Leave out the tests that this checkout also has.")
def main(parts: tuple[str, ...], changed: bool) -> None:
    """Check that programs written for earlier releases work with this checkout.

    `interface` compares Python names, commands, routes and public key names with those of each
    release. `tests` runs the last release's tests and examples. The default is both. They need the
    git history.
    """
    is_broken = False
    for part in parts or PARTS:
        with tempfile.TemporaryDirectory(prefix="ringkv-") as directory:
            try:
                if part == "interface":
                    breaks = check_interface(Path(directory))
                else:
                    breaks = check_old_tests(Path(directory), only_changed=changed)
            except SetupError as error:
                raise click.ClickException(f"{error}; run `git fetch --unshallow`") from error
        print(*breaks, f"{part}: {'FAILED' if breaks else 'passed'}", sep="\n", flush=True)
        is_broken |= bool(breaks)
    sys.exit(is_broken)


if __name__ == "__main__":
    main()
