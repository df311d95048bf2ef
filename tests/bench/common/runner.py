"""What every program that measures does around its work."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click

from kvstore.errors import KVError
from tests.bench.common.loops import PhaseFailed
from tests.support.local_clusters import exit_on_signals

dir_option: Final = click.option(
    "--dir",
    "parent",
    type=click.Path(file_okay=False, exists=True, path_type=Path),
    help="Create the temporary directory here.  [default: the system's own place for them]",
)


@contextmanager
def measuring(parent: Path | None = None) -> Iterator[Path]:
    """Give the block a temporary directory.

    A signal ends the block like an exception, so that its servers are stopped. An error of a store
    ends the program with its message.
    """
    exit_on_signals()
    with tempfile.TemporaryDirectory(prefix="ringkv-bench-", dir=parent) as made:
        try:
            yield Path(made)
        except (KVError, PhaseFailed) as error:
            raise click.ClickException(str(error)) from error
