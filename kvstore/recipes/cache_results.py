"""How the result of a cached function is stored, and how it comes back."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from kvstore.client.lowlevel import converter
from kvstore.errors import BadRequest
from kvstore.recipes.cache_keys import is_same
from kvstore.values import pack_value, unpack_value


@dataclass
class _Stored:
    """Makes a result the field of a typed value, where dates, UUIDs and the like are converted."""

    result: Any


class Results:
    """Converts the results of one function.

    Args:
        kind: Their type, as for ``type=`` of the client; None for plain values.

    Raises:
        BadRequest: values cannot be read as this type.
    """

    def __init__(self, kind: Any) -> None:
        self._convert = converter(kind)

    def load(self, stored: dict[str, Any], key: str) -> Any:
        """Return the result in the value of a key.

        Raises:
            WrongType: it does not fit the type.
        """
        result = stored["result"]
        return result if self._convert is None else self._convert(result, key)

    def dump(self, result: Any, key: str) -> tuple[dict[str, Any], Any]:
        """Return the value for a key, and the result as later callers get it.

        Raises:
            BadRequest: it cannot be stored, or would come back as something else.
        """
        stored = unpack_value(pack_value(_Stored(result)))
        copy = self.load(stored, key)
        is_as_annotated = self._convert is not None and copy == result  # such as 0 for a float
        if not is_as_annotated and not is_same(copy, result):
            raise BadRequest(
                f"this {type(result).__name__} would not come back as it is: give the function "
                "an exact return annotation, or `cached` a type="
            )
        return stored, copy
