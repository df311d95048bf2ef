"""The index: the single record that lists a model's revisions, and names the current one.

Every change of a model is a compare-and-swap of this record. So changes are ordered, and a revision
appears and disappears atomically, even if a process crashes. The files of a revision are stored
under other keys. This module only changes the record; the registry transfers the files.

An upload is in `uploads` until it becomes a revision. `garbage` lists removed revisions and
abandoned uploads. Their files are deleted once no process uses them.
"""

import re
from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Annotated, Any, Final

import msgspec

from kvstore.common.names import plain_name
from kvstore.errors import BadRequest, CorruptValue
from kvstore.recipes import LeaseLost

EARLIER_MAX: Final = 100
"""Maximum number of previously current revisions that are remembered for `rollback`."""

INDEX_BYTES_MAX: Final = 900_000
"""Size limit of a model's encoded index, enough for a few thousand revisions.

The index is stored as one small value, which holds up to 1 MiB.
"""

LENDERS_MAX: Final = 8
"""Number of newest revisions whose parts an upload can reuse, besides the current revision."""

_COMPONENT_BYTES_MAX: Final = 200
"""Byte limit for each ``/``-separated component of a model's name.

A component becomes a folder name, which may have 255 bytes, less some room for suffixes.
"""

_NO_REVISIONS: Final = "this model has no revisions: check its name, or publish one"

_NAME: Final = re.compile(r"[\w.-]+(/[\w.-]+)*")
_ALIAS: Final = re.compile(r"(?!\d+$)(?!current$)[\w.-]{1,100}")

FilesId = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}\\Z")]
"""The id of a revision's files. It is validated strictly, because keys and paths contain it."""


class NoSuchRevision(BadRequest):
    """The model has no such revision, or no current one."""


class Revision(msgspec.Struct, frozen=True, kw_only=True):
    """One published version of a model. It never changes.

    Attributes:
        number: The revision number: 1 for a model's first revision, and higher for each later one.
        created: When it was published.
        size: The total size of its files in bytes.
        metrics: The metrics that were passed to `publish`, such as the accuracy.
        tags: The labels that were passed to `publish`.
        files_id: The id under which its files are stored.
    """

    number: int
    created: datetime
    size: int
    metrics: dict[str, float]
    tags: list[str]
    files_id: FilesId


class Index(msgspec.Struct, kw_only=True):
    """The revisions of a model, its aliases and its promotion history."""

    last: int = 0
    current: int | None = None
    earlier: list[int] = []
    """The revisions that were current before, the latest one last."""
    revisions: list[Revision] = []
    uploads: list[FilesId] = []
    garbage: list[FilesId] = []
    aliases: dict[str, int] = {}
    """The revision number of each alias, such as "canary". The current revision has no entry."""
    deferred: list[int] = []
    """Revisions whose deletion is deferred until no replica serves them."""
    deleted_up_to: int = 0
    """The last revision number at the time when the whole model was last deleted."""
    api_changes: dict[str, int] = {}
    """For an alias, or "" for the current revision: the revision that may answer other endpoints
    than its predecessor."""

    def may_change_api(self, number: int, alias: str) -> bool:
        """Whether a rollback, or a promotion with ``allow_api_change``, chose this revision."""
        return self.api_changes.get(alias) == number

    def marked(self, alias: str | None) -> Revision | None:
        """Return the revision with ``alias``, or the current revision if ``alias`` is None.

        Returns None if there is no such revision.
        """
        number = self.current if alias is None else self.aliases.get(plain_name(alias))
        return next((r for r in self.revisions if r.number == number), None)

    def find(self, number: int | str | None) -> Revision:
        """Return a revision by its number or alias; None stands for the current one.

        Raises:
            NoSuchRevision: there is no such revision.
        """
        wanted = self.current if number is None else plain_name(number)
        if isinstance(wanted, str):
            wanted = int(wanted) if wanted.isdecimal() else self.aliases.get(wanted, wanted)
        for revision in self.revisions:
            if revision.number == wanted:
                return revision
        if not self.revisions:
            raise NoSuchRevision(_NO_REVISIONS)
        if number is None:
            raise NoSuchRevision("no revision of this model is current: promote one")
        known = ", ".join(str(revision.number) for revision in self.revisions[-5:])
        raise NoSuchRevision(f"there is no revision {number!r}; the newest ones: {known}")

    def served(self) -> list[Revision]:
        """Return the model's current revision and every revision that has an alias.

        These are the revisions that an inference replica can be configured to serve.
        """
        return [r for r in self.revisions if r.number in (self.current, *self.aliases.values())]

    def live(self) -> set[str]:
        """Return the `files_id` of each of the model's revisions and unfinished uploads.

        A `files_id` identifies a set of stored files. The model still needs the files with these
        ids.
        """
        return {*self.uploads, *(revision.files_id for revision in self.revisions)}

    def lenders(self) -> list[str]:
        """Return the ids (`files_id`) of the revisions whose stored chunks a new upload can reuse.

        These are the model's current revision and its `LENDERS_MAX` newest revisions.
        """
        newest = self.revisions[-LENDERS_MAX:]
        return [r.files_id for r in self.revisions if r in newest or r.number == self.current]

    def begin(self, revision: Revision, keep: int | None) -> None:
        """Record in the model's index that the upload of ``revision`` has started.

        ``keep`` is the number of newest revisions to retain after publishing; None retains all.

        Raises:
            BadRequest: the index is over its size limit, and publishing would remove no old
                revisions because ``keep`` is None.
        """
        if keep is None and len(msgspec.msgpack.encode(self)) > INDEX_BYTES_MAX:
            raise BadRequest(
                f"the model has {len(self.revisions):,} revisions, and there is no room for more: "
                "publish with `keep`, or delete some"
            )
        self.uploads = [*self.uploads, revision.files_id]

    def publish(
        self, revision: Revision, keep: int | None, spared: Collection[int] = ()
    ) -> Revision:
        """Add a revision whose upload is complete, and return it with its number.

        If ``keep`` is given, all but the newest ``keep`` revisions are removed. The current
        revision, the one that was current before it, revisions with an alias and those whose
        numbers are in ``spared`` are never removed.

        Raises:
            LeaseLost: the upload stalled for so long that garbage collection has aborted it.
        """
        if revision.files_id not in self.uploads:
            raise LeaseLost("the upload stalled for too long: publish again")
        self.uploads = [each for each in self.uploads if each != revision.files_id]
        self.last += 1
        revision = msgspec.structs.replace(revision, number=self.last)
        self.revisions = [*self.revisions, revision]
        if keep is not None:
            self.keep(keep, spared)
        return revision

    def promote(
        self, number: int | str | None, alias: str | None = None, *, allow_api_change: bool = False
    ) -> Revision:
        """Make the revision `number` current, and return it.

        If `alias` is given, point that alias at the revision instead of making it current.
        """
        revision = self.find(number)
        self._cancel_deletion(revision.number)
        if allow_api_change:
            self.api_changes = {**self.api_changes, plain_name(alias or ""): revision.number}
        if alias is not None:
            alias = plain_name(alias)
            check_alias(alias)
            self.aliases = {**self.aliases, alias: revision.number}
            return revision
        if self.current is not None and self.current != revision.number:
            self.earlier = [*self.earlier, self.current][-EARLIER_MAX:]
        self.current = revision.number
        return revision

    def demote(self, alias: str) -> None:
        """Remove an alias."""
        if self.aliases.pop(plain_name(alias), None) is None:
            raise NoSuchRevision(f"no revision of this model is called {alias!r}")

    def roll_back(self, refusals: Mapping[int, str] | None = None) -> Revision:
        """Make the previously current revision current again, and return it.

        Revisions in ``refusals``, which have failed to start on replicas, are skipped.
        """
        if not self.earlier:
            raise NoSuchRevision("no other revision was current before this one")
        earlier = list(self.earlier)
        refusals = refusals or {}
        while earlier and (earlier[-1] in refusals or earlier[-1] == self.current):
            earlier.pop()
        if not earlier:
            last = self.earlier[-1]
            why = f" (revision {last}: {refusals[last]})" if last in refusals else ""
            raise NoSuchRevision(f"no other working revision was current before this one{why}")
        self.current = earlier.pop()
        self.earlier = earlier
        self.api_changes = {**self.api_changes, "": self.current}
        self._cancel_deletion(self.current)
        return self.find(None)

    def keep(self, count: int, spared: Collection[int] = ()) -> None:
        """Keep the newest ``count`` revisions, and remove older ones.

        An older revision also stays if it is current, was current just before the current one, has
        an alias, or has its number in ``spared``.
        """
        kept: set[int | None] = {revision.number for revision in self.revisions[-count:]}
        kept |= {self.current, *self.earlier[-1:], *self.aliases.values(), *spared}
        self._remove({revision.number for revision in self.revisions} - kept)

    def delete(self, number: int, served: Collection[int] = ()) -> bool:
        """Remove the revision ``number``; return True if it was removed now.

        ``served`` has the numbers of the revisions that inference replicas are serving. Such a
        revision is only marked for later removal (`delete_deferred`), and the result is False.

        Raises:
            NoSuchRevision: there is no such revision.
            BadRequest: the revision is current, or has an alias.
        """
        number = self.find(number).number
        if number == self.current:
            raise BadRequest(f"revision {number} is current: promote another one first")
        for alias, named in self.aliases.items():
            if named == number:
                raise BadRequest(f"revision {number} is {alias!r}: demote {alias!r} first")
        if number in served:
            self.deferred = sorted({*self.deferred, number})
            return False
        self._remove({number})
        return True

    def delete_deferred(self, served: Collection[int]) -> None:
        """Remove the revisions whose deletion was postponed because replicas were serving them.

        Those whose numbers are in ``served`` are still being served, and stay.
        """
        self._remove(set(self.deferred) - set(served))

    def _cancel_deletion(self, number: int) -> None:
        self.deferred = [each for each in self.deferred if each != number]

    def delete_all(self) -> None:
        """Remove all revisions. Their numbers are never reused.

        Raises:
            NoSuchRevision: the model has no revisions.
        """
        if not self.revisions:
            raise NoSuchRevision(_NO_REVISIONS)
        self.current = None
        self.aliases = {}
        self.deleted_up_to = self.last
        self._remove({revision.number for revision in self.revisions})

    def restore(self, saved: Index) -> None:
        """Restore the revisions of a deleted model from ``saved``, its index in a backup.

        Revision numbers that were assigned after the backup are not reused.
        """
        self.last = max(self.last, saved.last)
        self.current = saved.current
        self.earlier = saved.earlier
        self.aliases = saved.aliases
        self.api_changes = saved.api_changes
        self.deleted_up_to = saved.deleted_up_to
        self.revisions = saved.revisions
        self.garbage = [each for each in self.garbage if each not in self.live()]

    def _remove(self, numbers: set[int]) -> None:
        self.garbage = [
            *self.garbage,
            *(revision.files_id for revision in self.revisions if revision.number in numbers),
        ]
        self.revisions = [r for r in self.revisions if r.number not in numbers]
        self.earlier = [number for number in self.earlier if number not in numbers]
        self.deferred = [number for number in self.deferred if number not in numbers]
        self.api_changes = {a: n for a, n in self.api_changes.items() if n not in numbers}


def is_name(name: str) -> bool:
    """Whether a model can have this name."""
    return bool(_NAME.fullmatch(name))


def check_name(name: str) -> None:
    """Raise `BadRequest` unless this is a valid model name."""
    if not is_name(name):
        raise BadRequest(f"{name!r:.200} is no name of a model: use letters, digits and . _ - /")


def check_new_name(name: str) -> None:
    """Raise `BadRequest` unless a model name is valid and can also be the path of a folder.

    Only publishing checks this, so existing models with other names can still be read.
    """
    check_name(name)
    if any(
        not part.strip(".") or len(part.encode()) > _COMPONENT_BYTES_MAX for part in name.split("/")
    ):
        raise BadRequest(f"{name!r:.200} is no name of a model, because it is no path of a folder")


def check_alias(alias: str) -> None:
    """Raise `BadRequest` unless `alias` is a valid alias for a model revision.

    An alias has 1 to 100 letters, digits, dots, underscores or hyphens. It must not consist only of
    digits, and must not be "current".
    """
    if not _ALIAS.fullmatch(alias):
        raise BadRequest(
            f"{alias!r:.200} cannot name a revision: use letters, digits and . _ -, not only digits"
        )


def decode_index(name: str, stored: Any) -> Index:
    """Decode the stored index of a model; None stands for an empty index.

    Raises:
        CorruptValue: the value is not a valid index.
    """
    if stored is None:
        return Index()
    try:
        return msgspec.convert(stored, Index)
    except msgspec.ValidationError as error:
        raise CorruptValue(f"the record of the model {name!r} is damaged: {error}") from error
