"""What one request has used, for the usage counters and the metrics."""

from typing import NamedTuple


class Use(NamedTuple):
    """The token counts and the time to first token of one request.

    Attributes:
        prompt: Tokens of the prompt, as the engine counts them.
        answer: Tokens of the answer.
        first_text_s: How long the client waited for the first token; None if it was not streamed.
    """

    prompt: int = 0
    answer: int = 0
    first_text_s: float | None = None
