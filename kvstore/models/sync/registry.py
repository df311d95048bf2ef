# Generated from kvstore/models/aio/registry.py by scripts/generate_sync_client.py.
"""The public API of the model registry."""

import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from copy import copy
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath

import msgspec

from kvstore.client import Client, Entry, LargeValue
from kvstore.common.model_keys import INDEXES, new_files_id
from kvstore.common.names import Name, former_text, name_text, plain_name
from kvstore.errors import AuthError, BadRequest, CorruptValue, KVError
from kvstore.models.cache import HeldCopy
from kvstore.models.concurrency import File, ending_with
from kvstore.models.files import (
    FileInfo,
    Files,
    Progress,
    Selection,
    named_files,
    no_such_file,
)
from kvstore.models.index import Index, Revision, check_new_name, decode_index, is_name
from kvstore.models.safetensors import INDEX_SUFFIX, Tensor, find_shard, find_tensor, header_bytes
from kvstore.models.snapshot import Snapshot
from kvstore.models.soundness import check_files
from kvstore.models.stored import Store
from kvstore.models.sync.downloads import Downloads
from kvstore.models.sync.reader import Reader
from kvstore.models.sync.records import Records, index_key
from kvstore.models.sync.trials import CANARY, Trials, canary_key
from kvstore.models.sync.uploads import Upload

log = logging.getLogger("kvstore.models.registry")


class Registry:
    """Publishes, promotes and downloads the revisions of the models in a cluster.

    Args:
        client: A client of the cluster.
        cache: The folder for copies on this machine; by default ``ringkv/models`` in the user's
            cache folder. A copy there may be deleted at any time, unless it is held (`hold`).
        cache_limit: The size limit of the cache in bytes; by default only the disk limits it. A
            download first evicts the least recently used copies. Copies that are held, current or
            have an alias stay, even if the cache then exceeds the limit.
    """

    def __init__(
        self,
        client: Client,
        *,
        cache: str | os.PathLike[str] | None = None,
        cache_limit: int | None = None,
    ) -> None:
        self._client = client
        self._records = Records(client)
        self._downloads = Downloads(client, cache, cache_limit)

    def publish(
        self,
        name: Name,
        files: Files,
        *,
        metrics: Mapping[str, float] | None = None,
        tags: Iterable[str] = (),
        keep: int | None = None,
        progress: Progress | None = None,
        exclude: Iterable[str] = (),
        include: Iterable[str] = (),
        check: bool = True,
    ) -> Revision:
        """Upload files as a new revision of a model, and return that revision.

        The revision becomes visible only once it is completely stored. Files and tensors that are
        identical in a recent revision of the model are not sent or stored again.

        Recent means the current and the eight newest revisions, if the token may read them.

        `publish` fails if the size or modification time of any weights changes. Weights are files
        with names such as `*.pt`, `*.gguf` or `model.json`, and binary files not named like a log
        (`*.txt`, `*.csv` and `*.jsonl` count as logs). Exclude files that are still being written.
        A log that changes during `publish` is published as it was at the start, with a warning.
        Above 1 MiB (or 64 MiB divided by the number of files, if that is less), the file may only
        be appended to.

        `publish` refuses what a download could not recreate, even with `check=False`. Exclude
        broken links, sockets, and names that are both a file and a folder. `publish` tolerates a
        Git LFS pointer or missing shard only if there are other complete weights. For a folder with
        a `config.json`, these must be in that folder or above it. `check=False` skips this check.

        Args:
            name: The model, such as ``digits`` or ``team/digits``. Its first revision creates it.
            files: The path of a folder or a file, or a list of file paths. It can also be a mapping
                from file names to paths or bytes. A text such as ``kv://runs/7/final`` is a path in
                the registry's cluster. Its content passes through memory, not the local disk.
            metrics: Numbers to store with the revision, such as ``{"accuracy": 0.97}``.
            tags: Labels to store with the revision. A mapping is stored as ``name=value`` labels.
            keep: Keep this number of the newest revisions, and remove older ones. The current
                revision, the previously current one, revisions with an alias, and revisions that
                inference replicas serve are not removed. A revision that is being downloaded stays
                until the download is done.
            progress: Called with the number of bytes stored so far, and the total.
            exclude: Patterns of files and folders to leave out, such as ``*.pt`` or ``logs``.
                Private keys, ``.env`` files, ``.git`` and ``.cache/huggingface`` in a folder are
                left out, too, with a warning. A private key is a text file of up to 64 KiB with a
                key in the PEM format, or a ``*.p12`` or ``*.pfx`` file. If ``files`` names one, it
                is refused unless ``include`` matches it.
            include: Patterns of files and folders to publish even if they would be left out.
            check: Whether to check the files first. A ``.safetensors`` file that is truncated or
                has a damaged header is refused. Git LFS pointers and missing shards are refused
                too, but cause only a warning if the model has other complete weights. Minor faults,
                such as an invalid ``checks.jsonl``, cause only a warning.

        Raises:
            BadRequest: a file or name cannot be published, or a weights file changed during the
                upload. No revision is created.
            AuthError: ``keep`` is given, and the token may not read which revisions are served.
        """
        name = self._stored_name(name)
        if keep is not None and keep < 1:
            raise BadRequest(f"keep at least 1 revision, not {keep}")
        check_new_name(name)
        if keep is not None:
            self._served(name)  # refuse before the upload, if the token may not read them
        selection = Selection(exclude, include)
        found = named_files(files, selection, Store(self._client))
        snapshot = Snapshot(found)
        if check:
            check_files(snapshot)
        revision = Revision(
            number=0,
            created=datetime.now(UTC),
            size=0,
            metrics={name_text(metric): float(value) for metric, value in (metrics or {}).items()},
            tags=_tag_texts(tags),
            files_id=new_files_id(name),
        )
        user = self._records.user_of(revision.files_id)

        def end() -> None:
            user.release()
            with suppress(KVError):  # the next `publish` tries again
                self._delete_deferred(name)
                self._records.remove_garbage(name)

        with ending_with(end):
            user.acquire()
            self._records.change(name, lambda index: index.begin(revision, keep))
            upload = Upload(self._client, name, revision.files_id, user)
            size = upload.store(snapshot, progress)
            done = msgspec.structs.replace(revision, size=size, created=datetime.now(UTC))
            return self._add_revision(name, done, keep)

    def _add_revision(self, name: str, revision: Revision, keep: int | None) -> Revision:
        """Publish a complete upload as a new revision, and return that revision.

        If ``keep`` is given, remove the revisions that are older than the newest ``keep``, except
        those that are still needed, for example by inference replicas.
        """
        spared = set() if keep is None else self._needed_by_service(name)
        return self._records.change(name, lambda index: index.publish(revision, keep, spared))

    def _needed_by_service(self, name: str) -> set[int]:
        """Return the revisions that must not be pruned because replicas need them.

        These are the revisions being served, and the most recently promoted revision that has run
        on a replica, because a new replica may have to fall back to it.
        """
        index = self._records.index(name)
        if not index.revisions:
            return set()
        return self._served(name) | self._last_good(name, index)

    def _served(self, name: str) -> set[int]:
        """Return the numbers of the model's revisions that inference replicas are serving."""
        return Trials(self._client, name).served()

    def _last_good(self, name: str, index: Index) -> set[int]:
        """Return the most recently promoted revision that has run on an inference replica.

        The result is a set with that revision's number, or an empty set if none is known.
        """
        promoted = [index.current or 0, *reversed(index.earlier)]
        number = Trials(self._client, name).first_that_has_run(promoted)
        return set() if number is None else {number}

    def _delete_deferred(self, name: str) -> None:
        """Delete the revisions whose deletion was deferred because replicas were serving them.

        Revisions that an inference replica still serves are kept. All are kept if the token may not
        read which those are.
        """
        if not (self._records.index(name)).deferred:
            return
        try:
            served = self._served(name)
        except AuthError:
            return
        self._records.change(name, lambda index: index.delete_deferred(served))

    def promote(
        self,
        name: Name,
        number: int | str,
        *,
        alias: str | None = None,
        allow_api_change: bool = False,
    ) -> Revision:
        """Make a revision the current one. Every `watch` of the model sees the change at once.

        If inference replicas have failed to run the revision before, they try it again.

        A traffic split sends a share of a model's requests to the revision with the alias "canary".
        If revision 2 is both current and the canary, making revision 3 current also deletes the
        split, so that revision 2 gets no more requests. Your access token must allow that deletion,
        or the split stays.

        Args:
            name: The name of the model.
            number: The number of the revision, or an alias.
            alias: Give the revision this alias, such as "canary", instead of making it current.
                Services that watch the alias get the revision.
            allow_api_change: Let inference replicas serve the revision even if it does not answer
                the endpoint (chat, completions, embeddings or rerank) that its predecessor did.

        Raises:
            NoSuchRevision: there is no such revision.
        """
        name, index = self._read(name)
        revision = index.find(number)
        with suppress(AuthError):  # then the refusal stays, and `list` shows it
            Trials(self._client, name).forget_refusal(revision.number)
        if alias is None and revision.number != index.current:
            self._leave_current(name, index)
        return self._records.change(
            name, lambda index: index.promote(number, alias, allow_api_change=allow_api_change)
        )

    def demote(self, name: Name, alias: str) -> None:
        """Remove an alias. Services that watch the alias keep the revision that they have.

        Raises:
            NoSuchRevision: no revision has this alias.
        """
        name = self._stored_name(name)
        self._records.change(name, lambda index: index.demote(alias))

    def delete(self, name: Name, number: int) -> None:
        """Delete a revision. If it is being downloaded, its files stay until the download ends.

        If inference replicas are serving the revision, the deletion is deferred and a warning is
        logged. Once no replica serves the revision, the next `publish`, `delete`, `rollback` or
        `clean` removes it. Promoting the revision before then cancels the deletion.

        Raises:
            NoSuchRevision: there is no such revision.
            BadRequest: the revision is current, or has an alias.
            AuthError: the token may not read which revisions are served.
        """
        name = self._stored_name(name)
        served = self._served(name)
        if not self._records.change(name, lambda index: index.delete(number, served)):
            log.warning(
                "revision %s of %s stays for now, because replicas serve it. Once they serve "
                "another one, the next publish, delete or clean removes it",
                number,
                name,
            )
        self._delete_deferred(name)
        self._records.remove_garbage(name)

    def delete_model(self, name: Name) -> None:
        """Delete a model and all its revisions, including the current one.

        Raises:
            NoSuchRevision: the model has no revisions.
        """
        name = self._stored_name(name)
        self._records.change(name, Index.delete_all)
        self._records.remove_garbage(name)

    def rollback(self, name: Name) -> Revision:
        """Make the previously current revision current again. Each further call goes back one more.

        Revisions that inference replicas have refused to run are skipped.

        A model can have a traffic split, which sends a share of its requests to the revision with
        the alias "canary". If the revision being replaced has that alias, the split is deleted,
        provided that the caller's access token allows the deletion.

        Raises:
            NoSuchRevision: no other revision was current before.
        """
        name = self._stored_name(name)
        self._delete_deferred(name)  # never return to a deleted revision, unless it is served
        index = self._records.index(name)
        refusals = self._refusals(name, index)
        copy(index).roll_back(refusals)  # only to raise its error before anything is changed
        self._leave_current(name, index)
        return self._records.change(name, lambda index: index.roll_back(refusals))

    def _leave_current(self, name: str, index: Index) -> None:
        """Delete the model's traffic split if the current revision is also the canary.

        A traffic split sends a share of the model's requests to the revision with the alias
        "canary". Call this before another revision becomes current. Otherwise the outgoing revision
        would keep getting that share through its alias. A failure to delete the split is ignored.
        """
        if index.aliases.get(CANARY, 0) == index.current:
            with suppress(KVError):  # a failure here must not prevent the change of revision
                self._client.delete(canary_key(name))

    def refusals(self, name: Name) -> dict[int, str]:
        """Return the error message of each refused revision of a model, by revision number.

        A revision is refused if it has failed to start on an inference replica, and has never run
        on any.
        """
        return self._refusals(*self._read(name))

    def _refusals(self, name: str, index: Index) -> dict[int, str]:
        numbers = [revision.number for revision in index.revisions]
        return Trials(self._client, name).refusals(numbers)

    def current(self, name: Name, alias: str | None = None) -> Revision | None:
        """Return the current revision, or the revision with ``alias``; None if there is none."""
        _, index = self._read(name)
        return index.marked(alias)

    def aliases(self, name: Name) -> dict[str, int]:
        """Return the aliases of a model, with the numbers of their revisions."""
        _, index = self._read(name)
        return index.aliases

    def revisions(self, name: Name) -> list[Revision]:
        """List the revisions of a model, oldest first."""
        _, index = self._read(name)
        return index.revisions

    def earlier(self, name: Name) -> list[Revision]:
        """List a model's previously current revisions, the most recently current one first."""
        _, index = self._read(name)
        numbers = dict.fromkeys(reversed(index.earlier))
        return [index.find(number) for number in numbers if number != index.current]

    def names(self) -> list[str]:
        """List the models that have revisions."""
        return [name for name, has_revisions in self._all_names() if has_revisions]

    def watch(self, name: Name, alias: str | None = None) -> Iterator[Revision]:
        """Yield a model's current revision, and then each revision that becomes current.

        If several revisions are promoted while the caller is busy, only the last one is yielded.
        The iterator waits through failovers and outages of any length, and ends when the client is
        closed.

        Args:
            name: The name of the model.
            alias: Follow the revisions with this alias instead, such as "canary".
        """
        name = self._stored_name(name)
        seen = None
        with self._client.watch(index_key(name)) as events:
            index = self._records.index(name)
            while True:
                revision = index.marked(alias)
                if revision is not None and revision.files_id != seen:
                    seen = revision.files_id
                    yield revision
                event = next(events, None)
                if event is None:  # the client was closed
                    return
                while event is not None:
                    if event.type == "put":
                        index = decode_index(name, event.value)
                    event = events.poll(0)

    def files(self, name: Name, number: int | str | None = None) -> list[FileInfo]:
        """List the files of a revision; by default of the current one."""
        _, index = self._read(name)
        return self._records.files(index.find(number))

    def open(self, name: Name, path: str, number: int | str | None = None) -> File:
        """Open the file `path` of a model revision for reading, without downloading all of it.

        The file is fetched in chunks, as they are read. `number` is a revision number or an alias;
        None means the current revision. Once the revision is removed, reading the file can raise
        `ValueReplaced`.

        Raises:
            FileNotFoundError: the revision has no such file.
        """
        name, index = self._read(name)
        return self._open(name, index.find(number), path)

    def _open(self, name: str, revision: Revision, path: str) -> File:
        for info in self._records.files(revision):
            if info.name == path:
                layout = self._records.layout(revision, [info])
                if sum(part.size for part in layout[path]) != info.size:
                    raise CorruptValue(f"the list of the parts of {path!r} is damaged")
                entry = Entry(LargeValue(info.size, info.sha256), revision.files_id, None, "")
                return Reader(self._client, layout[path]).for_caller(entry)
        raise no_such_file(path, name, revision.number)

    def tensor(self, name: Name, path: str, tensor: str, number: int | str | None = None) -> Tensor:
        """Read a single tensor of a ``.safetensors`` file, without the rest of the file.

        If the weights are split into shards, pass as `path` the name of the unsplit file, such as
        ``model.safetensors``. The right shard is then looked up in the shard index.

        Raises:
            FileNotFoundError: the revision has neither this file nor a shard index for it.
            BadRequest: there is no such tensor, or the file is not a ``.safetensors`` file.
            CorruptValue: the file is truncated, and does not contain the whole tensor.
        """
        name, index = self._read(name)
        revision = index.find(number)
        try:
            opened = self._open(name, revision, path)
        except FileNotFoundError:
            shard = self._shard_of(name, revision, path, tensor)
            if shard is None:
                raise
            opened = self._open(name, revision, shard)
        with opened as file:
            length = header_bytes(file.read(8))
            place = find_tensor(file.read(length), tensor)
            if not place.is_within(file.size - 8 - length):
                raise CorruptValue(
                    f"{path!r} of revision {revision.number} lacks bytes of the tensor {tensor!r}: "
                    "publish the whole file"
                )
            begin, end = place.data_offsets
            file.seek(8 + length + begin)
            return Tensor(place.dtype, place.shape, file.read(end - begin))

    def _shard_of(self, name: str, revision: Revision, path: str, tensor: str) -> str | None:
        """Return the path of the shard that contains a tensor; None if there is no shard index."""
        try:
            opened = self._open(name, revision, path + INDEX_SUFFIX)
        except FileNotFoundError:
            return None
        with opened as index:
            return str(PurePosixPath(path).parent / find_shard(index.read(), tensor))

    def download(
        self,
        name: Name,
        number: int | str | None = None,
        *,
        to: str | os.PathLike[str] | None = None,
        file: str | None = None,
        progress: Progress | None = None,
        offline: bool = False,
    ) -> Path:
        """Copy a revision to this machine, and return the folder, or the path of a single file.

        The folder is updated atomically, and never mixes the files of two revisions (see ``to`` and
        ``file`` for exceptions). Files and tensors are not fetched again if a copy with the right
        digest is already in the folder, or in the most recently used revision in the cache.
        Processes on one machine share a copy. An interrupted download resumes where it stopped.

        `download` refuses file names that the local system cannot store. Avoid names that Windows
        forbids, and pairs such as `README.md` and `readme.md`, which collide on macOS.

        The cached copy of a deleted model revision can disappear. A download of that model removes
        it if it has not been requested for an hour. `hold` prevents this, but only on file systems
        that support locks.

        Args:
            name: The name of the model.
            number: The number of the revision, or an alias; None for the current one.
            to: The folder for the copy; by default a folder in the cache. Unrelated files in the
                folder are kept. If the folder has such files, or is a mount point, the update is
                not atomic: the revision's files are replaced one by one.
            file: Copy only this file, and leave the others in the folder as they are.
            progress: Called with the number of bytes copied so far, and the total.
            offline: Verify and return a cached copy, without contacting the cluster. If ``number``
                is None, return the model's most recently used copy.

        Raises:
            NoSuchRevision: there is no such revision.
            FileNotFoundError: the revision has no such file.
        """
        if not offline:
            name = self._stored_name(name)
            return self._downloads.download(name, number, to, file, progress)
        if to is not None:
            raise BadRequest(
                "an offline download only finds copies in the cache: do not pass a folder"
            )
        return self._downloads.find_offline(name_text(name), number, file)

    def hold(self, name: Name, number: int | str | None = None) -> HeldCopy:
        """Download a revision into the cache, and protect that copy from eviction.

        The protection lasts until the returned `HeldCopy` is closed or garbage-collected. With
        ``with models.hold("digits") as folder:``, it lasts until the end of the block.

        The file system must support locks.

        Raises:
            NoSuchRevision: there is no such revision.
        """
        return self._downloads.hold(self._stored_name(name), number)

    def clean(self, limit: int | None = None) -> list[Path]:
        """Free unused space in the store and in the local cache; return the removed cache folders.

        In the store, this deletes file data that no revision uses. In the cache, it deletes the
        copies of deleted revisions. A copy that is held (`hold`) or being downloaded stays.

        Args:
            limit: A size limit for the cache, in bytes. While the cache is larger, the least
                recently used copies are removed too.
        """
        for name, _ in self._all_names():
            with suppress(AuthError, BadRequest, CorruptValue):  # skip inaccessible models
                self._delete_deferred(name)
                self._records.remove_garbage(name, always=True)
        return self._downloads.cleaner.clean(limit)

    def _read(self, name: Name) -> tuple[str, Index]:
        """Return the name under which a model is stored, and its `Index` (list of revisions)."""
        text = self._stored_name(name)
        return text, self._records.index(text)

    def _stored_name(self, name: Name) -> str:
        """Return the string under which the model ``name`` is stored.

        Normally, the name ``b"report"`` is stored as ``"report"``. Older releases converted some
        non-string names differently, in this example to ``"b'report'"``. The old form is returned
        if it has revisions and the normal form has none.
        """
        text = name_text(name)
        former = former_text(name)
        if former is not None:
            with suppress(AuthError, BadRequest):  # access denied, or an invalid model name
                older = self._records.index(former)
                if older.revisions and not (self._records.index(text)).revisions:
                    return former
        return text

    def _all_names(self) -> list[tuple[str, bool]]:
        """Return a pair for each model: its name, and whether it has revisions."""
        found = []
        for key, index in self._client.scan(f"{INDEXES}{{"):
            name = str(key)[len(INDEXES) + 1 : -1]
            if is_name(name) and key == index_key(name):  # a model's token can write longer keys
                found.append((name, isinstance(index, dict) and bool(index.get("revisions"))))
        return sorted(found)


def _tag_texts(tags: Iterable[object]) -> list[str]:
    if isinstance(tag := plain_name(tags), str):
        return [tag]
    if isinstance(tags, Mapping):
        pairs = ((name_text(name), value) for name, value in tags.items())
        return [name if value is None else f"{name}={name_text(value)}" for name, value in pairs]
    return [name_text(tag) for tag in tags]
