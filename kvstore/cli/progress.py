"""The progress display of long commands: a line of text, or a bar for keys, rows or bytes."""

import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Self

import click
from rich.progress import (
    BarColumn,
    DownloadColumn,
    Progress,
    ProgressColumn,
    Task,
    TaskProgressColumn,
    TextColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)
from rich.table import Column
from rich.text import Text

from kvstore.cli.output import stderr_console
from kvstore.common.terminal import guarded
from kvstore.common.units import counted

if TYPE_CHECKING:
    from rich.console import Console


class Display:
    """Shows progress on stderr. On a terminal it is redrawn in place, and removed at the end.

    Args:
        label: The beginning of the text.
        columns: What a terminal shows after the text.
        console: By default, that of stderr.
        is_live: Whether to redraw in place; by default, if the console is a terminal.
        every_s: If it is not live, `show` prints a line this often; by default, never.
        after_s: How long `show` waits before it first prints or draws.
    """

    def __init__(
        self,
        label: str = "",
        *columns: ProgressColumn,
        console: Console | None = None,
        is_live: bool | None = None,
        every_s: float | None = None,
        after_s: float = 0.0,
    ) -> None:
        self._label = label
        self._console = console or stderr_console()
        text = Column(no_wrap=True) if columns else Column(overflow="fold")
        self._progress = Progress(
            TextColumn("{task.description}", markup=False, table_column=text),
            *columns,
            console=self._console,
            transient=True,
            disable=not (self._console.is_terminal if is_live is None else is_live),
        )
        self._task = self._progress.add_task(label, total=None, visible=bool(label))
        self._drawing = ExitStack()
        self._every_s = every_s
        self._due = time.monotonic() + after_s

    def __enter__(self) -> Self:
        self._drawing.enter_context(self._progress)
        # rich now redirects stdout and stderr, and would obey the colours and links in their text.
        self._drawing.enter_context(guarded())
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self.close()

    def show(self, detail: str) -> None:
        """Show this text after the label."""
        text = self._label + detail
        self._progress.update(self._task, description=text, visible=True)
        if self._every_s is not None and time.monotonic() >= self._due:
            self._due = time.monotonic() + self._every_s
            if self._progress.disable:
                click.echo(text, err=True)
            elif not self._progress.live.is_started:
                self.__enter__()

    def close(self) -> None:
        """Remove the display from the terminal. With ``every_s``, a later `show` draws it again."""
        self._drawing.close()


class _RateColumn(ProgressColumn):
    """A progress bar column that shows the average rate since the start."""

    def render(self, task: Task) -> Text:
        elapsed = task.elapsed or 0.0
        rate = task.fields["count"] / elapsed if elapsed else 0.0
        return Text(f"{counted(round(rate), task.fields['unit'])}/s")


class Bar(Display):
    """A progress bar, shown only on a terminal. A summary line is always printed on success.

    Args:
        console: The console.
        what: The label of the bar.
        total: The amount of work, in any unit, or None if it is not known.
        unit: The name of one counted item, such as "key" or "row".
    """

    def __init__(self, console: Console, what: str, total: float | None, unit: str = "key") -> None:
        left = TimeRemainingColumn(elapsed_when_finished=True)
        columns = BarColumn(), TaskProgressColumn(), _RateColumn(), left
        super().__init__(what, *columns, console=console)
        self._progress.update(self._task, total=total, count=0, unit=unit)
        self._begun = time.monotonic()
        self._unit = unit
        self.count = 0

    def __exit__(self, kind: object, *_: object) -> None:
        self.close()
        if kind is None:
            seconds = time.monotonic() - self._begun
            rate = self.count / seconds if seconds else 0.0
            self._console.print(
                f"{self._label}: {counted(self.count, self._unit)} in {seconds:.1f} s "
                f"({counted(round(rate), self._unit)}/s)",
            )

    def advance(self, count: int, done: float) -> None:
        """Add ``count`` to the displayed number of keys or rows, and update the progress.

        ``done`` is the amount of work done so far, in the same unit as the bar's total.
        """
        self.count += count
        self._progress.update(self._task, completed=done, count=self.count)


class TransferBar(Display):
    """Shows progress, rate and time left on a terminal, and nothing elsewhere."""

    def __init__(self) -> None:
        sizes = DownloadColumn(binary_units=True), TransferSpeedColumn()
        super().__init__("", BarColumn(), *sizes, TimeRemainingColumn(elapsed_when_finished=True))

    def begin(self, name: str, size: int, done: int) -> None:
        """Reset the bar for a new file of ``size`` bytes, of which ``done`` are transferred."""
        self._progress.reset(self._task, description=name, total=size, completed=done, visible=True)

    def advance(self, size: int) -> None:
        """Add to the number of bytes that are done."""
        self._progress.advance(self._task, size)
