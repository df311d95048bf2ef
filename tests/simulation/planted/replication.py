"""Bugs to plant in the rules: each function removes one rule from the production code.

The random workloads have neither checks of expiring keys nor backups. The scenarios of
`test_deposed_primaries` find those bugs.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
import pytest

from kvstore.cluster.ballot import NO_BALLOT, NodeId
from kvstore.cluster.operations import Deleted, Result
from kvstore.cluster.records import pack_version, record_version
from kvstore.cluster.replication import candidate, copying, evaluate, replica, transfer, writes
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.key_log import LogEntry, encode_entry
from kvstore.cluster.replication.messages import (
    Accept,
    Ack,
    Acks,
    Content,
    Establish,
    Install,
    Prepare,
    Promise,
    Refuse,
)
from kvstore.cluster.replication.outputs import Outputs, Redirect
from kvstore.cluster.replication.reads import Read, Reads
from kvstore.cluster.replication.slot import Call, Copy, Primary, Slot
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.slot_table import SlotTable
from kvstore.node.snapshots import coordinator, participant
from tests.simulation.planted.registry import Search, plant


@plant(Search.GENERAL)
def flight_not_judged(patch: pytest.MonkeyPatch) -> None:
    """R1: a condition is checked without the writes in flight."""
    meets, committed = evaluate.meets, b""

    def bad(expect: bytes, old: bytes | None) -> bool:
        in_flight = old is not None and record_version(old) > committed
        return meets(expect, None if in_flight else old)

    def write(slot: Slot, role: Primary, call: Call, ctx: Context) -> Result | None:
        nonlocal committed
        committed = pack_version(role.ballot, role.committed)
        return writes.write(slot, role, call, ctx)

    patch.setattr("kvstore.cluster.replication.evaluate.meets", bad)
    patch.setattr("kvstore.cluster.slot_table.write", write)


@plant(Search.GENERAL)
def ack_before_fsync(patch: pytest.MonkeyPatch) -> None:
    """R2: a replica acknowledges operations that are only in its memory."""
    take = SlotTable.take_outputs

    def bad(table: SlotTable) -> Outputs:
        out = take(table)
        for node, messages in out.after_fsync.items():
            if node != table._ctx.me:
                out.send[node] += [m for m in messages if isinstance(m, Ack | Acks)]
                messages[:] = [m for m in messages if not isinstance(m, Ack | Acks)]
        return out

    patch.setattr(SlotTable, "take_outputs", bad)


@plant(Search.GENERAL)
def accept_gap(patch: pytest.MonkeyPatch) -> None:
    """R2: a replica misses an operation and applies the next one."""

    def bad(slot: Slot, sender: NodeId, accept: Accept, ctx: Context) -> None:
        if slot.established == accept.ballot == slot.promised and accept.sequence > slot.sequence:
            slot.sequence = accept.sequence - 1
        writes.accept(slot, sender, accept, ctx)

    patch.setattr("kvstore.cluster.slot_table.accept", bad)


@plant(Search.GENERAL)
def accept_promised_higher(patch: pytest.MonkeyPatch) -> None:
    """R2: a replica applies an old primary's operation although it promised a newer ballot."""

    def bad(slot: Slot, sender: NodeId, accept: Accept, ctx: Context) -> None:
        promised = slot.promised
        if slot.established == accept.ballot and accept.sequence == slot.sequence + 1:
            slot.promised = accept.ballot
        writes.accept(slot, sender, accept, ctx)
        if slot.promised != promised:
            slot.promised = promised
            slot.save(ctx)

    patch.setattr("kvstore.cluster.slot_table.accept", bad)


@plant(Search.GENERAL)
def commit_on_one(patch: pytest.MonkeyPatch) -> None:
    """R3: one durable copy counts as committed."""

    def bad(durable: Mapping[NodeId, int], config: SlotConfig) -> int:
        return max(durable.values())

    patch.setattr("kvstore.cluster.replication.writes.committed_sequence", bad)


@plant(Search.GENERAL)
def retry_not_looked_up(patch: pytest.MonkeyPatch) -> None:
    """R5: a retry is carried out again."""

    def bad(slot: Slot, primary: Primary, call: Call, ctx: Context) -> None:
        return None

    patch.setattr("kvstore.cluster.replication.writes.look_up", bad)


@plant(Search.GENERAL)
def conflict_not_logged(patch: pytest.MonkeyPatch) -> None:
    """R5: the failed condition of a retry is not stored."""
    write = writes.write

    def bad(slot: Slot, role: Primary, call: Call, ctx: Context) -> Result | None:
        call.retry = False
        return write(slot, role, call, ctx)

    patch.setattr("kvstore.cluster.slot_table.write", bad)


@plant(Search.GENERAL)
def read_unconfirmed(patch: pytest.MonkeyPatch) -> None:
    """R6: a primary answers reads without asking whether it still is the primary."""
    patch.setattr(Reads, "_choose", lambda *_: [])
    patch.setattr("kvstore.cluster.replication.reads.is_quorum", lambda *_: True)


@plant(Search.GENERAL)
def promise_not_durable(patch: pytest.MonkeyPatch) -> None:
    """R9: a crash loses a promise."""

    def bad(slot: Slot, sender: NodeId, prepare: Prepare, ctx: Context) -> None:
        save = type(slot).save
        patch_save(slot, lambda: replica.on_prepare(slot, sender, prepare, ctx), save)

    def patch_save(slot: Slot, call: Callable[[], None], save: Any) -> None:
        kind = type(slot)
        kind.save = lambda self, ctx: None  # type: ignore[method-assign]
        try:
            call()
        finally:
            kind.save = save  # type: ignore[method-assign]

    patch.setattr("kvstore.cluster.dispatch.on_prepare", bad)


@plant(Search.GENERAL)
def lead_with_stale_state(patch: pytest.MonkeyPatch) -> None:
    """R9: the candidate does not copy the newest state (best)."""

    def bad(promises: dict[NodeId, Promise], me: NodeId) -> NodeId:
        return me

    patch.setattr("kvstore.cluster.replication.candidate.best_of", bad)


@plant(Search.GENERAL)
def best_by_sequence(patch: pytest.MonkeyPatch) -> None:
    """R9: the state with the highest sequence counts as best, whatever its ballot."""

    def bad(promises: dict[NodeId, Promise], me: NodeId) -> NodeId:
        return max(promises, key=lambda n: (promises[n].position.sequence, n == me))

    patch.setattr("kvstore.cluster.replication.candidate.best_of", bad)


@plant(Search.GENERAL)
def establish_any_position(patch: pytest.MonkeyPatch) -> None:
    """R9: a replica enters the ballot at any position."""

    def bad(slot: Slot, sender: NodeId, establish: Establish, ctx: Context) -> None:
        here = msgspec.structs.replace(establish, base=slot.position, newest=0)
        replica.on_establish(slot, sender, here, ctx)

    patch.setattr("kvstore.cluster.dispatch.on_establish", bad)


@plant(Search.GENERAL)
def serve_before_established(patch: pytest.MonkeyPatch) -> None:
    """R9: the candidate serves as soon as it has prepared."""
    good = candidate.establish

    def bad(slot: Slot, ctx: Context) -> None:
        good(slot, ctx)
        role = slot.role
        assert role is not None
        role.serving = True  # type: ignore[union-attr]
        ctx.out.leads_changed.add(slot.number)

    patch.setattr("kvstore.cluster.replication.candidate.establish", bad)
    patch.setattr("kvstore.cluster.replication.copying.establish", bad)


@plant(Search.GENERAL)
def transfer_one_side(patch: pytest.MonkeyPatch) -> None:
    """R11: the keys that only the strayed replica changed stay unchanged."""
    good = transfer.content_for

    def bad(slot: Slot, common: int, keys: list[bytes], *rest: Any) -> Content | None:
        return good(slot, common, [], *rest)

    patch.setattr("kvstore.cluster.replication.transfer.content_for", bad)


@plant(Search.GENERAL)
def transfer_merges_logs(patch: pytest.MonkeyPatch) -> None:
    """R11: the key log is merged instead of replaced."""
    good = transfer.install

    def bad(slot: Slot, content: Content, promised: Any, established: Any, ctx: Context) -> None:
        common = max(content.common, slot.sequence)
        good(slot, msgspec.structs.replace(content, common=common), promised, established, ctx)

    patch.setattr("kvstore.cluster.replication.transfer.install", bad)
    patch.setattr("kvstore.cluster.replication.candidate.install", bad)


@plant(Search.GENERAL)
def self_before_fsync(patch: pytest.MonkeyPatch) -> None:
    """R2: the primary counts itself for operations that are only in its memory."""
    take = SlotTable.take_outputs

    def bad(table: SlotTable) -> Outputs:
        ctx = table._ctx
        own = ctx.out.after_fsync.get(ctx.me, [])
        acks = [m for m in own if isinstance(m, Ack | Acks)]
        own[:] = [m for m in own if not isinstance(m, Ack | Acks)]
        table.receive(ctx.me, acks)
        out = take(table)
        if not out.after_fsync.get(ctx.me, True):  # an fsync for nothing would ask for the next one
            del out.after_fsync[ctx.me]
        return out

    patch.setattr(SlotTable, "take_outputs", bad)


@plant(Search.GENERAL)
def accept_not_established(patch: pytest.MonkeyPatch) -> None:
    """R2: a replica that has promised applies operations at any position."""

    def bad(slot: Slot, sender: NodeId, accept: Accept, ctx: Context) -> None:
        if slot.holds_state and slot.promised == accept.ballot != slot.established:
            slot.established, slot.sequence = accept.ballot, accept.sequence - 1
            slot.save(ctx)
        writes.accept(slot, sender, accept, ctx)

    patch.setattr("kvstore.cluster.slot_table.accept", bad)


@plant(Search.GENERAL)
def ballot_reused(patch: pytest.MonkeyPatch) -> None:
    """R9: a candidate asks before its own promise is durable, and may choose the ballot again."""
    take = SlotTable.take_outputs

    def bad(table: SlotTable) -> Outputs:
        out = take(table)
        for node, messages in out.after_fsync.items():
            out.send[node] += [m for m in messages if isinstance(m, Prepare)]
            messages[:] = [m for m in messages if not isinstance(m, Prepare)]
        return out

    patch.setattr(SlotTable, "take_outputs", bad)


@plant(Search.GENERAL)
def read_uncommitted(patch: pytest.MonkeyPatch) -> None:
    """R6: a read does not wait for the write that it saw."""

    answer = Reads._answer

    def bad(reads: Reads, read: Read) -> None:
        read.seen.clear()
        answer(reads, read)

    patch.setattr(Reads, "_answer", bad)


@plant(Search.GENERAL)
def conflict_unconfirmed(patch: pytest.MonkeyPatch) -> None:
    """R3: a failed condition is answered at once."""

    def bad(slot: Slot, role: Primary, call: Call, ctx: Context) -> Result | None:
        refused = writes.write(slot, role, call, ctx)
        if refused is not None:
            ctx.out.answers.append((call.ticket, refused))
        return None

    patch.setattr("kvstore.cluster.slot_table.write", bad)


@plant(Search.GENERAL)
def seen_ignored(patch: pytest.MonkeyPatch) -> None:
    """R5: an unknown id is executed, even if the key log no longer reaches back far enough."""
    look_up = writes.look_up

    def bad(slot: Slot, role: Primary, call: Call, ctx: Context) -> tuple[int, Result] | None:
        known = look_up(slot, role, call, ctx)
        return None if known is not None and not known[0] else known

    patch.setattr("kvstore.cluster.replication.writes.look_up", bad)


@plant(Search.GENERAL)
def lookup_left_out(patch: pytest.MonkeyPatch) -> None:
    """R5: a first attempt is never looked up, whatever the ballot of its ``seen``."""

    def bad(slot: Slot, role: Primary, call: Call, ctx: Context) -> Result | None:
        call.seen = role.ballot_bytes + call.seen[12:]
        return writes.write(slot, role, call, ctx)

    patch.setattr("kvstore.cluster.slot_table.write", bad)


@plant(Search.GENERAL)
def retried_not_kept(patch: pytest.MonkeyPatch) -> None:
    """R5: a late first attempt is executed although a retry came before it."""

    def bad(slot: Slot, role: Primary, call: Call, ctx: Context) -> Result | None:
        role.retried_ids.clear()
        return writes.write(slot, role, call, ctx)

    patch.setattr("kvstore.cluster.slot_table.write", bad)


@plant(Search.GENERAL)
def seen_uncommitted(patch: pytest.MonkeyPatch) -> None:
    """R5: clients receive the newest position, committed or not."""
    look_up = writes.look_up

    def bad(slot: Slot, role: Primary, call: Call, ctx: Context) -> tuple[int, Result] | None:
        call.seen = role.ballot_bytes + slot.sequence.to_bytes(8, "big")
        return look_up(slot, role, call, ctx)

    patch.setattr("kvstore.cluster.replication.writes.look_up", bad)


@plant(Search.GENERAL)
def answers_before_commit(patch: pytest.MonkeyPatch) -> None:
    """R3: a write is answered when it is proposed."""

    def bad(slot: Slot, role: Primary, call: Call, ctx: Context) -> Result | None:
        before = len(role.waiting)
        refused = writes.write(slot, role, call, ctx)
        _EARLY.extend((waiting.ticket, waiting.result) for waiting in role.waiting[before:])
        del role.waiting[before:]
        return refused

    take = SlotTable.take_outputs

    def take_early(table: SlotTable) -> Outputs:
        out = take(table)
        out.answers += _EARLY
        _EARLY.clear()
        return out

    patch.setattr("kvstore.cluster.slot_table.write", bad)
    patch.setattr(SlotTable, "take_outputs", take_early)


_EARLY: list[tuple[Any, Any]] = []


@plant(Search.GENERAL)
def deposed_says_refused(patch: pytest.MonkeyPatch) -> None:
    """R4: the operations in flight at a deposed primary count as never started."""

    def bad(slot: Slot, ctx: Context) -> None:
        before = len(ctx.out.redirects)
        replica.step_down(slot, ctx)
        moved = ctx.out.redirects
        moved[before:] = [Redirect(m.ticket, started=False) for m in moved[before:]]

    patch.setattr("kvstore.cluster.replication.candidate.step_down", bad)
    patch.setattr("kvstore.cluster.replication.transfer.step_down", bad)
    patch.setattr("kvstore.cluster.replication.copying.step_down", bad)


@plant(Search.GENERAL)
def deposed_leads_on(patch: pytest.MonkeyPatch) -> None:
    """R4: a primary continues although it heard of a higher promise."""

    def bad(slot: Slot, sender: NodeId, refuse: Refuse, ctx: Context) -> None:
        if not isinstance(slot.role, Primary):
            candidate.on_refuse(slot, sender, refuse, ctx)

    patch.setattr("kvstore.cluster.dispatch.on_refuse", bad)


@plant(Search.GENERAL)
def expired_stays(patch: pytest.MonkeyPatch) -> None:
    """R7: an expired key is answered as absent, but not deleted."""
    for module in (
        "replication.writes",
        "replication.reads",
        "replication.scan",
        "scheduling.expiry",
    ):
        patch.setattr(
            f"kvstore.cluster.{module}.delete_expired", lambda slot, role, keys, ctx: None
        )


@plant(search=None)
def checked_key_stays(patch: pytest.MonkeyPatch) -> None:
    """R7: a batch takes an expired key that it only checks for absent, but does not delete it."""
    patch.setattr(evaluate, "_delete_if_expired", lambda key, live, prefix, ctx: [])


@plant(Search.GENERAL)
def delete_not_logged(patch: pytest.MonkeyPatch) -> None:
    """R8: the key log does not contain which key was deleted."""

    def bad(entry: LogEntry) -> bytes:
        deleted = isinstance(entry.result, Deleted)
        return encode_entry(msgspec.structs.replace(entry, keys=[]) if deleted else entry)

    patch.setattr("kvstore.cluster.replication.writes.encode_entry", bad)


@plant(Search.GENERAL)
def stateless_promises(patch: pytest.MonkeyPatch) -> None:
    """R9: a node that has left the slot promises, and its promise counts."""

    def bad(slot: Slot, sender: NodeId, prepare: Prepare, ctx: Context) -> None:
        holds, config = slot.holds_state, slot.config
        if not holds:
            slot.holds_state = True
        replica.on_prepare(slot, sender, prepare, ctx)
        slot.holds_state, slot.config = holds, config
        if not holds:
            slot.save(ctx)

    patch.setattr("kvstore.cluster.dispatch.on_prepare", bad)


@plant(Search.GENERAL)
def transfer_not_atomic(patch: pytest.MonkeyPatch) -> None:
    """R11: the records are stored first, the position in a later step."""
    good = transfer.install

    def bad(slot: Slot, content: Content, promised: Any, established: Any, ctx: Context) -> None:
        for key, record in content.changes:
            ctx.store.write(slot.prefix + key, record)
        ctx.store.flush()  # type: ignore[attr-defined]
        good(slot, content, promised, established, ctx)

    patch.setattr("kvstore.cluster.replication.transfer.install", bad)
    patch.setattr("kvstore.cluster.replication.candidate.install", bad)


@plant(Search.GENERAL)
def transfer_keeps_deleted(patch: pytest.MonkeyPatch) -> None:
    """R11: keys that the source does not have are kept."""
    good = transfer.install

    def bad(slot: Slot, content: Content, promised: Any, established: Any, ctx: Context) -> None:
        there = [change for change in content.changes if change[1] is not None]
        there_only = msgspec.structs.replace(content, changes=there)
        good(slot, there_only, promised, established, ctx)

    patch.setattr("kvstore.cluster.replication.transfer.install", bad)
    patch.setattr("kvstore.cluster.replication.candidate.install", bad)


@plant(Search.GENERAL)
def transfer_at_any_position(patch: pytest.MonkeyPatch) -> None:
    """R11: content is applied at another position than the one it was made for."""

    def bad(slot: Slot, sender: NodeId, message: Install, ctx: Context) -> None:
        here = msgspec.structs.replace(message, base=slot.position)
        transfer.on_install(slot, sender, here, ctx)

    patch.setattr("kvstore.cluster.dispatch.on_install", bad)


@plant(Search.GENERAL)
def copy_misses_operations(patch: pytest.MonkeyPatch) -> None:
    """R11: operations during a whole copy are not applied to it."""
    follow = writes.follow

    def bad(slot: Slot, copy: Copy, sender: NodeId, accept: Accept, ctx: Context) -> None:
        if accept.sequence == copy.content.sequence + 1:
            copy.content.sequence = accept.sequence
        else:
            follow(slot, copy, sender, accept, ctx)

    patch.setattr("kvstore.cluster.replication.writes.follow", bad)


@plant(Search.GENERAL)
def copy_skips_a_row(patch: pytest.MonkeyPatch) -> None:
    """R11: a record between two pages of a whole copy is lost."""

    def bad(slot: Slot, after: bytes, ctx: Context) -> tuple[list[Any], bool]:
        changes, more = transfer_page(slot, after, ctx)
        return (changes[1:] if after and len(changes) > 1 else changes), more

    transfer_page = transfer.page
    patch.setattr("kvstore.cluster.replication.transfer.page", bad)


@plant(Search.GENERAL)
def copy_forgets_the_promise(patch: pytest.MonkeyPatch) -> None:
    """R11: a whole copy replaces a slot that promised a higher ballot meanwhile."""

    def bad(slot: Slot, sender: NodeId, chunk: Any, ctx: Context) -> None:
        if slot.promised > chunk.ballot:
            slot.promised = slot.established = NO_BALLOT
        copying.on_chunk(slot, sender, chunk, ctx)

    patch.setattr("kvstore.cluster.dispatch.on_chunk", bad)


@plant(search=None)
def backup_trusts_any_primary(patch: pytest.MonkeyPatch) -> None:
    """R6: a snapshot takes the copy of a primary although a higher ballot is established."""
    patch.setattr(coordinator, "_is_deposed", lambda position, copies: False)


@plant(search=None)
def backup_unconfirmed(patch: pytest.MonkeyPatch) -> None:
    """R6: a snapshot takes the copy of a primary that no quorum confirms."""
    patch.setattr(participant, "_copies_needed", lambda config, me: 1)
