"""Colours and live displays, in which text cannot send escape codes (`kvstore.common.terminal`)."""

from typing import TYPE_CHECKING, TextIO

from rich.console import Console

from kvstore.common.terminal import escaped, unguarded

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rich.console import ConsoleOptions, RenderableType
    from rich.segment import Segment


class TextConsole(Console):
    """A rich console that sends its own escape codes, but shows all text as it is.

    Without a terminal it writes plain, unwrapped lines.
    """

    def __init__(self, stream: TextIO) -> None:
        super().__init__(
            file=unguarded(stream),
            markup=False,
            highlight=False,
            emoji=False,  # rich would replace ":m:" in a key such as "a:m:1"
            soft_wrap=not stream.isatty(),
        )

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        """Render as rich does, and escape the control characters of the text."""
        for segment in super().render(renderable, options):
            yield segment if segment.control else segment._replace(text=escaped(segment.text))
