"""Stores the files of a new revision: only the parts that the model does not have yet."""

import asyncio
import hashlib
from functools import partial

from kvstore.client import AsyncClient
from kvstore.errors import AuthError
from kvstore.models.aio.records import AsyncRecords, part_key
from kvstore.models.aio.window import TIMEOUT_S, AsyncWindow
from kvstore.models.files import FileInfo, Progress, Progressing
from kvstore.models.parts import Part, cut, read_span
from kvstore.models.snapshot import Snapshot, changed
from kvstore.recipes.aio import AsyncLease


class AsyncUpload:
    """The upload of one revision's files.

    Args:
        client: A client of the cluster.
        name: The name of the model.
        files_id: The id of the upload, which the model's index must already list.
        user: The lease that protects the upload from garbage collection.
    """

    def __init__(self, client: AsyncClient, name: str, files_id: str, user: AsyncLease) -> None:
        self._client = client
        self._records = AsyncRecords(client)
        self._name = name
        self._files_id = files_id
        self._user = user
        self._borrowed: dict[str, Part] = {}
        self._parts: dict[str, Part] = {}
        """The parts of this revision so far, by their SHA-256."""
        self._done = Progressing(None, 0)

    async def store(self, snapshot: Snapshot, progress: Progress | None) -> int:
        """Upload the content of all files, then their metadata; return the total file size."""
        self._done = Progressing(progress, sum(snapshot.sizes.values()))
        self._borrowed = await self._records.borrow(self._name, self._files_id)
        async with AsyncWindow(self._on_part_stored) as window:
            sent = [await self._send(path, snapshot, window) for path in snapshot.sizes]
        await asyncio.to_thread(snapshot.check_all)
        layout = {info.name: [self._parts[each] for each in digests] for info, digests in sent}
        infos = [info for info, _ in sent]
        await self._records.store_lists(self._files_id, infos, layout)
        return sum(info.size for info in infos)

    async def _send(
        self, path: str, snapshot: Snapshot, window: AsyncWindow[Part]
    ) -> tuple[FileInfo, list[str]]:
        """Split a file into parts (chunks), and start uploading them.

        Returns the file's `FileInfo` and the SHA-256 of each part.
        """
        whole = hashlib.sha256()
        size = 0
        digests = []
        with await asyncio.to_thread(snapshot.open, path) as source:
            for span in await asyncio.to_thread(cut, path, source, snapshot.sizes[path]):
                data, sha256 = await asyncio.to_thread(read_span, source, span)
                if len(data) < len(span):
                    raise changed(path)
                if sha256 in self._parts:
                    self._done.advance(len(data))
                else:
                    new = Part(part_key(self._name, self._files_id, sha256), len(data), sha256)
                    self._parts[sha256] = new
                    await window.start(partial(self._store_part, new, data), len(data))
                await asyncio.to_thread(whole.update, data)
                size += len(data)
                digests.append(sha256)
            snapshot.check(path, source, whole.hexdigest())
        return FileInfo(path, size, whole.hexdigest(), snapshot.is_executable(path)), digests

    async def _store_part(self, new: Part, data: bytes) -> Part:
        """Upload a part (chunk) of a file, unless an earlier revision has an identical part.

        Returns the part that the new revision is to reference.
        """
        borrowed = self._borrowed.get(new.sha256)
        if borrowed is not None and await self._can_read(borrowed.key):
            return borrowed
        await self._client.put(new.key, data, timeout=TIMEOUT_S)
        return new

    async def _can_read(self, key: str) -> bool:
        """Return whether a key exists, and this client's token may read it."""
        try:
            page = await self._client.scan_page(key, limit=1, values=False, timeout=TIMEOUT_S)
        except AuthError:
            return False
        return page.keys == [key]

    async def _on_part_stored(self, part: Part) -> None:
        self._parts[part.sha256] = part
        self._done.advance(part.size)
        self._user.check()
