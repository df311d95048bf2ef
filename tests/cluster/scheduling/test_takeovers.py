"""When a node may take over a slot that has no leader."""

import random

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.records import pack_ballot
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.slot import Slot
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.scheduling.takeovers import RANK_DELAY_MS, Takeovers
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.tick_store import TickStore

BALLOT = pack_ballot(Ballot(1, 1))


def second_member_of_eight_orphans():
    ctx = Context(2, TickStore(MemoryEngine()))
    ctx.reachable |= {1, 2, 3}
    slots: list[Slot | None] = []
    for number in range(8):
        slot = Slot(number, b"")
        slot.holds_state, slot.config = True, SlotConfig(((1, 2, 3),))
        slots.append(slot)
    takeovers = Takeovers(slots, ctx, random.Random(0), ())
    takeovers.add_orphans(range(8))
    return ctx, takeovers


def test_the_second_member_waits_while_the_first_makes_progress() -> None:
    ctx, takeovers = second_member_of_eight_orphans()
    for number in range(4):  # node 1 takes one slot after another, slowly
        ctx.now_ms += RANK_DELAY_MS - 1
        takeovers.peer_leads(1, number, BALLOT)
        takeovers.take_over_now(7)
        takeovers.start()
        assert not takeovers.active
    ctx.now_ms += RANK_DELAY_MS - 1
    takeovers.start()
    assert not takeovers.active
    ctx.now_ms += 1  # node 1 has taken no slot for too long
    takeovers.start()
    assert takeovers.active == {4, 5, 6, 7}


def test_a_slot_that_the_first_member_takes_again_and_again_is_no_progress() -> None:
    """A node with a bad block did that with one slot, and could not lead its neighbours."""
    ctx, takeovers = second_member_of_eight_orphans()
    for _ in range(3):
        ctx.now_ms += RANK_DELAY_MS - 1
        takeovers.add_orphans([0])
        takeovers.peer_leads(1, 0, BALLOT)
        takeovers.tick()
    assert takeovers.active == set(range(1, 8))
