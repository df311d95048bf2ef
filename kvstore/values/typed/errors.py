"""The exceptions of a conversion, and their messages."""

import re
from collections.abc import Callable
from typing import Any, Final

import msgspec

from kvstore.values.typed.classes import Field

Reader = Callable[[Any], Any]
"""A function that converts a stored form to a typed value, or raises one of `MISFITS`."""

MISFITS: Final = (ValueError, msgspec.ValidationError, TypeError, AttributeError, LookupError)
"""The exceptions that a library or a user's hook raises for a value that does not fit its type."""

UNSUPPORTED: Final = (TypeError, NameError, RuntimeError)
"""The exceptions that a library raises for an annotation that it does not support."""

SNAPSHOT_LOCATION: Final = "<stored form>"
"""An element that the added validators leave in the locations of Pydantic's errors."""

_REASON_CHARACTERS_MAX: Final = 300
_NESTED_PLACES: Final = re.compile(r" - at `\$([^`]*)` - at `\$([^`]*)`$")


class UndeclaredChangeError(Exception):
    """A hook has changed stored fields. This is none of `MISFITS`, so that no union hides it."""


def read_field(read: Reader, field: Field, stored: Any) -> Any:
    """Convert a field's stored form, and add the field's name to any error."""
    try:
        return read(stored)
    except MISFITS as error:
        raise ValueError(
            reason(ValueError(f"{reason(error)} - at `$.{field.stored_name}`"))
        ) from None


def reason(error: Any) -> str:
    """Format a validation error as a short message with the field's path.

    Pydantic's own message is not used, because it would quote the value.
    """
    text = str(error)
    if hasattr(error, "errors"):
        first = error.errors()[0]
        path = [str(step) for step in first["loc"] if step != SNAPSHOT_LOCATION]
        text = f"{first['msg']} - at `{'.'.join(['$', *path])}`"
    elif isinstance(error, UndeclaredChangeError):
        return text
    elif not isinstance(error, ValueError | msgspec.ValidationError):
        text = f"{type(error).__name__}: {error}"
    text = _NESTED_PLACES.sub(r" - at `$\2\1`", text)
    half = _REASON_CHARACTERS_MAX // 2
    return text if len(text) <= 2 * half else f"{text[:half]}...{text[-half:]}"
