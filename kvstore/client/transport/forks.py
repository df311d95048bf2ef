"""The import path that `kvstore.forks` had up to release 0.6."""

from kvstore.forks import in_child

__all__ = ["in_child"]
