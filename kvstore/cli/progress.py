"""The progress bar of commands that work through many keys, rows or files."""

from __future__ import annotations

import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Self

from rich.progress import (
    BarColumn,
    Progress,
    ProgressColumn,
    Task,
    TaskProgressColumn,
    TextColumn,
    TimeRemainingColumn,
)
from rich.text import Text

from kvstore.cli.console import showing
from kvstore.common.units import counted

if TYPE_CHECKING:
    from rich.console import Console


class _RateColumn(ProgressColumn):
    """A progress bar column that shows the average rate since the start."""

    def render(self, task: Task) -> Text:
        elapsed = task.elapsed or 0.0
        rate = task.fields["count"] / elapsed if elapsed else 0.0
        return Text(f"{counted(round(rate), task.fields['unit'])}/s")


class Bar:
    """A progress bar, shown only on a terminal. A summary line is always printed on success.

    Args:
        console: The console.
        what: The label of the bar.
        total: The amount of work, in any unit, or None if it is not known.
        unit: The name of one counted item, such as "key" or "row".
    """

    def __init__(self, console: Console, what: str, total: float | None, unit: str = "key") -> None:
        self._console = console
        self._what = what
        self._progress = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            TaskProgressColumn(),
            _RateColumn(),
            TimeRemainingColumn(elapsed_when_finished=True),
            console=console,
            transient=True,
            disable=not console.is_terminal,
        )
        self._task = self._progress.add_task(what, total=total, count=0, unit=unit)
        self._display = ExitStack()
        self._begun = time.monotonic()
        self._unit = unit
        self.count = 0

    def __enter__(self) -> Self:
        self._display.enter_context(showing(self._progress))
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._display.close()
        if kind is None:
            seconds = time.monotonic() - self._begun
            rate = self.count / seconds if seconds else 0.0
            self._console.print(
                f"{self._what}: {counted(self.count, self._unit)} in {seconds:.1f} s "
                f"({counted(round(rate), self._unit)}/s)",
            )

    def advance(self, count: int, done: float) -> None:
        """Add ``count`` to the displayed number of keys or rows, and update the progress.

        ``done`` is the amount of work done so far, in the same unit as the bar's total.
        """
        self.count += count
        self._progress.update(self._task, completed=done, count=self.count)

    def show(self, detail: str) -> None:
        """Show extra text after the label, for long-running work."""
        self._progress.update(self._task, description=self._what + detail)
