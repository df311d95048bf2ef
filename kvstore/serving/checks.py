"""Compares the answers of an engine with those that its revision expects (`models.checks`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.models.checks import CHECKS_FILE, parse_checks

if TYPE_CHECKING:
    from pathlib import Path


class Check(NamedTuple):
    """A prompt, and a text that its answer must contain."""

    path: str
    body: dict[str, Any]
    answer: str

    def problem(self, answer: Any) -> str:
        """Return what is wrong with an answer; empty if nothing is."""
        text = text_of(answer)
        if self.answer in text:
            return ""
        asked = self.body.get("messages", self.body.get("prompt"))
        return f"the answer to {asked!r:.300} is {text!r:.300}, without {self.answer!r:.300}"


def read_checks(folder: Path) -> list[Check]:
    """Read the prompts of a revision; none without the file.

    Raises:
        BadRequest: a line is no prompt with an answer.
    """
    file = folder / CHECKS_FILE
    if not file.exists():
        return []
    return [
        Check(
            "chat/completions" if "messages" in body else "completions",
            {"temperature": 0, **body},
            answer,
        )
        for body, answer in parse_checks(file.read_bytes())
    ]


def text_of(answer: Any) -> str:
    """Return the text of a whole answer of either kind."""
    try:
        choice = answer["choices"][0]
        text = choice["message"]["content"] if "message" in choice else choice["text"]
    except (KeyError, IndexError, TypeError):
        return ""
    return text if isinstance(text, str) else ""
