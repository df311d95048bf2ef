"""Changes the indexes of a table beside its writers: builds, repairs, drops and restores them.

A new index is first added to the definition, so that all writers maintain it. Then the older
records get their entries, and the index becomes ready. If a record does not fit, all new indexes
are dropped again, so that a failed deployment leaves nothing behind.

Each step can be interrupted. An index that is not ready binds no other code (`table_writer`), and
the next `build` deletes the entries that `Definition.dropped` lists.
"""

import secrets
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Any, Final

from msgspec.structs import replace

from kvstore.client import AsyncClient, AsyncTransaction, ClientCore
from kvstore.client.lowlevel import (
    PAGE_KEYS,
    Flow,
    Walk,
    async_run_flow,
    refuse,
    shown,
    text_key,
    value_of,
)
from kvstore.cluster.operations import Absent, Delete, Found, Get, Guarded
from kvstore.cluster.records import expires_at_ms
from kvstore.common.table_keys import DEFINITION, is_definition, possible_owners
from kvstore.errors import AuthError, BadRequest, CorruptValue, InTable
from kvstore.recipes.aio.batches import AsyncBatches, batch_size
from kvstore.recipes.aio.table_writer import AsyncTableWriter, Change, Misfit
from kvstore.recipes.errors import IndexNotReady
from kvstore.recipes.tables.definition import FORMAT, Definition, dropped_name
from kvstore.recipes.tables.indexes import Index, Spec
from kvstore.recipes.tables.marks import marks_prefix
from kvstore.recipes.tables.schema import Layout, Schema
from kvstore.values.codec import check_key, pack_value

PROBLEMS_MAX: Final = 1_000
"""How many records an error lists, so that memory stays bounded."""

_BUILDS_MAX: Final = 3
_TELL_ALL_S: Final = 1.0

_READ_ONLY: Final = (AuthError, BadRequest)
"""The errors of a write with a token that may only read, and of a write to an opened backup."""

type Redefinition = Callable[[Definition | None], Definition | None]


class _Problems:
    """The records that do not fit, and the indexes that they do not fit."""

    def __init__(self) -> None:
        self.reasons: dict[str, str] = {}
        self.prefixes: set[str] = set()

    def add(self, misfit: Misfit) -> None:
        self.prefixes.add(misfit.of.prefix)
        if len(self.reasons) < PROBLEMS_MAX:
            self.reasons[misfit.key] = str(misfit.error)

    def raise_if_any(self, table: str) -> None:
        if self.reasons:
            raise IndexNotReady(
                f"some records of the table {table!r} cannot be indexed: correct those in"
                " `problems` with `migrate`, or delete them, and try again. The first is:"
                f" {next(iter(self.reasons.values()))}",
                problems=self.reasons,
            )


class AsyncTableBuilder:
    """One task on the indexes of a table. `on_progress` is as in `AsyncBatches`."""

    def __init__(
        self,
        client: AsyncClient,
        layout: Layout,
        writer: AsyncTableWriter,
        on_progress: Callable[[int], object] | None = None,
    ) -> None:
        self._client = client
        self._layout = layout
        self._writer = writer
        self._batches = AsyncBatches(client, on_progress)

    async def build(self, schema: Schema, *, converts: bool = False) -> None:
        """Make the declared indexes usable. With `converts`, give the table today's format."""
        for _ in range(_BUILDS_MAX):  # another class may finish an index that this one waits for
            await self._build(schema, converts=converts)
            if all(schema.usable(name, self._writer.last) for name in schema.specs):
                return
        for name in schema.specs:
            schema.require(name, self._writer.last)

    async def _build(self, schema: Schema, *, converts: bool) -> None:
        stored = await self._guard()
        if stored is None:
            await self._check_alone()
        # 0.13 stores no definition for a table without indexes, and may still be using it.
        definition = stored or Definition(FORMAT if schema.specs else 1)
        ready = [index for name in schema.specs if (index := schema.ready(name, definition))]
        if unchecked := [index for index in ready if not schema.has_checked(index)]:
            await self._check_reading(schema, unchecked)
        needs_indexes = converts or len(ready) < len(schema.specs)
        added = None
        try:
            if stored is None or needs_indexes:
                added = await self._redefine(
                    lambda now: _with_new(now or definition, schema, converts=converts)
                )
            elif schema.noted(stored, ready) != stored:
                await self._redefine(lambda now: now and schema.noted(now, ready))
        except _READ_ONLY as error:
            if needs_indexes or isinstance(error, InTable):  # the latter: inside another table
                raise
        if added is not None:
            await self._complete(schema, added, ready, is_new=stored is None, converts=converts)
        with suppress(*_READ_ONLY):
            await self._delete_dropped()

    async def _complete(
        self,
        schema: Schema,
        added: Definition,
        checked: Sequence[Index],
        *,
        is_new: bool,
        converts: bool,
    ) -> None:
        """Fill the indexes that a build has added, and make all of them ready, or none."""
        filled = [
            index
            for index in added.indexes
            if not index.ready
            and (
                (schema.declares(index) and not schema.ready(index.spec.name, added))
                or (converts and _original_of(index, added))
            )
        ]
        await self._guard()
        try:
            if is_new:  # again, because another table may have been created at the same time
                await self._check_alone()
            await self._delete_marks()
            for index in filled:  # until now, a write by a mark could leave another's entry behind
                await self._prune(AsyncBatches(self._client, None), index.prefix)
            _, problems = await self._fill(filled)
            problems.raise_if_any(schema.name)
            await self._redefine(lambda now: schema.noted(_ready(now, filled), [*filled, *checked]))
        except BadRequest, IndexNotReady:
            await self._redefine(partial(_without_unready, {index.prefix for index in filled}))
            await self._delete_dropped()
            raise

    async def repair(self, trusted: Collection[str] = ()) -> int:
        """Correct all entries, and return how many have changed.

        An index becomes ready if it is declared, because then a class has checked the records, or
        if its prefix is `trusted`.
        """
        layout = self._layout
        definition = await self._guard()
        await self._delete_marks()
        changed = await self._prune(self._batches, f"{layout.name}.index:")
        indexes = [
            index
            for index in (definition.indexes if definition else ())
            if index.ready or layout.declares(index) or index.prefix in trusted
        ]
        added, problems = await self._fill(indexes)
        complete = [index for index in indexes if index.prefix not in problems.prefixes]
        if complete:
            await self._redefine(lambda stored: layout.noted(_ready(stored, complete), complete))
        await self._delete_dropped()
        problems.raise_if_any(layout.name)
        return changed + added

    async def drop(self, name: str) -> None:
        """Drop the stored indexes of this name, except one that is declared."""

        def drop(stored: Definition | None) -> Definition:
            indexes = stored.indexes if stored else ()
            dropped = [i for i in indexes if i.spec.name == name and not self._layout.declares(i)]
            if stored is None or not dropped:
                raise BadRequest(
                    f"the table {self._layout.name!r} has no index {name!r} to drop: it is not"
                    " stored, or this code still declares it"
                )
            return stored.without(dict.fromkeys(dropped, "it was dropped"))

        await self._redefine(drop)
        await self._delete_dropped()

    async def restore(
        self, saved: Definition | None, *, is_complete: bool, was_bypassed: bool
    ) -> bool:
        """Make the indexes right after a restore; return whether the saved definition was stored.

        Args:
            saved: The definition in the backup, which is stored unless there is one.
            is_complete: Whether the table's other keys are from one snapshot, and the store had
                none of them. The saved indexes are then right as they are.
            was_bypassed: Whether a plain write to the table's keys has been stored.

        Raises:
            IndexNotReady: some records cannot be indexed.
        """
        stored = await self._guard()
        is_new = stored is None and saved is not None
        is_right = is_complete if is_new else not was_bypassed
        if stored is None and saved is not None:
            indexes = tuple(i._replace(ready=i.ready and is_right) for i in saved.indexes)
            await self._redefine(lambda now: now or replace(saved, indexes=indexes))
            stored = await self._guard()
        trusted = {index.prefix for index in (saved.indexes if saved else ()) if index.ready}
        is_unfinished = stored and any(not i.ready and i.prefix in trusted for i in stored.indexes)
        if is_unfinished or not is_right:
            await self.repair(trusted)
        elif is_new:
            await self._delete_marks()
        return is_new

    async def end(self) -> None:
        """Delete the definition and the marks, so that the table's keys are plain ones."""
        await self._client.delete(self._layout.definition_key)
        await self._delete_marks()

    # -- the definition ----------------------------------------------------------------------

    async def _guard(self) -> Definition | None:
        """Read the definition. If it exists, the nodes guard the table when this returns."""
        key = self._layout.definition_key
        return self._writer.unpack(await async_run_flow(self._client, _guarded_definition, key))

    async def _redefine(self, change: Redefinition) -> Definition | None:
        """Replace the definition by ``change(definition)``, and return the result."""

        async def redefine(tx: AsyncTransaction) -> Definition | None:
            before, _ = await self._writer.read(tx)
            after = change(before)
            if after != before:
                self._writer.define(tx, after)
            return after

        self._writer.last = await self._client.transact(redefine)
        return self._writer.last

    async def _delete_marks(self) -> None:
        await self._client.delete_prefix(marks_prefix(self._layout.name))

    async def _delete_dropped(self) -> None:
        """Delete the entries of the dropped indexes in the definition that was read last."""
        names = self._writer.last.dropped if self._writer.last else {}
        if not names:
            return
        await self._delete_marks()
        for name in names:
            await self._client.delete_prefix(f"{self._layout.name}.index:{name}:")

        def forget(stored: Definition | None) -> Definition | None:
            left = {n: why for n, why in stored.dropped.items() if n not in names} if stored else {}
            is_needed = stored is not None and (stored.indexes or stored.key or left)
            return replace(stored, dropped=left) if stored and is_needed else None

        await self._redefine(forget)

    async def _check_alone(self) -> None:
        """Raise `BadRequest` if a new table would overlap another table, or block other keys."""
        layout = self._layout
        name = layout.name.encode()
        suspects = {owner + DEFINITION for owner in possible_owners(name + b":")} - {
            name + DEFINITION
        }
        for prefix in layout.prefix, f"{layout.name}.index":
            walk = await async_run_flow(self._client, _walk, prefix, values=False)
            while not walk.ended:
                keys, _ = await async_run_flow(self._client, _next_page, walk)
                suspects.update(key for key in keys if key.endswith(DEFINITION))
                if prefix == layout.prefix:
                    suspects.update([key for key in keys if b":" in key[len(name) + 1 :]][:1])
        for key in sorted(suspects, key=lambda key: not key.endswith(DEFINITION)):
            await self._check_other(key)

    async def _check_other(self, key: bytes) -> None:
        name = self._layout.name.encode()
        other = key.removesuffix(DEFINITION)
        stored = None
        # A count leaves out what the token may not read, where a get would be audited as refused.
        # The nodes refuse a table inside such a one.
        if key != other and await self._client.count(other, start=key, stop=key + b"\0"):
            stored = await self._client.get(key)
        is_inside = name in possible_owners(other + b":") or other in possible_owners(name + b":")
        if is_inside and isinstance(stored, dict) and is_definition(key, pack_value(stored)):
            raise BadRequest(
                f"the tables {self._layout.name!r} and {shown(text_key(other))} would overlap:"
                " choose a name that does not begin with the other one and a colon or '.index'"
            )
        if key.startswith(name + b":") and b":" in key[len(name) + 1 :]:
            raise BadRequest(
                f"the key {shown(text_key(key))} cannot be a record of the table"
                f" {self._layout.name!r}, which would block writes to it: move the key, or choose"
                " another name for the table"
            )

    # -- the entries -------------------------------------------------------------------------

    async def _check_reading(self, schema: Schema, indexes: list[Index]) -> None:
        """Raise `IndexNotReady` unless a class reads all records as these indexes hold them."""
        problems = _Problems()
        walk = await async_run_flow(self._client, _walk, schema.prefix, values=True)
        while not walk.ended:
            keys, records = await async_run_flow(self._client, _next_page, walk)
            pairs = zip(map(text_key, keys), records, strict=True)
            page = {key: record for key, record in pairs if isinstance(key, str)}
            for key, record in page.items():
                with suppress(CorruptValue):
                    for index, error in schema.misread(key, value_of(record, key), indexes).items():
                        problems.add(Misfit(index, key, error))
            if expiring := [key for key, record in page.items() if expires_at_ms(record)]:
                await self._copy_expiries(expiring, [i for i in indexes if i.readers is None])
            await self._batches.report(len(keys))
        for index in indexes:
            schema.remember_check(index, has_passed=index.prefix not in problems.prefixes)
        problems.raise_if_any(schema.name)

    async def _copy_expiries(self, keys: list[str], indexes: list[Index]) -> None:
        """Give the entries in indexes of 0.13 the expiry of their records."""
        fill = partial(self._fill_batch, {index.prefix for index in indexes})
        with suppress(*_READ_ONLY):
            for some in batched(
                keys if indexes else (), batch_size(1 + len(indexes)), strict=False
            ):
                async for _ in AsyncBatches(self._client, None).run_on([*some], fill):
                    pass

    async def _fill(self, indexes: Sequence[Index]) -> tuple[int, _Problems]:
        """Add the missing entries of these indexes, and return their number."""
        problems = _Problems()
        added = 0
        if not indexes:
            return added, problems
        prefixes = {index.prefix for index in indexes}
        fill = partial(self._fill_batch, prefixes)
        async for count, misfits in self._batches.run(
            self._layout.prefix, fill, keys_each=1 + len(indexes)
        ):
            added += count
            for misfit in misfits:
                problems.add(misfit)
            stored = self._writer.last.indexes if self._writer.last else ()
            if prefixes.isdisjoint(index.prefix for index in stored):
                break
        return added, problems

    async def _fill_batch(
        self, prefixes: set[str], tx: AsyncTransaction, batch: list[str]
    ) -> tuple[int, list[Misfit]]:
        layout = self._layout
        definition, stored = await self._writer.read(tx, batch)
        indexes = [i for i in definition.indexes if i.prefix in prefixes] if definition else []
        misfits = []
        changes: dict[Index, list[Change]] = {index: [] for index in indexes}
        for key, plain in stored.items():
            change = Change(key, None, plain, self._writer.expiry_of(tx, key))
            try:
                record = layout.record_at(key, plain)
            except BadRequest as error:
                misfits += [Misfit(index, key, error) for index in indexes]
                continue
            for index in indexes:
                try:
                    layout.check_indexed(key, index, plain, record)
                    changes[index].append(change)
                except BadRequest as error:
                    misfits.append(Misfit(index, key, error))
        added = 0
        for index, fitting in changes.items():
            plan = await self._writer.plan(tx, [index], fitting, reads_sorted=True)
            self._writer.buffer(tx, plan.writes.values())
            added += len(plan.writes)
            misfits += plan.misfits
        return added, misfits

    async def _prune(self, batches: AsyncBatches, prefix: str) -> int:
        """Delete the entries with this prefix that no record has, and return their number."""
        deleted = 0
        async for count in batches.run(prefix, self._prune_batch, keys_each=2):
            deleted += count
        return deleted

    async def _prune_batch(self, tx: AsyncTransaction, batch: list[str]) -> int:
        layout = self._layout
        holders = await tx.get_many(batch)
        ids = [holder for holder in holders.values() if isinstance(holder, str)]
        definition, stored = await self._writer.read(tx, [layout.prefix + each for each in ids])
        right = {
            (index.entry_if_any(record_id, stored.get(layout.prefix + record_id)), record_id)
            for index in (definition.indexes if definition else ())
            for record_id in ids
        }
        wrong = [
            entry
            for entry, holder in holders.items()
            if not isinstance(holder, str) or (entry, holder) not in right
        ]
        self._writer.buffer(tx, [Delete(check_key(entry)) for entry in wrong])
        return len(wrong)


def _with_new(stored: Definition, schema: Schema, *, converts: bool) -> Definition:
    """Add the declared indexes that are missing. With `converts`, add tagged copies of the rest."""
    form = FORMAT if converts else stored.format

    def is_tagged(spec: Spec) -> bool:
        return form == FORMAT and not spec.unique

    specs = dict.fromkeys(schema.specs.values())
    if converts:
        specs |= {index.spec: None for index in stored.indexes if index.ready}
    present = {i.spec for i in stored.indexes if i.tagged == is_tagged(i.spec) or not converts}
    new = [
        Index(schema.name, spec, secrets.token_hex(4), is_tagged(spec))
        for spec in specs
        if spec not in present
    ]
    if form != FORMAT and (decimal := next((i for i in new if i.spec.decimals), None)):
        raise BadRequest(
            f"the table {schema.name!r} has the format of 0.13, which cannot index the Decimal in"
            f" {decimal.spec.name!r}: call its convert() once no program of 0.13 uses it"
        )
    return replace(stored, format=form, indexes=(*stored.indexes, *new))


def _original_of(index: Index, definition: Definition) -> Index | None:
    """Return the untagged index that a tagged one replaces."""
    others = (each for each in definition.indexes if each.spec == index.spec and not each.tagged)
    return next(others, None) if index.tagged else None


def _ready(stored: Definition | None, filled: Sequence[Index]) -> Definition:
    """Make the filled indexes ready, and drop the ones that they replace.

    Raises:
        IndexNotReady: one of them was dropped meanwhile.
    """
    listed = {index.prefix: index for index in stored.indexes} if stored else {}
    for index in filled:
        if index.prefix not in listed:
            why = stored.dropped.get(dropped_name(index), "") if stored else ""
            raise IndexNotReady(
                f"the index {index.spec.name!r} of the table {index.table!r} was dropped during its"
                " build, as happens if other code writes a record that does not fit: correct that"
                f" code, and try again. {why}".rstrip()
            )
    if stored is None:
        raise IndexNotReady("the table was deleted during its build: try again")
    replaced = {}
    for index in (listed[each.prefix] for each in filled):
        readers = index.readers
        if original := _original_of(index, stored):
            replaced[original] = "it was converted"
            readers = original.readers
        listed[index.prefix] = index._replace(ready=True, readers=readers)
    return replace(stored, indexes=tuple(listed.values())).without(replaced)


def _without_unready(prefixes: set[str], stored: Definition | None) -> Definition | None:
    """Undo a failed build. If it was the table's first and left no entries, the table ends."""
    if stored is None or not (stored.indexes or stored.key or stored.dropped):
        return None
    failed = [index for index in stored.indexes if index.prefix in prefixes and not index.ready]
    return stored.without(dict.fromkeys(failed, "another build has failed"))


def _guarded_definition(core: ClientCore, deadline: float, key: str) -> Flow[Any]:
    get = Get(check_key(key), guards_table=True)
    outcome = yield from core.execute_one(get, get.key, deadline)
    if isinstance(outcome, Absent):
        return None
    if not isinstance(outcome, Found | Guarded):
        refuse(outcome, f"get of {shown(key)}", reads=True)
    if isinstance(outcome, Found):  # that node has not reached all others, or runs 0.13
        yield from core.tell_all(get, core.now() + _TELL_ALL_S)
    return value_of(outcome.record, key)


def _walk(core: ClientCore, deadline: float, prefix: str, *, values: bool) -> Flow[Walk]:
    yield from core.ready(deadline)
    return Walk(core, prefix, values=values)


def _next_page(_: ClientCore, deadline: float, walk: Walk) -> Flow[tuple[list[bytes], list[bytes]]]:
    return walk.next_records(deadline, PAGE_KEYS)
