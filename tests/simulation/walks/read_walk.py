"""Random walks of gets (rule 6), with primaries that are cut off and do not notice it.

Others take over, and the members change. One client writes growing numbers to a key, deletes it,
and writes another key. Gets arrive at every node that believes that it leads, alone, with others,
or forwarded by a node that confirms them in the same message. A get must never show an older write
than the newest one that was acknowledged before the get began, nor a write that is not committed.
"""

from random import Random
from typing import NamedTuple

import msgpack

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.operations import Deleted, Done, Found
from kvstore.cluster.records import decode_record
from kvstore.cluster.replication.outputs import Records
from tests.simulation.runtime.process_loop import Violation
from tests.support.core_harness import SLOT, ClientCall, Cluster

IDS = (1, 2, 3, 4, 5)
STEPS = 70


class Forwarded(NamedTuple):
    """A get on its way between two nodes, with the confirmation of the first."""

    newest: int
    """The newest number that was acknowledged before."""
    sender: NodeId
    to: NodeId
    votes: bytes


class ReadWalk:
    """One walk from a seed."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(f"{seed} reads")
        self.cluster = Cluster(ids=IDS, owners=(self.rng.choice(((1, 2, 3), (1, 2, 3), IDS)),))
        self.cut_off: NodeId | None = None
        self.writes: list[ClientCall] = []
        """The puts and deletes of the key. Their numbers begin at 1."""
        self.forwarded: list[Forwarded] = []
        self.gets: list[tuple[int, ClientCall]] = []
        """The newest number that was acknowledged before, and the get."""
        self.answered = self.answered_at_once = 0

    def run(self) -> None:
        """Take all steps.

        Raises:
            Violation: a get found an old or uncommitted value.
        """
        steps = (self.write, self.get, self.get_together, self.forward, self.arrive, self.deliver)
        for _ in range(STEPS):
            self.rng.choice((*steps, self.change, self.write_other_key))()
            self.judge()

    def primaries(self) -> list[NodeId]:
        """Return the nodes that believe that they serve the slot."""
        return [me for me in IDS if self.cluster.holds(me) and self.cluster.serves(me)]

    def newest(self) -> int:
        """Return the newest number that was acknowledged."""
        return max(self.acknowledged())

    def acknowledged(self) -> list[int]:
        """Return the numbers of the acknowledged writes, and 0 for the empty slot."""
        answers = [write.answer for write in self.writes]
        return [0, *(n for n, each in enumerate(answers, 1) if type(each) in (Done, Deleted))]

    def write(self) -> None:
        """Write the key at a primary that clients can reach, and sometimes wait for the commit."""
        for me in self.primaries():
            if me == self.cut_off:
                continue
            if self.rng.random() < 0.3:
                self.writes.append(self.cluster.delete(me, b"k"))
            else:
                self.writes.append(self.cluster.put(me, b"k", len(self.writes) + 1))
        if self.rng.random() < 0.5:
            self.cluster.settle()

    def write_other_key(self) -> None:
        """Leave a write in flight that no get needs to wait for."""
        for me in self.primaries():
            self.cluster.put(me, b"other", 0)

    def get(self) -> None:
        """Read at every primary, also at one that is cut off."""
        newest = self.newest()
        for to in self.primaries():
            self.gets.append((newest, self.cluster.get(to, b"k")))

    def get_together(self) -> None:
        """Do the same as a port does with gets that arrive together."""
        for to in self.primaries():
            self.cluster.nodes[to].table.reads.join_gets([b"k"], self.newest(), lambda: 0)
            self.cluster.nodes[to].end_tick()

    def forward(self) -> None:
        """Let a node forward a get to any primary, maybe one that is cut off."""
        sender = self.rng.choice([*self.cluster.holders()])
        for to in self.primaries():
            votes = self.cluster.nodes[sender].table.reads.vote(to, [SLOT])
            self.forwarded.append(Forwarded(self.newest(), sender, to, votes))

    def arrive(self) -> None:
        """Let a forwarded get arrive at its primary."""
        if self.forwarded:
            newest, sender, to, votes = self.forwarded.pop(self.rng.randrange(len(self.forwarded)))
            node = self.cluster.nodes[to]
            if node.table.reads.join_gets([b"k"], newest, lambda: 0, True, sender, votes):
                self.answered_at_once += bool(node.table.reads.ctx.out.found)
                node.end_tick()

    def deliver(self) -> None:
        """Let all messages arrive, and sometimes let questions be late."""
        if self.rng.random() < 0.3:
            self.cluster.pass_time(50)
        self.cluster.deliver_all()

    def change(self) -> None:
        """Cut the primary off, or repair its links, and perhaps change the members."""
        cluster = self.cluster
        cluster.settle()
        if self.cut_off is not None:
            cluster.reconnect(self.cut_off)
            self.cut_off = None
            cluster.calm_down()
            if self.rng.random() < 0.5:
                cluster.want(tuple(self.rng.sample(IDS, self.rng.choice((3, 3, 5)))))
        elif len(primaries := self.primaries()) == 1:
            (self.cut_off,) = primaries
            cluster.isolate(self.cut_off)
            cluster.calm_down()

    def judge(self) -> None:
        """Look at the answers that have come."""
        for node in self.cluster.nodes.values():
            found, node.gets = node.gets, []
            for newest, records in found:
                if records is not None:
                    self.check(newest, records)
        waiting, self.gets = self.gets, []
        for newest, get in waiting:
            if get.answer is None:
                self.gets.append((newest, get))
            else:
                self.check(newest, [get.answer.record if type(get.answer) is Found else None])

    def check(self, newest: int, records: Records) -> None:
        """Compare what was read with the newest number that was acknowledged before."""
        (record,) = records
        self.answered += 1
        acknowledged = self.acknowledged()
        if record is None:
            found = max(
                n for n in acknowledged if not n or type(self.writes[n - 1].answer) is Deleted
            )
        else:
            found = msgpack.unpackb(decode_record(record).value)
        # No primary is cut off with a write of the key in flight, so each commit is acknowledged.
        if found not in acknowledged:
            raise Violation(f"{found} was read before its commit")
        if found < newest:
            raise Violation(f"{found} was read after {newest} had been acknowledged")
