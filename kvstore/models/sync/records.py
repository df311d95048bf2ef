# Generated from kvstore/models/aio/records.py by scripts/generate_sync_client.py.
"""The keys of models in the store, and their garbage collection.

::

    model:{NAME}                          the `Index`
    model-files:{ID}                      the list of the files of a revision
    model-files:{ID}:parts                its `Layout`: the parts of each file
    model-files:parts/NAME:ID/{SHA256}    a part, under the id of the upload that stored it
    model-files:{ID}/PATH                 a whole file, as earlier releases stored it
    model-users:{ID}/...                  the lease of a process that writes or reads these files

Files without a revision and without a lease are left over from a process that died. The next
`publish` of the model removes them.

Revisions of a model share parts. There is no reference count: a sweep deletes the parts that no
layout references. Three rules make that safe with concurrent publishers, even if they crash:

1. A key is written by one upload alone. So a late delete never hits a part that was stored anew.
2. To reuse (*borrow*) parts, an upload first lists them in its own layout, and then uses only the
   parts whose revision still exists (`borrow`). So a sweep sees that revision or this layout.
3. A sweep lists the parts, then reads the index, then the layouts (`_sweep`). It spares all parts
   of running uploads. An upload that begins later can only borrow what the sweep spares.

A sweep deletes nothing while a revision lacks its file list or layout, as during a restore. Garbage
collection of one model never deletes a revision of another model, whatever the index says
(`kvstore.common.model_keys`).
"""

import uuid
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import msgspec

from kvstore import recipes
from kvstore.client import Client
from kvstore.common.model_keys import INDEXES, LEASES, PARTS, owner_of_id, owner_of_name
from kvstore.errors import AuthError, CorruptValue, PartialFailure
from kvstore.models.files import FileInfo, decode_list, encode_list, is_in_parts
from kvstore.models.index import Index, Revision, check_name, decode_index
from kvstore.models.parts import Layout, Part, decode_layout, parts_of_whole
from kvstore.recipes.sync import Lease

_LEASE_TTL_S: Final = 30.0
_PAGE_KEYS: Final = 1_000


class Records:
    """Reads and writes the metadata of models in the store, and collects their unused files.

    Args:
        client: A client of the cluster.
    """

    def __init__(self, client: Client) -> None:
        self._client = client

    def index(self, name: str) -> Index:
        """Read a model's `Index` (its revisions and aliases); empty if there is no such model."""
        return decode_index(name, self._client.get(index_key(name)))

    def change[T](self, name: str, change: Callable[[Index], T]) -> T:
        """Atomically update a model's `Index` (its revisions and aliases).

        ``change`` modifies the index in place, and is called again after a conflict. The result of
        its last call is returned.
        """
        results = []

        def changed(stored: object) -> object:
            index = decode_index(name, stored)
            results.append(change(index))
            return msgspec.to_builtins(index)

        self._client.update(index_key(name), changed)
        return results[-1]

    def files(self, revision: Revision) -> list[FileInfo]:
        """Read the list of the files of a revision."""
        return decode_list(self._client.get(files_key(revision.files_id)))

    def file_names(self, revisions: Iterable[Revision]) -> set[str]:
        """Return the names of the files in these revisions.

        Skip a revision if the client's access token does not allow reading its list of files.
        """
        try:
            lists = self._client.get_many([files_key(each.files_id) for each in revisions])
        except PartialFailure as failure:
            if not all(isinstance(error, AuthError) for error in failure.errors.values()):
                raise
            lists = failure.results
        return {info.name for stored in lists.values() for info in decode_list(stored)}

    def layout(self, revision: Revision, infos: Iterable[FileInfo]) -> Layout:
        """Read which stored parts (chunks) make up each of a revision's files in ``infos``."""
        stored = self._layout(revision.files_id)
        prefix = files_key(revision.files_id)
        return {
            info.name: stored.get(info.name) or parts_of_whole(f"{prefix}/{info.name}", info.size)
            for info in infos
        }

    def store_lists(self, files_id: str, infos: Iterable[FileInfo], layout: Layout) -> None:
        """Store an upload's metadata: its list of files, and the parts (chunks) of each file.

        ``files_id`` identifies the upload, and ``layout`` maps each file to its parts.
        """
        # This replaces the provisional list of parts that `borrow` stored, so the parts that the
        # upload did not reuse can be garbage collected again.
        self._client.put(_layout_key(files_id), msgspec.msgpack.encode(layout))
        self._client.put(files_key(files_id), encode_list(infos))

    def borrow(self, name: str, files_id: str) -> dict[str, Part]:
        """Return the parts (chunks) of a model's revisions that a new upload may reuse.

        The result maps each part's SHA-256 digest to the part. So that garbage collection does not
        delete these parts, they are recorded as used by the new upload, whose id is ``files_id``.
        """
        lent: Layout = {}
        for lender in (self.index(name)).lenders():
            with suppress(AuthError, CorruptValue):  # then the upload sends these parts itself
                lent[lender] = self._parts(lender)
        if not lent:
            return {}
        distinct = {part for parts in lent.values() for part in parts}
        self._client.put(_layout_key(files_id), msgspec.msgpack.encode({"": distinct}))
        live = (self.index(name)).live()
        return {part.sha256: part for lender in lent if lender in live for part in lent[lender]}

    def _layout(self, files_id: str) -> Layout:
        stored = self._client.get(_layout_key(files_id))
        return {} if stored is None else decode_layout(stored)

    def _parts(self, files_id: str) -> list[Part]:
        return [part for parts in (self._layout(files_id)).values() for part in parts]

    def user_of(self, files_id: str) -> Lease:
        """Return a lease that protects a revision's files from garbage collection while held."""
        return recipes.lease(
            self._client, f"{_leases_prefix(files_id)}{uuid.uuid4().hex}", ttl=_LEASE_TTL_S
        )

    def remove_garbage(self, name: str, *, always: bool = False) -> None:
        """Delete a model's stored files that belong to no revision and that no process is using.

        First this deletes the file lists of removed revisions and abandoned uploads. If there were
        any, it then scans the model's parts (chunks of files), and deletes those that are no longer
        referenced.

        Args:
            name: The name of the model.
            always: Scan the parts even if the first step found nothing. This finds the parts that
                older releases left behind when they removed a revision.
        """

        def claim(index: Index) -> list[str]:
            # An upload that was published since `abandoned` was listed is no longer in `uploads`.
            index.garbage += [upload for upload in index.uploads if upload in abandoned]
            index.uploads = [upload for upload in index.uploads if upload not in abandoned]
            return index.garbage

        def forget(index: Index) -> None:
            # A running upload may have borrowed parts that it will not use. Keep one garbage entry,
            # so that the upload runs another sweep when it ends.
            gone = unused[1:] if has_uploads else unused
            index.garbage = [each for each in index.garbage if each not in gone]

        index = self.index(name)
        abandoned = [each for each in index.uploads if not self._is_used(each)]
        garbage = self.change(name, claim) if abandoned or index.garbage else []
        unused = [each for each in garbage if not self._is_used(each)]
        for files_id in self._without_foreign(name, unused):
            self._client.delete_many(self._keys(files_key(files_id)))
        if unused or always:
            has_uploads = bool((self._sweep(name)).uploads)
        if unused:
            self.change(name, forget)

    def _without_foreign(self, name: str, ids: list[str]) -> set[str]:
        """Return `ids` without the ids that belong to a model other than `name`.

        Garbage collection deletes the files of the ids that a model's `Index` lists as garbage.
        Anyone who may write that index could list another model's revision there. This filter
        protects that revision.

        An id (`Revision.files_id`) ends with a hash of its model's name, which shows the owner. An
        id from an earlier ringkv release has no hash. It is left out if any model still uses it.
        """
        own = {each for each in ids if owner_of_id(each) == owner_of_name(name.encode())}
        unknown = {each for each in ids if owner_of_id(each) is None}
        if unknown:
            for key in self._keys(f"{INDEXES}{{"):
                with suppress(CorruptValue):
                    unknown -= decode_index(key, self._client.get(key)).live()
        return own | unknown

    def _sweep(self, name: str) -> Index:
        """Delete a model's stored parts (chunks) that no revision or upload references.

        Returns the model's `Index`, as it was read to decide which parts are still needed.
        """
        keys = self._keys(_parts_prefix(name))
        index = self.index(name)
        while keys:
            live = index.live()
            listed = {each.files_id for each in index.revisions}
            needed: set[str] = set()
            has_all_layouts = True
            for files_id in [*live, *index.garbage]:
                parts = self._parts(files_id)
                needed |= {part.key for part in parts}
                if not parts and files_id in listed and not self._has_no_parts(files_id):
                    has_all_layouts = False
            now = self.index(name)
            if live <= now.live():  # otherwise a layout may have gone before it was read
                running = tuple(f"{_parts_prefix(name)}{upload}/" for upload in index.uploads)
                if has_all_layouts:
                    self._client.delete_many(
                        [key for key in keys if key not in needed and not key.startswith(running)]
                    )
                break
            index = now
        return index

    def _has_no_parts(self, files_id: str) -> bool:
        """Return whether a revision is known to have no content stored as parts (chunks).

        That is the case if an older release stored its files whole, or if all its files are empty.
        """
        stored = self._client.get(files_key(files_id))
        if stored is None:
            return False
        return not is_in_parts(stored) or not any(info.size for info in decode_list(stored))

    def _is_used(self, files_id: str) -> bool:
        return bool(self._keys(_leases_prefix(files_id)))

    def _keys(self, prefix: str) -> list[str]:
        """Return the keys that begin with a prefix."""
        found: list[str] = []
        cursor = None
        while True:
            page = self._client.scan_page(prefix, limit=_PAGE_KEYS, cursor=cursor, values=False)
            found += [key for key in page.keys if isinstance(key, str)]
            if (cursor := page.cursor) is None:
                return found


def index_key(name: str) -> str:
    """Return the store key of a model's `Index`, which lists its revisions and aliases."""
    check_name(name)
    return f"{INDEXES}{{{name}}}"


def files_key(files_id: str) -> str:
    """Return the store key that holds the file list of the model revision with this id."""
    return f"model-files:{{{files_id}}}"


def part_key(name: str, files_id: str, sha256: str) -> str:
    """Return the store key for a newly uploaded part (chunk) of a file of the model `name`.

    `files_id` identifies the upload. The part's digest, `sha256`, is the key's hash tag
    (``{tag}``), so parts spread over all slots. The keys of a model's parts share a prefix, so one
    scan finds them all.
    """
    return f"{_parts_prefix(name)}{files_id}/{{{sha256}}}"


def _parts_prefix(name: str) -> str:
    return f"{PARTS}{name}:"


def _layout_key(files_id: str) -> str:
    return f"{files_key(files_id)}:parts"


def _leases_prefix(files_id: str) -> str:
    return f"{LEASES}{{{files_id}}}/"
