"""Records which revisions of a model have started on a replica, and which have failed to.

::

    model-trial:{NAME}:REVISION            True if it has run; or, for a day, why it has failed
    model-trial:{NAME}:REVISION:refused    the last failure, until the revision is promoted again
    model-trial:{NAME}:REVISION:probe:ALIAS    the probe that it has passed under this alias
    model-trial:{NAME}:last:ALIAS          the revision that was started last under this alias

A revision is *refused* if it has failed and has never run anywhere. A revision with the alias
`CANARY` is tried on a share of the conversations (`canary_key`).
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from kvstore.client import AsyncClient
from kvstore.common.model_keys import SERVICE, replica_key
from kvstore.errors import AuthError, PartialFailure, VersionConflict

CANARY: Final = "canary"

FAILED_S: Final = 86_400.0
"""Seconds after a revision's refusal in which no replica stops a working engine to try it."""


class Trial(NamedTuple):
    """The recorded start failures of one model revision on inference replicas.

    A replica reads this before it switches to the revision.

    Attributes:
        refusal: The error message if the revision has failed to start and has never run on any
            replica; otherwise empty. It blocks the rollout on all replicas. It is cleared after
            `FAILED_S` seconds, or when the revision is promoted again.
        has_failure_note: Whether any replica has failed to start the revision since it was last
            promoted. A replica that has failed watches for this to become False, and then retries.
    """

    refusal: str
    has_failure_note: bool


class AsyncTrials:
    """Records whether each revision of a model has started or failed on an inference replica.

    Args:
        client: A client of the cluster.
        name: The name of the model.
    """

    def __init__(self, client: AsyncClient, name: str) -> None:
        self._client = client
        self._name = name

    async def read(self, number: int) -> Trial:
        """Return the recorded start failures of a revision."""
        result_key, note_key = self._keys(number)
        found = await self._get_many([result_key, note_key])
        result = found.get(result_key)
        refusal = result if isinstance(result, str) else ""
        return Trial(refusal, has_failure_note=found.get(note_key) is not None)

    async def accept(self, number: int) -> None:
        """Record that model revision ``number`` has started successfully on a replica.

        From then on, `refusals` no longer reports this revision, even if it fails elsewhere.
        """
        await self._client.put(trial_key(self._name, number), True)

    async def record_probe(self, number: int, alias: str, probe: str) -> None:
        """Record the endpoint at which a served revision has passed its probe.

        ``alias`` is the alias that the replica follows; empty for the current revision.
        """
        await self._client.put(self._probe_key(number, alias), probe)
        await self._client.put(self._last_key(alias), number)

    async def last_probe(self, alias: str, *, deleted_up_to: int) -> str:
        """Return the probe of the revision that was started last under ``alias``.

        Returns "" if there is none, if it belonged to a deleted model of the same name
        (`Index.deleted_up_to`), or if the client's access token may not read these records.
        """
        with suppress(AuthError):
            number = await self._client.get(self._last_key(alias))
            if isinstance(number, int) and number > deleted_up_to:
                return str(await self._client.get(self._probe_key(number, alias)) or "")
        return ""

    async def was_served(self, number: int, alias: str) -> bool:
        """Return whether a replica with ``alias`` has served a revision.

        Releases up to 0.6 record no probe and no alias, so their revisions count for every alias.
        """
        if await self.first_that_has_run([number]) is None:
            return False
        keys = [key async for key, _ in self._client.scan(self._probe_key(number, alias=""))]
        return not keys or self._probe_key(number, alias) in keys

    async def refuse(self, number: int, reason: str) -> None:
        """Record why model revision ``number`` failed to start on a replica.

        If the revision has never run on any replica, it is also marked as refused, which stops its
        rollout.
        """
        result_key, note_key = self._keys(number)
        with suppress(VersionConflict):
            await self._client.put(result_key, reason, ttl=FAILED_S, if_absent=True)
        await self._client.put(note_key, reason)

    async def refusals(self, numbers: Collection[int]) -> dict[int, str]:
        """Map each revision in `numbers` that has failed to start on a replica to its error.

        A revision that has ever started successfully is left out. The result is empty if the
        client's access token may not read the records of these starts.
        """
        results = await self._results(numbers)
        return {number: result for number, result in results.items() if isinstance(result, str)}

    async def first_that_has_run(self, numbers: Sequence[int]) -> int | None:
        """Return the first revision in `numbers` that has run on an inference replica.

        Returns None if none has, or if the client's access token may not read these records.
        """
        results = await self._results(numbers)
        return next((number for number in numbers if results.get(number) is True), None)

    async def served(self) -> set[int]:
        """Return the numbers of the model's revisions that inference replicas still need.

        A replica needs the revision that it serves. If it has stopped serving in order to start a
        new revision, it needs the previous one, to go back to if the new one fails.

        Raises:
            AuthError: the client's access token may not read all the replicas' status records.
        """
        prefix = replica_key(self._name, "")
        try:
            await self._client.get(prefix)  # a scan would omit the records that it may not read
        except AuthError as error:
            if error.reason != "forbidden":
                raise
            raise AuthError(
                f"this token may not remove revisions of {self._name!r}, because it cannot see "
                f"which are served: create one that also has --read '{prefix}'",
                reason=error.reason,
            ) from error
        numbers = set()
        async for _, record in self._client.scan(prefix):
            for field in ("revision", "fallback"):  # of `kvstore.serving.records.ReplicaRecord`
                if isinstance(record, dict) and isinstance(record.get(field), int):
                    numbers.add(record[field])
        return numbers

    async def forget_refusal(self, number: int) -> None:
        """Delete the recorded failures of a revision, so that replicas try it again."""
        for key in self._keys(number):
            with suppress(VersionConflict):
                entry = await self._client.get_entry(key)
                if entry is not None and isinstance(entry.value, str):
                    await self._client.delete(key, if_version=entry.version)

    async def _results(self, numbers: Collection[int]) -> dict[int, object]:
        """Read the start result of each revision: True if it has run, or its failure message.

        The result is None for a revision that has neither run nor failed.
        """
        keys = {number: self._keys(number) for number in numbers}
        try:
            found = await self._get_many([key for pair in keys.values() for key in pair])
        except AuthError:
            return {}
        return {
            number: found.get(result_key) or found.get(note_key)
            for number, (result_key, note_key) in keys.items()
        }

    async def _get_many(self, keys: list[str]) -> Mapping[Any, object]:
        """Read several keys. If some fail, raise one key's error instead of a `PartialFailure`.

        If the errors differ, prefer one that is not an `AuthError`. `_results` treats an
        `AuthError` as an empty result, which would hide the other failure.
        """
        try:
            return await self._client.get_many(keys)
        except PartialFailure as failure:
            errors = failure.errors.values()
            raise min(errors, key=lambda error: isinstance(error, AuthError)) from None

    def _last_key(self, alias: str) -> str:
        return f"model-trial:{{{self._name}}}:last:{alias}"

    def _probe_key(self, number: int, alias: str) -> str:
        return f"{trial_key(self._name, number)}:probe:{alias}"

    def _keys(self, number: int) -> tuple[str, str]:
        key = trial_key(self._name, number)
        return key, f"{key}:refused"


def trial_key(name: str, number: int) -> str:
    """Return the store key that says whether a revision started or failed on inference replicas."""
    return f"model-trial:{{{name}}}:{number}"


def canary_key(name: str) -> str:
    """Return the store key that says which share of a model's traffic goes to its canary.

    The canary is the revision with the alias "canary". Gateways watch this key.
    """
    return f"{SERVICE}canary:{name}"
