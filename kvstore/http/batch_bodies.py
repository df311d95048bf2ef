"""Decodes the body of a batch in bounded memory.

A decoded list or map can be a hundred times as large as its encoding. So at most as many of them
are decoded at once as one operation can have. A body that may have more is only split into its
operations, and the caller decodes and packs one after the other.
"""

from codecs import BOM_UTF8
from typing import Annotated, Any, Final

import msgspec

from kvstore.cluster.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from kvstore.errors import BadRequest
from kvstore.http.forms import JSON, load
from kvstore.http.problems import ProblemError, bad_operation

OPERATIONS_MAX: Final = 1_000
"""Maximum number of operations in one batch; larger imports take several requests."""

CONTAINERS_MAX: Final = VALUE_BYTES_MAX + 2 * KEY_BYTES_MAX
"""No valid operation exceeds this `_containers_bound`: all that it counts takes a stored byte."""

_SHAPE: Final = (
    'A batch must be a list of operations, or {"operations": [...], "atomic": true or false}'
)

_Encoded = Annotated[list[msgspec.Raw], msgspec.Meta(max_length=OPERATIONS_MAX)]


class _Envelope(msgspec.Struct, forbid_unknown_fields=True):
    operations: _Encoded
    atomic: bool = False


def split_batch(form: str, body: bytes) -> tuple[list[Any], bool]:
    """Return the operations of a batch, for `load_operation`, and whether it is atomic.

    Raises:
        BadRequest: the body cannot be decoded in the format `form` (JSON or MessagePack).
        ProblemError: the body is not a batch.
    """
    is_small = _containers_bound(form, body) <= CONTAINERS_MAX
    document = load(form, body) if is_small else _outline(form, body)
    atomic = False
    if isinstance(document, dict):
        unknown = sorted(str(name) for name in document if name not in ("operations", "atomic"))
        if unknown:
            raise ProblemError("bad-operation", f"A batch has no member {unknown[0]!r:.80}.")
        atomic = document.get("atomic", False)
        document = document.get("operations")
    if not isinstance(document, list) or not isinstance(atomic, bool):
        raise ProblemError("bad-operation", f"{_SHAPE}.")
    if len(document) > OPERATIONS_MAX:
        raise ProblemError(
            "bad-operation", f"{len(document):,} operations; the limit is {OPERATIONS_MAX:,}."
        )
    return document, atomic


def load_operation(form: str, index: int, item: Any) -> Any:
    """Decode an operation that `split_batch` has left encoded; return any other as it is.

    Raises:
        BadRequest: the operation cannot be decoded.
        ProblemError: it is too large.
    """
    if type(item) is not msgspec.Raw:
        return item
    encoded = bytes(item)
    if _containers_bound(form, encoded) > CONTAINERS_MAX:
        raise bad_operation(
            index, f"its value has over {VALUE_BYTES_MAX:,} bytes: split it across keys"
        )
    try:
        return load(form, encoded)
    except BadRequest as error:
        raise BadRequest(f"in operation {index}: {error}") from None


def _containers_bound(form: str, encoded: bytes) -> int:
    """Return an upper bound for the number of lists and maps, without decoding them."""
    return encoded.count(b"[") + encoded.count(b"{") if form == JSON else len(encoded)


def _outline(form: str, body: bytes) -> Any:
    """Decode a batch, except for its operations."""
    try:
        if form == JSON:
            found = msgspec.json.decode(body.removeprefix(BOM_UTF8), type=_Encoded | _Envelope)
        else:
            found = msgspec.msgpack.decode(body, type=_Encoded | _Envelope)
    except msgspec.ValidationError as error:
        raise ProblemError("bad-operation", f"{_SHAPE}: {error!s:.120}.") from None
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        raise BadRequest(f"the body is not valid {form}: {error}") from None
    return found if isinstance(found, list) else msgspec.structs.asdict(found)
