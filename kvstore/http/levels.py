"""`GET /v1/kv?separator=`: one level of keys (`kvstore.client.scanning.levels`).

`listing` reads the page. This module has what differs: the parameter, and the response body.
"""

from kvstore.client.scanning.levels import LevelWalk, checked_separator
from kvstore.errors import BadRequest
from kvstore.http.forms import dump
from kvstore.http.problems import ProblemError
from kvstore.http.targets import Query


def separator_of(query: Query, *, values: bool, reverse: bool) -> bytes:
    """Return a request's `?separator=`; empty without that parameter.

    Raises:
        ProblemError: the separator is invalid, or the request also asks for values or a range.
    """
    if "separator" not in query:
        return b""
    if values or reverse or query.get("start") or query.get("stop"):
        raise ProblemError(
            "bad-parameter", "'separator' cannot be combined with values, start, stop or reverse."
        )
    try:
        return checked_separator(query["separator"])
    except BadRequest as error:
        raise ProblemError("bad-parameter", f"{error}.") from None


def encode_level(form: str, walk: LevelWalk, names: list[bytes]) -> bytes:
    """Encode the names that `walk` has just returned as a response body."""
    page = walk.as_page(names)
    skipped = {"slots_skipped": walk.skipped} if walk.skipped else {}
    return dump(form, {"keys": page.keys, "groups": page.groups, "next": page.cursor, **skipped})
