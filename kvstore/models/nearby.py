"""Finds parts of a revision in the local files of another revision, to avoid downloading them.

There is no index of these files. They are split as a publisher would split them, and a part is used
only if it has the right SHA-256. So the files may be damaged, changed or deleted at any time.
"""

from collections import defaultdict, deque
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from kvstore.models.parts import Part, cut, read_span
from kvstore.system.paths import is_file

type Place = tuple[Path, range]


class Nearby:
    """Searches local files for the parts (chunks) that a download needs, to avoid fetching them.

    The local files are split into chunks as for an upload. A chunk is read and hashed only when a
    part of the same size is wanted, and its digest is remembered for later searches.

    Args:
        files: The local files to search, starting with those most likely to contain the parts.
    """

    def __init__(self, files: Iterable[Path]) -> None:
        self._files = files
        self._seen: dict[str, Place] = {}
        """The spans that were read, by their SHA-256."""

    @cached_property
    def _unseen(self) -> dict[int, deque[Place]]:
        """The chunks of the local files whose digests have not been computed yet, by chunk size."""
        found: dict[int, deque[Place]] = defaultdict(deque)
        for path in self._files:
            with suppress(OSError):
                if is_file(path):
                    with path.open("rb") as file:
                        for span in cut(path.name, file):
                            found[len(span)].append((path, span))
        return found

    def read(self, part: Part) -> bytes | None:
        """Return the bytes of a part (chunk) from a local file; None if no file contains it."""
        if not part.sha256:
            return None
        places = self._unseen[part.size]
        if part.sha256 in self._seen:
            places.appendleft(self._seen.pop(part.sha256))
        while places:
            path, span = places.popleft()
            with suppress(OSError), path.open("rb") as file:
                data, sha256 = read_span(file, span)
                self._seen[sha256] = path, span
                if sha256 == part.sha256:
                    return data
        return None
