"""The rule for hooks that change stored fields while a record is read.

No reader can know whether a hook corrects a field (a limit) or destroys it (a new id). So the class
must say: the fields in its ``__keep_stored__`` come back as they were stored, and its hooks decide
all others. Without that declaration, such a read is refused.

Subclasses inherit the declaration. A nested record follows the rule of its own class, and is
complete before the hooks of the enclosing class see it.
"""

from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any

from kvstore.values.typed.classes import (
    Field,
    allows_extra,
    by_name,
    class_of,
    fields_of,
    get_field,
    is_pydantic,
    is_record,
    kept_names,
    known_names,
    set_field,
    stored_fields,
    walk,
)
from kvstore.values.typed.comparing import encoded, is_same, is_stored_as, pack, unpack
from kvstore.values.typed.errors import MISFITS, UNSUPPORTED, UndeclaredChangeError, reason
from kvstore.values.typed.projection import is_unchanged, projection


class HookRule:
    """Applies the rule to the records of one class.

    Args:
        kind: The class, with its type arguments.
        read_as_stored: Converts a field's stored form, without the validators of that field.
    """

    def __init__(self, kind: Any, read_as_stored: Callable[[Field, Any], Any]) -> None:
        self._kind = kind
        self._read_as_stored = read_as_stored
        self._kept = kept_names(class_of(kind))
        self._fields = [(f, projection(f.kind)) for f in fields_of(kind) if self._checks(f.name)]
        self._names = known_names(kind)
        self._aliases = {key: name for key, name in self._names.items() if key != name}
        self._allows_extra = allows_extra(kind)

    def __call__(self, record: Any, packed: bytes) -> Any:
        """Check or correct ``record``, which was created from the data ``packed``.

        Raises:
            UndeclaredChangeError: a stored field has changed, and the class has no declaration.
            ValueError: a kept field cannot get its stored value.
        """
        if not is_record(type(record)):  # a validator has returned something else
            return record
        if self._kept is None and encoded(record) == packed:
            return record
        stored = by_name(self._kind, unpack(packed))
        for alias, name in self._aliases.items():
            if alias in stored:
                stored.setdefault(name, stored[alias])
        differing = [*self._differing(record, stored)]
        extra = self._differing_extra(record, stored) if self._allows_extra else []
        if self._kept is not None:
            for field, form in differing:
                self._keep(record, field, form)
            for name in extra:
                record.__pydantic_extra__[name] = stored[name]
        elif (
            names := [f.name for f, form in differing if self._is_changed(record, f, form)] + extra
        ):
            cls = class_of(self._kind).__name__
            raise UndeclaredChangeError(
                f"a hook of {cls} changes the stored `{'`, `'.join(names)}`. Add "
                f"`__keep_stored__ = {names!r}` to {cls} to get the stored values, or "
                "`__keep_stored__ = []` to get those of the hook"
            )
        return record

    def _checks(self, name: str) -> bool:
        return self._kept is None or name in self._kept

    def _forms(self, record: Any) -> dict[str, Any]:
        return by_name(self._kind, stored_fields(record))

    def _differing(self, record: Any, stored: dict[str, Any]) -> Iterator[tuple[Field, bytes]]:
        """Yield the fields that might not be written as they are stored, with their stored form."""
        # Serializing the whole record is slow. Only custom serializers make it necessary.
        forms = None
        for field, project in self._fields:
            if field.stored_name in stored:
                form = pack(stored[field.stored_name])
                if not is_unchanged(get_field(record, field.name), form, project):
                    forms = forms or self._forms(record)
                    if encoded(forms.get(field.stored_name, NotImplemented)) != form:
                        yield field, form

    def _differing_extra(self, record: Any, stored: dict[str, Any]) -> list[str]:
        """Return the extra fields of a Pydantic model that a hook has changed."""
        forms = cache(partial(self._forms, record))
        return [
            name
            for name, item in record.__pydantic_extra__.items()
            if name in stored and self._checks(name) and encoded(item) != pack(stored[name])
            if not is_stored_as(forms().get(name), stored[name])
        ]

    def _is_changed(self, record: Any, field: Field, form: bytes) -> bool:
        try:
            exact = self._read_as_stored(field, unpack(form))
        except (*MISFITS, *UNSUPPORTED):
            return False  # only the hook can convert this form, so there is no choice to make
        return not is_same(exact, get_field(record, field.name))

    def _keep(self, record: Any, field: Field, form: bytes) -> None:
        """Give a field its stored value. Raise `ValueError` if only a validator can convert it."""
        try:
            value = self._read_as_stored(field, unpack(form))
            if is_pydantic(self._kind) and not any(map(is_record, walk(field.kind))):
                self._check_serializer(record, field, value)
        except (*MISFITS, *UNSUPPORTED) as error:
            raise ValueError(
                f"`{field.name}` is in __keep_stored__, but cannot be read without its "
                f"validators: {reason(error)}"
            ) from None
        set_field(record, field.name, value)
        if not is_same(value, get_field(record, field.name)):
            raise ValueError(f"the class changes the stored value - at `$.{field.stored_name}`")

    def _check_serializer(self, record: Any, field: Field, value: Any) -> None:
        """Raise `ValueError` if each write would encode a kept value again, as Base64 does."""

        def write_and_read(value: Any) -> Any:
            set_field(record, field.name, value)
            form = encoded(self._forms(record).get(field.name, value))
            is_plain = form is None or form == encoded(value)
            return value if is_plain else self._read_as_stored(field, unpack(form))

        once = write_and_read(value)
        # A serializer that rounds changes the value too, but only once.
        if not is_same(value, once) and not is_same(once, write_and_read(once)):
            raise ValueError("its serializer would change it at each write")
