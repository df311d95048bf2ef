"""Decides the time by which keys expire, so that one wrong clock deletes nothing (rule 50).

A clock is kept as an *offset*: its Unix time minus this node's monotonic time. An offset stays the
same while both clocks run, so a reading does not age, and a jump shows as a changed offset.

A node cannot tell which clock has jumped. After a suspend, the new wall time is right and the
monotonic clock is behind. So any jump voids all readings, and the node asks again.

The median of three or more clocks lies between two right ones, if at most one is wrong. Of two
clocks, the earlier is safe for expiry, and the later for new deadlines. But if the two are far
apart, the later may keep a lock for days, so no key gets a deadline.
"""

from collections import defaultdict
from collections.abc import Mapping
from statistics import median_high, median_low
from typing import Final, NamedTuple

from kvstore.cluster.ballot import NodeId

TRUSTED_MS: Final = 2_000
"""A node uses its own clock if that is this near to the median. It is then exact to the
millisecond, which a reading over the network is not."""

DISAGREEMENT_MS: Final = 5_000
"""The time is unknown if the two middle clocks differ by more."""

CONFLICT_MS: Final = 60_000
"""Writes with a time to live are refused if the deciding clocks differ by more."""

ROUND_TRIP_MS_MAX: Final = 2_000
"""A slower answer is no reading: it may have waited while this node was frozen."""

JUMP_MS: Final = 1_000
"""A larger change of an offset is a jump."""

assert ROUND_TRIP_MS_MAX <= 2 * JUMP_MS, "the error of a reading is no jump"
assert 2 * TRUSTED_MS < DISAGREEMENT_MS, "a trusted clock can be behind at a write, and ahead later"


class ClockConflict(NamedTuple):
    """Two deciding clocks that are too far apart. None stands for the last known time."""

    behind: NodeId | None
    ahead: NodeId | None
    apart_ms: int


def votes[K](clocks: Mapping[K, int], machines: Mapping[K, str]) -> tuple[list[int], int]:
    """Return the votes that these clocks of nodes cast, and the number of voters.

    Each machine is a voter, with the median of its nodes. On a single machine, each node is one.

    >>> votes({1: 900, 2: 900, 3: 0}, {1: "a", 2: "a", 3: "b", 4: "c"})
    ([900, 0], 3)
    """
    voters = len(set(machines.values()))
    if voters == 1:
        return list(clocks.values()), len(machines)
    by_machine = defaultdict(list)
    for node, ms in clocks.items():
        by_machine[machines[node]].append(ms)
    return [median_low(each) for each in by_machine.values()], voters


class ClockVote:
    """One node's readings of all clocks, and the time that follows from them.

    In all methods, ``now_ms`` is the node's monotonic time, and ``own_ms`` its own Unix time.
    """

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._machines = {me: ""}
        self._offsets = {me: 0}
        """The first reading of each clock since the last jump. So drift adds up to a jump."""
        self._middle: tuple[int, int] | None = None
        """The two middle offsets when the time was last known."""
        self._latest = 0
        """The offset of the latest deciding clock."""
        self._waits_until_ms = 0
        self.peers: list[NodeId] = []
        self.is_known = False
        self.conflict: ClockConflict | None = None
        self.must_ask = False
        """Set when the readings were voided. The caller resets it, and asks all `peers`."""

    def set_members(self, machines: Mapping[NodeId, str], now_ms: int, own_ms: int) -> None:
        """Count the clocks of these nodes, which include this one, on these machines."""
        if not self.peers:
            self._offsets[self._me] = own_ms - now_ms
        self._machines = dict(machines)
        self.peers = [node for node in machines if node != self._me]
        self._offsets = {node: ms for node, ms in self._offsets.items() if node in machines}
        self._count()

    def restart(self, now_ms: int, own_ms: int) -> None:
        """Void all readings, and wait for new ones."""
        self._offsets = {self._me: own_ms - now_ms}
        self.is_known = False
        self._waits_until_ms = now_ms + ROUND_TRIP_MS_MAX
        self.must_ask = True
        self._count()

    def note(
        self, node: NodeId, unix_ms: int, asked_ms: int | None, now_ms: int, own_ms: int
    ) -> None:
        """Note the time in a peer's message.

        If the message is an answer, ``asked_ms`` is when this node sent the question. Any other
        message may be old, and shows only that the peer's clock is at least at ``unix_ms``.
        """
        if node == self._me or node not in self._machines:
            return
        if (known := self._offsets.get(node)) is not None:
            is_ahead = unix_ms - now_ms > known + JUMP_MS
            is_behind = asked_ms is not None and unix_ms - asked_ms < known - JUMP_MS
            if not is_ahead and not is_behind:
                return
            self.restart(now_ms, own_ms)
        if asked_ms is not None and 0 <= now_ms - asked_ms <= ROUND_TRIP_MS_MAX:
            self._offsets[node] = unix_ms - (asked_ms + now_ms) // 2
            self._count()

    def _count(self) -> None:
        cast, voters = votes(self._offsets, self._machines)
        early, late = median_low(cast), median_high(cast)
        # A known time stays known when machines join, which may never answer.
        has_majority = self.is_known or 2 * len(cast) > voters
        self.is_known = has_majority and late - early <= DISAGREEMENT_MS
        if self.is_known:
            self._middle = early, late
        deciding = [early, late]
        if not has_majority and self._middle is not None:  # this node may have the only vote
            deciding.append(self._middle[1])
        earliest = min(deciding)
        self._latest = max(deciding)
        self.conflict = None
        if (apart_ms := self._latest - earliest) > CONFLICT_MS:
            nodes = {offset: node for node, offset in self._offsets.items()}
            self.conflict = ClockConflict(nodes.get(earliest), nodes.get(self._latest), apart_ms)
        if len(cast) == voters:
            self._waits_until_ms = 0

    def read(self, now_ms: int, own_ms: int) -> tuple[int, int, bool]:
        """Return the times for `SlotTable.set_time`.

        Returns:
            The Unix time by which keys expire, or 0 if it is unknown. The Unix time from which a
            new time to live counts. Whether writes with a time to live are refused, because
            readings are awaited or because of a `conflict`.
        """
        own = own_ms - now_ms
        if abs(own - self._offsets[self._me]) > JUMP_MS:
            self.restart(now_ms, own_ms)
        if not self.is_known or self._middle is None:
            start_ms = own_ms if abs(own - self._latest) <= TRUSTED_MS else now_ms + self._latest
            return 0, start_ms, self.conflict is not None or self.is_waiting(now_ms)
        early, late = self._middle
        return (
            own_ms if abs(own - early) <= TRUSTED_MS else now_ms + early,
            own_ms if abs(own - late) <= TRUSTED_MS else now_ms + late,
            False,
        )

    def is_waiting(self, now_ms: int) -> bool:
        """Return whether readings are still expected after a start or a jump."""
        return not self.is_known and now_ms < self._waits_until_ms

    def estimate(self, now_ms: int, own_ms: int) -> int:
        """Return the time for dates. While it is unknown, the last known time runs on."""
        expiry_ms, _, _ = self.read(now_ms, own_ms)
        return expiry_ms or (own_ms if self._middle is None else now_ms + self._middle[0])
