"""Bugs to plant outside replication: members, storage, clients, watches, gossip."""

from collections.abc import Container, Iterable, Mapping
from typing import Any

import msgspec
import pytest

from kvstore.client.core import ClientCore
from kvstore.client.runs import Run
from kvstore.client.watch.session import WatchSession
from kvstore.cluster.ballot import NO_BALLOT, NO_POSITION, NodeId
from kvstore.cluster.gossip.members import Member, MemberState, MemberUpdate
from kvstore.cluster.gossip.swim import Swim
from kvstore.cluster.operations import Code, Failed
from kvstore.cluster.replication import quorum, reconfigure
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.feed import Feed
from kvstore.cluster.replication.messages import Drop
from kvstore.cluster.replication.slot import Primary, Slot
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.scheduling import moves
from kvstore.cluster.scheduling.handovers import Handovers
from kvstore.cluster.scheduling.scrub import Scrub
from kvstore.cluster.slot_table import SlotTable
from kvstore.node.loop import CoreLoop
from kvstore.node.membership.membership import Membership
from kvstore.node.routing.forwarding import Forwarding
from kvstore.node.routing.router import Router
from kvstore.node.status.lag import Lag
from kvstore.storage.engine import Batch, Table
from kvstore.storage.tick_store import TickStore
from kvstore.wire.protocol import FROM_NOW
from tests.simulation.planted.registry import Search, plant

# -- members ---------------------------------------------------------------------------------


def _old(config: SlotConfig) -> SlotConfig:
    return SlotConfig(config.sets[:1], config.learners)


@plant(Search.GENERAL)
def joint_old_only(patch: pytest.MonkeyPatch) -> None:
    """R14: while joint, a majority of the old members alone decides."""

    def is_quorum(who: Container[NodeId], config: SlotConfig) -> bool:
        return quorum.is_quorum(who, _old(config))

    def committed(durable: Mapping[NodeId, int], config: SlotConfig) -> int:
        return quorum.committed_sequence(durable, _old(config))

    for module in (
        "replication.writes",
        "replication.candidate",
        "replication.reads",
        "slot_table",
    ):
        patch.setattr(f"kvstore.cluster.{module}.is_quorum", is_quorum)
    patch.setattr("kvstore.cluster.replication.writes.committed_sequence", committed)


@plant(Search.GENERAL)
def config_in_one_step(patch: pytest.MonkeyPatch) -> None:
    """R14: the members change without the joint config."""

    def bad(config: SlotConfig, wanted: tuple[NodeId, ...]) -> SlotConfig | None:
        step = reconfigure.next_config(config, wanted)
        return SlotConfig((wanted,)) if step is not None and len(step.sets) == 2 else step

    patch.setattr("kvstore.cluster.scheduling.moves.next_config", bad)


@plant(Search.GENERAL)
def learner_uncaught(patch: pytest.MonkeyPatch) -> None:
    """R14: members change in one step, before the new ones have the content."""

    def bad(slot: Slot, primary: Primary, step: SlotConfig, ctx: Context) -> bool:
        return True

    config_in_one_step(patch)
    patch.setattr("kvstore.cluster.scheduling.moves.is_ready", bad)


@plant(Search.GENERAL)
def learners_volatile(patch: pytest.MonkeyPatch) -> None:
    """R13: learners are not replicated, so a late Drop hits one that has become a member."""

    def bad(slot: Slot, drop: Drop, ctx: Context) -> None:
        nobody = msgspec.structs.replace(drop, config=SlotConfig(((),)), position=slot.position)
        reconfigure.on_drop(slot, nobody, ctx)

    patch.setattr("kvstore.cluster.dispatch.on_drop", bad)


@plant(Search.GENERAL)
def drop_without_stub(patch: pytest.MonkeyPatch) -> None:
    """R15: a removed replica forgets everything, including its promises."""

    def bad(slot: Slot, drop: Drop, ctx: Context) -> None:
        reconfigure.on_drop(slot, drop, ctx)
        if not slot.holds_state:
            slot.promised, slot.left_at = NO_BALLOT, NO_POSITION
            slot.save(ctx)

    patch.setattr("kvstore.cluster.dispatch.on_drop", bad)


@plant(Search.GENERAL)
def drop_uncommitted(patch: pytest.MonkeyPatch) -> None:
    """R15: a replica that is not in the newest config drops its state before that config is
    committed."""
    change = reconfigure.change

    def bad(slot: Slot, primary: Primary, step: SlotConfig, ctx: Context) -> None:
        before = slot.config
        change(slot, primary, step, ctx)
        for node in set(before.everyone) - set(step.everyone):
            if node != ctx.me:
                drop = Drop(slot.number, slot.position, step)
                ctx.out.send[node].append(drop)

    patch.setattr("kvstore.cluster.scheduling.moves.change", bad)


@plant(Search.GENERAL)
def learners_count(patch: pytest.MonkeyPatch) -> None:
    """R13: a learner's acknowledgement counts as a member's."""

    def bad(durable: Mapping[NodeId, int], config: SlotConfig) -> int:
        if not config.learners:
            return quorum.committed_sequence(durable, config)
        held = sorted((durable.get(node, -1) for node in config.everyone), reverse=True)
        return held[len(config.members) // 2]

    patch.setattr("kvstore.cluster.replication.writes.committed_sequence", bad)


@plant(Search.GENERAL)
def moves_forgotten(patch: pytest.MonkeyPatch) -> None:
    """R13: a new primary does not continue the move that it finds."""

    def led(self: moves.Moves, slot: Slot) -> None:
        return None

    def look(self: moves.Moves, slot: Slot) -> None:
        return None

    patch.setattr(moves.Moves, "on_leading", led)
    patch.setattr(moves.Moves, "_check_slot", look)


# -- nodes that die and return ----------------------------------------------------------------


@plant(Search.GENERAL)
def old_copy_unnoticed(patch: pytest.MonkeyPatch) -> None:
    """R12: a node takes part although its disk is an old copy."""
    patch.setattr("kvstore.node.membership.old_copies.is_old_copy", lambda starts, known: False)


@plant(Search.GENERAL)
def death_unnoticed(patch: pytest.MonkeyPatch) -> None:
    """R10: no node takes over after a connection was refused or reset."""
    patch.setattr(SlotTable, "peer_down", lambda table, node: None)


@plant(Search.GENERAL)
def nobody_returns(patch: pytest.MonkeyPatch) -> None:
    """R10: a node keeps leading a slot although another one should lead it."""
    patch.setattr(Handovers, "consider", lambda handovers, slot: None)


@plant(Search.GENERAL)
def leads_after_restart(patch: pytest.MonkeyPatch) -> None:
    """R12: a restarted primary continues in its old ballot."""
    restore = SlotTable.restore

    def bad(table: SlotTable, rows: Any) -> None:
        restore(table, rows)
        ctx = table._ctx
        for slot in filter(None, table.slots):
            ballot = slot.promised
            if slot.holds_state and slot.established == ballot and ballot.node == ctx.me:
                slot.role = role = Primary(ballot, slot.position, slot.config, ctx.now_ms)
                role.serving = True
                ctx.out.leads_changed.add(slot.number)

    patch.setattr(SlotTable, "restore", bad)


# -- storage -----------------------------------------------------------------------------------


@plant(Search.GENERAL)
def reads_miss_the_tick(patch: pytest.MonkeyPatch) -> None:
    """A condition is checked against the engine, without the writes of this tick."""

    def bad(store: TickStore, record_key: bytes) -> bytes | None:
        return store._engine.get(Table.RECORDS, record_key)

    patch.setattr(TickStore, "read", bad)


@plant(Search.GENERAL)
def scans_miss_the_tick(patch: pytest.MonkeyPatch) -> None:
    """Key logs and pages are read without the writes of this tick."""
    patch.setattr(TickStore, "flush", lambda store: None)


@plant(Search.GENERAL)
def acks_overtake_the_sync(patch: pytest.MonkeyPatch) -> None:
    """A tick without writes does not wait for the sync of earlier writes."""
    end_tick = CoreLoop._end_tick

    class Hasty:
        """A commit that does not let empty batches wait."""

        def __init__(self, commit: Any) -> None:
            self.commit = commit

        def write(self, batch: Batch, done: Any) -> None:
            if len(batch):
                self.commit.write(batch, done)
            else:
                done()

    def bad(loop: CoreLoop) -> None:
        if not isinstance(loop._commit, Hasty):
            loop._commit = Hasty(loop._commit)  # type: ignore[assignment]
        end_tick(loop)

    patch.setattr(CoreLoop, "_end_tick", bad)


@plant(Search.GENERAL)
def log_never_trimmed(patch: pytest.MonkeyPatch) -> None:
    """Old entries of the key log stay on the disk."""
    patch.setattr(TickStore, "drop_log", lambda store, prefix, first, end: None)


@plant(Search.GENERAL)
def rot_not_looked_for(patch: pytest.MonkeyPatch) -> None:
    """R18: copies are never compared, so damage to records that no client reads remains."""
    patch.setattr(Scrub, "tick", lambda scrub: None)


@plant(Search.GENERAL)
def rot_is_copied(patch: pytest.MonkeyPatch) -> None:
    """R18: a record with a wrong checksum is accepted."""
    for module in (
        "replication.reads",
        "replication.evaluate",
        "replication.scan",
        "replication.transfer",
        "scheduling.digest",
    ):
        patch.setattr(f"kvstore.cluster.{module}.check_intact", lambda key, record: None)
    patch.setattr("kvstore.cluster.replication.copying.is_intact", lambda record: True)


# -- clients and ports -------------------------------------------------------------------------


@plant(Search.GENERAL)
def client_renews_the_id(patch: pytest.MonkeyPatch) -> None:
    """R5: each attempt of a client has a new id."""
    request = ClientCore._request

    def bad(core: ClientCore, run: Run, *rest: float) -> Any:
        if run.attempts:
            run.numbers, run.retry = core._reserve_numbers(len(run.ops)), False
        return request(core, run, *rest)

    patch.setattr(ClientCore, "_request", bad)


@plant(Search.GENERAL)
def client_hides_the_retry(patch: pytest.MonkeyPatch) -> None:
    """R5: a repeated attempt does not say that it is one."""
    request = ClientCore._request

    def bad(core: ClientCore, run: Run, *rest: float) -> Any:
        run.retry = False
        return request(core, run, *rest)

    patch.setattr(ClientCore, "_request", bad)


@plant(Search.GENERAL)
def client_trusts_a_refusal(patch: pytest.MonkeyPatch) -> None:
    """R5: the refusal of a later attempt settles the earlier ones."""
    patch.setattr("kvstore.client.core._refuses", lambda failed: False)


@plant(Search.GENERAL)
def client_calls_unknown_refused(patch: pytest.MonkeyPatch) -> None:
    """An operation without an answer counts as not done."""

    def bad(core: ClientCore, run: Run, offset: int, detail: str) -> Failed:
        return Failed(Code.UNAVAILABLE, detail)

    patch.setattr(ClientCore, "_unsettled", bad)


@plant(Search.GENERAL)
def router_hides_the_retry(patch: pytest.MonkeyPatch) -> None:
    """R4: an operation that was forwarded to a lost node is sent again as a first attempt."""
    patch.setattr(Router, "_mark_started", staticmethod(lambda ticket: None))


@plant(Search.GENERAL)
def router_waits_for_the_dead(patch: pytest.MonkeyPatch) -> None:
    """R10: operations that were forwarded to a node still wait for it after it is declared dead."""
    peer_lost = Router.peer_lost

    def bad(router: Router, node: NodeId) -> None:
        if not router.forwarding._links.is_up(node):  # type: ignore[attr-defined]
            peer_lost(router, node)

    patch.setattr(Router, "peer_lost", bad)


@plant(search=None)
def router_forwards_to_the_dead(patch: pytest.MonkeyPatch) -> None:
    """R10: an operation goes to a node that was declared dead in the same tick.

    Random faults rarely meet that tick, so `test_partitions` looks for this bug, not the search.
    """
    patch.setattr(Forwarding, "withdraw_outgoing_to", lambda forwarding, node: [])


@plant(Search.GENERAL)
def scan_repeats_the_last_key(patch: pytest.MonkeyPatch) -> None:
    """A page begins with the last key of the page before."""
    from kvstore.cluster.replication import scan

    def bad(slot: Slot, primary: Primary, op: Any, ctx: Context) -> Any:
        again = msgspec.structs.replace(op, prefix=op.after or op.prefix, after=b"")
        page = scan.read_page(slot, primary, again, ctx) if op.after else None
        return page or scan.read_page(slot, primary, op, ctx)

    patch.setattr("kvstore.cluster.slot_table.read_page", bad)


# -- watches -----------------------------------------------------------------------------------


@plant(Search.GENERAL)
def watch_tells_uncommitted(patch: pytest.MonkeyPatch) -> None:
    """Watchers receive proposed changes, committed or not."""
    release = Feed.release

    def bad(feed: Feed, committed: int, ballot: bytes, out: Any) -> None:
        release(feed, 1 << 60, ballot, out)

    patch.setattr(Feed, "release", bad)


@plant(Search.GENERAL)
def watch_resumes_at_the_present(patch: pytest.MonkeyPatch) -> None:
    """A watch of a moved slot resumes at the present, not after its last event."""
    wishes = WatchSession._requests

    def bad(session: WatchSession, now: float) -> Iterable[Any]:
        for slot, due in session._waits.items():
            if due <= now:
                session._arrived[slot - session._first] = FROM_NOW
        return wishes(session, now)

    patch.setattr(WatchSession, "_requests", bad)


# -- gossip ------------------------------------------------------------------------------------


@plant(Search.GENERAL)
def epoch_not_heard(patch: pytest.MonkeyPatch) -> None:
    """R17: no node asks for a newer topology that another node announces."""
    patch.setattr(Membership, "on_epoch", lambda membership, sender, epoch: None)


@plant(Search.GENERAL)
def dead_for_good(patch: pytest.MonkeyPatch) -> None:
    """A member that was declared dead can never return."""
    loses_to = Member.loses_to

    def bad(member: Member, update: MemberUpdate) -> bool:
        return member.state is not MemberState.DEAD and loses_to(member, update)

    patch.setattr(Member, "loses_to", bad)


@plant(Search.GENERAL)
def no_refutation(patch: pytest.MonkeyPatch) -> None:
    """An accused member does not report that it is alive."""
    patch.setattr(Swim, "_refute", lambda swim, update, now_ms: None)


# -- commands ----------------------------------------------------------------------------------


@plant(Search.GENERAL)
def can_stop_ignores_lag(patch: pytest.MonkeyPatch) -> None:
    """`can-stop` counts every member of a slot, however far its copy is behind."""
    patch.setattr(Lag, "behind", lambda lag: {})
