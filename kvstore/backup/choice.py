"""The options of a restore."""

from enum import Enum
from typing import NamedTuple


class Mode(Enum):
    """What happens to the keys that the store has. The value is the option of `restore`."""

    REQUIRE_EMPTY = ""
    KEEP_EXISTING = "--keep-existing"
    REPLACE = "--replace"
    EXACT = "--exact"


class Choice(NamedTuple):
    """Which keys to restore, under which prefix, and what happens to existing keys."""

    prefix: bytes
    """Only the keys that begin with this."""
    into: bytes
    """Prefix that is added to each restored key."""
    mode: Mode

    @property
    def target(self) -> bytes:
        """The prefix that all restored keys have in the cluster."""
        return self.into + self.prefix

    @property
    def overwrites(self) -> bool:
        """Whether existing keys are overwritten, except those of `kvstore.backup.protection`."""
        return self.mode in (Mode.REPLACE, Mode.EXACT)
