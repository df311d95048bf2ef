"""The home's side of two-phase commit, from the decision on: rules 25 to 28.

A decision is the only durable trace of a transaction in its home. Without one, the home says that
the coordination was aborted (presumed abort). Two things make that answer true:

- A decision stays until every participant has committed the removal of the intent that it names.
- Only the primary of the coordination's ballot can propose the decision, and only while the
  coordination is open. A primary that serves a higher ballot has every operation of the lower one
  that will ever be committed (rule 9). So the answer needs no confirmation by a quorum.

A finished decision costs no operation of its own in a busy slot: the next one overwrites it.
"""

from kvstore.cluster.operations import Result
from kvstore.cluster.replication.changes import Change
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.coordinations import Coordination, Home, Phase
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.slot import Call, PendingAnswer
from kvstore.cluster.replication.steps import Finish, Finished, Inquire
from kvstore.cluster.replication.transaction_records import (
    DECISIONS,
    Decision,
    encode_decision,
    free_key,
)
from kvstore.cluster.replication.writes import next_version, propose
from kvstore.cluster.transactions.delivery import Delivery

FINISH_AGAIN_MS = 100
"""Interval at which an unacknowledged `Finish` is resent."""

CLEAN_UP_AFTER_MS = 500
"""A finished decision that no other has overwritten is deleted after this time."""


class Decisions:
    """Replicates the commit decisions of two-phase commit, and tells the participants.

    This class handles the transactions whose coordinating slot has this node as its primary.
    `Coordinator` runs the earlier steps: locking and voting.
    """

    def __init__(self, ctx: Context, delivery: Delivery) -> None:
        self._ctx = ctx
        self._delivery = delivery
        self.uncommitted: list[Coordination] = []
        """The coordinations in DECIDED that this node has proposed."""
        self.committed_total = 0

    def propose(
        self, coordination: Coordination, call: Call, changes: list[Change], result: Result
    ) -> None:
        """Replicate the decision to commit a cross-slot transaction.

        The coordinating slot writes the commit record and its own ``changes`` in one operation. The
        client receives ``result`` when that operation commits. See rule 25 of `protocol.md`.
        """
        assert coordination.phase is Phase.DECIDED
        home = coordination.home
        slot = home.slot
        primary = home.primary
        # R27: only a finished decision may be overwritten
        needed = {key for key, each in home.decisions.items() if each.phase is not Phase.FINISHED}
        key = free_key(DECISIONS, needed)
        if key in home.decisions:
            self._forget(home.decisions[key])
        decision = Decision(coordination.id, sorted(coordination.versions.items()))
        changes = [*changes, (key, encode_decision(next_version(slot, primary), decision))]
        propose(slot, primary, call.client, call.number, changes, result, self._ctx)
        primary.waiting.append(PendingAnswer(slot.sequence, call.ticket, result))
        coordination.key = key
        coordination.sequence = slot.sequence
        coordination.awaited = set(coordination.versions)
        coordination.parts = {}
        home.decisions[key] = coordination
        self.uncommitted.append(coordination)

    def finish_committed(self) -> None:
        """Start phase two of each transaction whose commit record has reached a quorum.

        This sends `Finish` to the participating slots, which tells them to apply their writes. See
        rule 26 of `protocol.md`.
        """
        uncommitted = self.uncommitted
        self.uncommitted = []
        for coordination in uncommitted:
            home = coordination.home
            if home.slot.role is not home.primary:  # R26: the next primary knows the outcome
                continue
            if coordination.sequence <= home.primary.committed:
                self.committed_total += 1
                self._begin_finishing(coordination)
            else:
                self.uncommitted.append(coordination)

    def finish_loaded(self, home: Home) -> None:
        """Resume the two-phase commits that an earlier primary decided but did not complete.

        ``home`` is the state of the coordinating slot. Each participating slot is sent `Finish`,
        which tells it to apply its writes. See rule 32 of `protocol.md`.
        """
        assert home.primary.serving
        for coordination in home.decisions.values():
            is_loaded = coordination.id.ballot != home.primary.ballot
            if is_loaded and coordination.phase is Phase.DECIDED:
                self._begin_finishing(coordination)

    def _begin_finishing(self, coordination: Coordination) -> None:
        coordination.enter(Phase.FINISHING, self._ctx.now_ms)
        self.send_finishes(coordination)

    def send_finishes(self, coordination: Coordination) -> None:
        """Send `Finish`, the commit message of two-phase commit, to a transaction's participants.

        Participants that have already acknowledged it are skipped.
        """
        coordination.sent_ms = self._ctx.now_ms
        for number in sorted(coordination.awaited):
            self._delivery.send(number, Finish(coordination.id, coordination.versions[number]))

    def on_finished(self, home: Home, finished: Finished) -> None:
        """Record that a participant has applied a committed transaction.

        That participant no longer needs the commit record that the coordinator keeps. See rule 27
        of `protocol.md`.
        """
        coordination = home.coordinations.get(finished.id)
        if coordination is not None and coordination.phase is Phase.FINISHING:
            coordination.awaited.discard(finished.participant)
            if not coordination.awaited:
                coordination.enter(Phase.FINISHED, self._ctx.now_ms)

    def on_inquire(self, home: Home, inquire: Inquire) -> None:
        """Answer a participating slot that asks for the outcome of a two-phase commit.

        ``home`` is the state of the coordinating slot. If that slot has no record of the
        transaction, the answer is "aborted". No answer is sent until the outcome is decided and
        replicated. See rule 28 of `protocol.md`.
        """
        coordination = home.coordinations.get(inquire.id)
        if coordination is None:
            version = b""
        elif coordination.phase in (Phase.FINISHING, Phase.FINISHED):
            version = coordination.versions.get(inquire.participant, b"")
        else:
            return
        self._delivery.send(inquire.participant, Finish(inquire.id, version))

    def tick(self, home: Home) -> None:
        """Resend unacknowledged `Finish` messages, and delete obsolete commit records.

        See rule 27 of `protocol.md`.
        """
        for coordination in home.decisions.values():
            is_due = self._ctx.now_ms - coordination.sent_ms >= FINISH_AGAIN_MS
            if is_due and coordination.phase is Phase.FINISHING:
                self.send_finishes(coordination)
        self.clean_up(home)

    def clean_up(self, home: Home) -> None:
        """Delete the commit records that all participants have acknowledged.

        They are deleted in one operation, once the oldest has waited for `CLEAN_UP_AFTER_MS`. See
        rule 27 of `protocol.md`.
        """
        ctx = self._ctx
        slot = home.slot
        finished = [each for each in home.decisions.values() if each.phase is Phase.FINISHED]
        if not any(ctx.now_ms - each.progress_ms >= CLEAN_UP_AFTER_MS for each in finished):
            return
        if slot.serving is None or ctx.holds_writes or not is_quorum(ctx.reachable, slot.config):
            return
        deletes: list[Change] = [(each.key, None) for each in finished]
        propose(slot, home.primary, client=0, number=0, changes=deletes, result=None, ctx=ctx)
        for coordination in finished:
            self._forget(coordination)

    def _forget(self, coordination: Coordination) -> None:
        coordination.enter(Phase.GONE, self._ctx.now_ms)
        del coordination.home.decisions[coordination.key]
        del coordination.home.coordinations[coordination.id]
