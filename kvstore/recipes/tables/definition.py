"""The definition of a table, as it is stored in the key ``NAME.table``.

Format 2 may have tagged and decimal indexes, and its writers may check marks. Format 1 has none of
these, so that programs of 0.13 can use the table. They ignore the fields that 0.14 has added to it,
and leave them out when they change the definition.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from kvstore.errors import WrongType
from kvstore.recipes.tables.indexes import Index, Spec

FORMAT: Final = 2


class Definition(msgspec.Struct, frozen=True):
    """What every writer of a table must know, whatever its own code declares."""

    format: int
    indexes: tuple[Index, ...] = ()
    key: str = ""
    """The field with the id. Empty until a `build` of 0.14 or later has succeeded."""
    types: dict[str, list[str]] = {}
    """The types of that field and the indexed ones in the last `build`, for the shell."""
    dropped: dict[str, str] = {}
    """``INDEX:RANDOM`` of each removed index that may still have entries, with the reason."""

    def without(self, reasons: Mapping[Index, str]) -> Definition:
        """Return the definition in which these indexes are dropped."""
        return replace(
            self,
            indexes=tuple(index for index in self.indexes if index not in reasons),
            dropped=self.dropped | {dropped_name(index): why for index, why in reasons.items()},
        )


def dropped_name(index: Index) -> str:
    """Return the key of an index in `Definition.dropped`."""
    return f"{index.spec.name}:{index.random}"


def pack_definition(definition: Definition) -> dict[str, Any]:
    """Return the value to store."""
    indexes = [
        index.spec._asdict()
        | {name: getattr(index, name) for name in ("random", "tagged", "ready", "readers")}
        for index in definition.indexes
    ]
    return msgspec.structs.asdict(definition) | {"indexes": indexes}


def unpack_definition(table: str, stored: Any) -> Definition | None:
    """Convert a stored value, which is None until the first `build`.

    Raises:
        WrongType: the value is not a definition of a known format.
    """
    if stored is None:
        return None
    if not isinstance(stored, dict) or stored.get("format") not in (1, FORMAT):
        raise WrongType(
            f"the key '{table}.table' is not a table's definition of format 1 or {FORMAT}: upgrade"
            " ringkv if a later release has written it, or else choose another name for the table"
        )
    return Definition(
        stored["format"],
        tuple(_unpack_index(table, each) for each in stored["indexes"]),
        stored.get("key", ""),
        stored.get("types", {}),
        stored.get("dropped", {}),
    )


def _unpack_index(table: str, stored: dict[str, Any]) -> Index:
    lists = (tuple(stored.get(name, ())) for name in ("fields", "defaults", "decimals"))
    readers = stored.get("readers")
    return Index(
        table,
        Spec(stored["name"], stored["unique"], *lists),
        stored["random"],
        stored.get("tagged", False),
        stored["ready"],
        None if readers is None else tuple(readers),
    )
