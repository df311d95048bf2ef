"""The file ``checks.jsonl`` of a revision: prompts, and what their answers must contain.

Each line has one check::

    {"messages": [{"role": "user", "content": "Where is Tokyo?"}], "answer": "Japan"}
    {"prompt": "The capital of France is", "answer": "Paris"}

All other fields, such as ``max_tokens``, go to the engine.
"""

from typing import Any, Final

import msgspec

from kvstore.common.text_files import decode_text
from kvstore.errors import BadRequest

CHECKS_FILE: Final = "checks.jsonl"


def parse_checks(data: bytes) -> list[tuple[dict[str, Any], str]]:
    """Parse ``checks.jsonl`` into pairs of a request and a text that its answer must contain.

    Raises:
        BadRequest: the file cannot be decoded as text, or a line lacks a prompt or an answer.
    """
    try:
        lines = decode_text(data).split("\n")
    except UnicodeError as error:
        raise BadRequest(f"{CHECKS_FILE}: {error}; save it as UTF-8") from error
    return [_parse_line(line, number) for number, line in enumerate(lines, 1) if line.strip()]


def _parse_line(line: str, number: int) -> tuple[dict[str, Any], str]:
    place = f"{CHECKS_FILE}, line {number}"
    try:  # concatenated files may have a byte-order mark in the middle
        body = msgspec.json.decode(line.removeprefix("\ufeff"), type=dict[str, Any])
    except (msgspec.DecodeError, RecursionError) as error:
        raise BadRequest(f"{place}: {error}") from error
    answer = body.pop("answer", None)
    has_one_prompt = ("messages" in body) != ("prompt" in body)
    if not has_one_prompt or answer is None:
        raise BadRequest(f'{place}: give "answer", and either "messages" or "prompt"')
    if type(answer) not in (str, int):
        raise BadRequest(f'{place}: "answer" must be a string: put it in quotes')
    return body, str(answer)
