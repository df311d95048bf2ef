# Generated from kvstore/recipes/aio/standby_search.py by scripts/generate_sync_client.py.
"""The search for free jobs by an idle worker that waits behind another one.

Such a worker searches every second, because the workers ahead of it may have died. A search lists
all taken and delayed jobs, which is expensive if there are thousands. But these jobs become free
only when their ``taken:`` key is deleted or expires. So the worker watches those keys, and skips
the searches that cannot find anything. The line's own watch reports new jobs.
"""

from collections.abc import Callable
from contextlib import suppress

from kvstore.client import Watch
from kvstore.errors import KVError
from kvstore.recipes.clock import boot_time


class StandbySearch:
    """Repeats an unsuccessful search only after a ``taken:`` key was deleted, or after a pause.

    Args:
        search: Returns the keys of a few free jobs.
        watch_taken: Opens a watch on the ``taken:`` keys.
        pause_s: Returns the length of the pause; 0 if every call should search.
    """

    def __init__(
        self,
        search: Callable[[], list[str]],
        watch_taken: Callable[[], Watch],
        pause_s: Callable[[], float],
    ) -> None:
        self._search = search
        self._watch_taken = watch_taken
        self._pause_s = pause_s
        self._watch: Watch | None = None
        self._search_at = 0.0

    @property
    def is_watching(self) -> bool:
        """Whether the watch is open, so that most calls of `find_free` are cheap."""
        return self._watch is not None

    def find_free(self) -> list[str]:
        """Return the keys of a few jobs that can be taken now."""
        if not self._may_have_freed() and boot_time() < self._search_at:
            return []
        free = self._search()
        pause_s = self._pause_s()
        self._search_at = 0.0 if free else boot_time() + pause_s
        if not pause_s:
            self.close()
        return free

    def _may_have_freed(self) -> bool:
        """Return whether a ``taken:`` key may have been deleted since the last call."""
        with suppress(KVError):  # without a watch, every call searches
            if self._watch is None:
                if self._search_at > boot_time():
                    self._watch = self._watch_taken()
                    self._watch.poll(0)  # it must begin before the search
                return True
            kinds = set()
            while (event := self._watch.poll(0)) is not None:
                kinds.add(event.type)
            return bool(kinds - {"put"})
        self.close()
        return True

    def close(self) -> None:
        """Close the watch. A later search may open another one."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None
