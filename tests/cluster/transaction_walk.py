"""A seeded random walk of real slot tables, in which clients run a bank without a tag.

Messages are lost, late and duplicated. Nodes crash, are cut off, hold writes and fill their disks;
slots are handed over and moved. `SlotTable.check` runs after every tick. Besides:

- Each audit whose validation succeeds finds the bank's total.
- Each batch writes a receipt into each of its slots. All of them exist, or none; they can be read
  as soon as the batch is answered; and none exists after a conflict.
- No operation id is written twice, and no attempt is answered twice or forgotten.
- When the faults end, all clients finish, and no intent, decision or waiter is left.

For more seeds: ``python -m tests.cluster.transaction_walk FIRST END``.
"""

import random
import sys
from collections import Counter
from dataclasses import dataclass, field
from itertools import count, permutations

import msgpack
import msgspec

from kvstore.cluster.operations import (
    ABSENT,
    Atomic,
    Check,
    Code,
    Done,
    Failed,
    Found,
    Get,
    Put,
    Scan,
    Stale,
    first_key,
)
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import decode_record, record_version
from kvstore.cluster.replication.key_log import decode_entry
from kvstore.cluster.replication.slot import Primary
from kvstore.cluster.replication.transaction_records import is_transaction_key
from tests.support.core_harness import NO_VERSION, ClientCall, Cluster

SLOTS = 3
NODES = (1, 2, 3, 4)
BALANCE = 100
ROUNDS = 150
HEALING_ROUNDS_MAX = 600
ATTEMPT_TIMEOUT_MS = 1_500


def key_in(slot, name):
    return next(key for n in count() if slot_of(key := b"%s.%d" % (name, n), SLOTS) == slot)


ACCOUNTS = [key_in(slot, name) for slot in range(SLOTS) for name in (b"x", b"y")]
MIRRORS = [key_in(slot, b"mirror") for slot in range(SLOTS)]
"""Written together and without a condition, so they are always equal."""
LEASE = key_in(1, b"lease")


def put(key, value, expect=None, ttl_ms=0):
    return Put(key, msgspec.Raw(msgpack.packb(value)), "", ttl_ms, expect)


def value_of(record):
    return msgpack.unpackb(decode_record(record).value)


def version_of(result):
    return record_version(result.record) if type(result) is Found else ABSENT


@dataclass(eq=False)
class Attempt(ClientCall):
    node: int = 0
    is_retry: bool = False
    sent_ms: int = 0
    is_lost: bool = False
    """Its node has crashed, or has withdrawn it."""

    @property
    def is_over(self):
        assert len(self.answers) + len(self.moved) <= 1, "an attempt is answered once"
        return bool(self.answers or self.moved or self.is_lost)


@dataclass
class Client:
    """Runs a generator that yields operations and receives their results; None is "unknown"."""

    program: object
    call: ClientCall | None = None
    attempts: list[Attempt] = field(default_factory=list)


class Walk:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.cluster = Cluster(owners=self.draw_owners(), ids=NODES)
        self.loss, self.copies = rng.choice([0, 0.01, 0.05]), rng.choice([0, 0.05])
        self.fault_rate = rng.choice([0.02, 0.1, 0.3])
        self.is_healing = False
        self.late = []
        self.attempts = []
        self.receipts = []
        """The keys of each batch's receipts, and whether they must exist; None if unknown."""
        self.seen = dict.fromkeys(range(SLOTS), NO_VERSION)
        self.written = {}
        """Operation id -> the version with which it is committed."""
        self.totals = Counter()
        for key in ACCOUNTS:
            slot = slot_of(key, SLOTS)
            call = self.cluster.new(put(key, BALANCE), slot=slot)
            self.cluster.first(self.cluster.owners[slot][0], call)
        self.cluster.settle()
        self.clients = [Client(self.program()) for _ in range(rng.choice([2, 4, 6]))]

    def draw_owners(self):
        return [tuple(self.rng.sample(NODES, 3)) for _ in range(SLOTS + 1)]

    # -- what clients do -------------------------------------------------------------------------

    def program(self):
        tasks = [self.transfer] * 3 + [self.mirror, self.audit, self.rewrite, self.use_lease]
        while not self.is_healing:
            yield from self.rng.choice(tasks)()

    def batch(self, writes):
        slots = sorted({slot_of(write.key, SLOTS) for write in writes})
        keys = [key_in(slot, b"receipt%d" % len(self.receipts)) for slot in slots]
        self.receipts.append(receipt := [keys, None])
        result = yield Atomic([*(put(key, 1) for key in keys), *writes], len(slots) > 1)
        if result is not None:
            receipt[1] = type(result) is Done
            self.totals[type(result).__name__] += len(slots) > 1
        if type(result) is Done and self.rng.random() < 0.5:
            assert type((yield Get(keys[-1]))) is Found, "an answered batch is not visible"
        elif type(result) is Done:
            page = yield Scan(slots[-1], keys[-1], b"", 9, False)
            assert keys[-1] in page.keys, "an answered batch is not visible to a scan"

    def transfer(self):
        keys, writes = self.rng.sample(ACCOUNTS, self.rng.choice([2, 3])), []
        for key, amount in zip(keys, [1 - len(keys), 1, 1], strict=False):
            found = yield Get(key)
            writes.append(put(key, value_of(found.record) + amount, version_of(found)))
        yield from self.batch(writes)

    def mirror(self):
        yield from self.batch([put(key, len(self.receipts)) for key in MIRRORS])

    def rewrite(self):
        found = yield Get(key := self.rng.choice(ACCOUNTS))
        yield put(key, value_of(found.record), version_of(found))

    def use_lease(self):
        result = yield put(LEASE, 1, ttl_ms=self.rng.choice([50, 300]))
        if result is not None:
            yield from self.batch([Check(MIRRORS[0] + b"!", ABSENT), Check(LEASE, result.version)])

    def audit(self):
        keys, first = [*ACCOUNTS, *MIRRORS], []
        transactions = self.cluster.nodes[self.rng.choice(NODES)].table.transactions
        pause = transactions.pause(keys) if self.rng.random() < 0.5 else 0
        for key in keys:
            found = yield Get(key)
            first.append(found)
        checks = [Check(key, version_of(found)) for key, found in zip(keys, first, strict=True)]
        is_valid = type((yield Atomic(checks, across_slots=True))) is Done
        transactions.resume(pause)
        if is_valid:
            self.totals["audits"] += 1
            values = [value_of(each.record) if type(each) is Found else None for each in first]
            self.check_values(dict(zip(keys, values, strict=True)))

    def check_values(self, values):
        assert sum(values[key] for key in ACCOUNTS) == BALANCE * len(ACCOUNTS), values
        assert len({values.get(key) for key in MIRRORS}) == 1, values

    # -- how they send it (R5) -------------------------------------------------------------------

    def drive(self, client):
        if client.call is None:
            self.advance(client, None)
            return
        last = client.attempts[-1] if client.attempts else None
        if last is not None and not last.is_over:
            if self.cluster.now_ms - last.sent_ms > ATTEMPT_TIMEOUT_MS:
                table = self.cluster.nodes[last.node].table
                last.is_lost = bool(table.withdraw([last.slot], lambda ticket: ticket is last))
            elif self.is_healing or self.rng.random() > 0.03:  # or its connection breaks
                return
        elif last is not None and self.take_answer(client, last):
            return
        self.send(client)

    def take_answer(self, client, last):
        """Go on with the program if the last attempt settles the call."""
        answer = last.answer
        if type(answer) is Stale:
            self.seen[last.slot] = answer.position
            self.begin(client, last.operation)
        elif type(answer) is Failed and answer.code is Code.UNKNOWN:
            self.advance(client, None)
        elif answer is None or type(answer) is Failed:
            assert answer is None or answer.code in (Code.UNAVAILABLE, Code.OVERLOADED), answer
            return False
        else:
            if type(answer) is Done:
                self.seen[last.slot] = max(self.seen[last.slot], answer.version)
            self.advance(client, answer)
        return True

    def advance(self, client, result):
        try:
            self.begin(client, client.program.send(result))
        except StopIteration:
            self.clients.remove(client)

    def begin(self, client, op):
        slot = op.slot if type(op) is Scan else slot_of(first_key(op), SLOTS)
        client.call, client.attempts = self.cluster.new(op, slot=slot, seen=self.seen[slot]), []
        self.send(client)

    def send(self, client):
        call, cluster = client.call, self.cluster
        attempt = Attempt(call.operation, call.client, call.number, call.seen, call.slot)
        attempt.is_retry, attempt.sent_ms = bool(client.attempts), cluster.now_ms
        for attempt.node in self.rng.sample(NODES, len(NODES)):
            cluster.submit(attempt.node, attempt, retry=attempt.is_retry)
            if attempt.accepted:
                client.attempts.append(attempt)
                self.attempts.append(attempt)
                if self.rng.random() < 0.7:
                    cluster.nodes[attempt.node].end_tick()
                return

    # -- the network and the faults --------------------------------------------------------------

    def exchange(self):
        """Deliver some of the messages in flight, and end some fsyncs."""
        cluster, rng = self.cluster, self.rng
        links = [link for link, wire in cluster.wires.items() if wire and link not in cluster.held]
        for sender, to in rng.sample(links, len(links)):
            if self.is_healing or rng.random() < 0.8:
                self.deliver(sender, to, cluster.drop(sender, to))
        if self.late and (self.is_healing or rng.random() < 0.2):
            self.deliver(*self.late.pop(rng.randrange(len(self.late))))
        for node in cluster.nodes.values():
            if self.is_healing or rng.random() < 0.7:
                if node.store.is_written:
                    node.end_tick()
                if node.unsynced:
                    node.sync()

    def deliver(self, sender, to, messages):
        rng, node = self.rng, self.cluster.nodes[to]
        for message in messages:
            if rng.random() < self.copies:
                self.late.append((sender, to, [message]))
            if rng.random() >= self.loss:
                node.table.receive(sender, [message])
        node.end_tick()

    def fault(self):
        cluster, rng = self.cluster, self.rng
        node, other = (cluster.nodes[me] for me in rng.sample(NODES, 2))
        match rng.choice(["crash", "isolate", "cut", "move", "renew", "hold", "drain", "full", ""]):
            case "crash":
                self.mend()
                for attempt in self.attempts:
                    attempt.is_lost |= attempt.node == node.me
                cluster.crash(
                    node.me, keep=rng.randint(0, node.engine.written - node.engine.synced)
                )
                cluster.reconnect(node.me)
            case "isolate":
                self.mend()
                cluster.isolate(node.me)
            case "cut":
                cluster.hold(node.me, other.me)
                node.table.peer_down(other.me)
                other.table.peer_down(node.me)
            case "move":
                cluster.want(*self.draw_owners())
            case "renew":
                slot = node.table.slots[rng.randrange(SLOTS)]
                if slot is not None and slot.serving:
                    node.table.takeovers.renew_ballot(slot)
            case "hold":
                node.table.holds_writes = True
            case "drain":
                node.table.transactions.is_draining = True
            case "full":
                node.table.set_full(full=True, spare_bytes=1 << 20)
            case _:
                self.mend()

    def mend(self):
        cluster = self.cluster
        for node in cluster.nodes.values():
            node.table.holds_writes = node.table.transactions.is_draining = False
            node.table.set_full(full=False, spare_bytes=1 << 30)
        for me in sorted({me for me, _ in cluster.held}):
            cluster.reconnect(me)

    # -- the walk --------------------------------------------------------------------------------

    def round(self):
        for _ in range(4):
            for client in list(self.clients):
                self.drive(client)
            self.exchange()
            if not self.is_healing and self.rng.random() < self.fault_rate / 4:
                self.fault()
        self.cluster.pass_time(50 if self.is_healing else self.rng.choice([5, 20, 50, 200]))
        if self.rng.random() < 0.08:
            self.mend()
        self.check_logs()
        self.attempts = [attempt for attempt in self.attempts if not attempt.is_over]

    def primaries(self):
        for node in self.cluster.nodes.values():
            for slot in node.table.slots[:SLOTS]:
                if slot is not None and type(slot.role) is Primary and slot.role.serving:
                    yield node, slot

    def check_logs(self):
        for node, slot in self.primaries():
            above = max(slot.role.committed - 20, 0)
            for sequence, raw in node.store.log_entries(slot.prefix, above):
                entry = decode_entry(raw)
                if entry.client and sequence <= slot.role.committed:
                    assert self.written.setdefault(entry.number, sequence) == sequence, "twice"

    def is_quiet(self):
        busy = [node.table.is_busy for node in self.cluster.nodes.values()]
        led = sorted(slot.number for _, slot in self.primaries())
        return not (self.clients or self.late or any(busy)) and led == [*range(SLOTS)]

    def run(self):
        for _ in range(ROUNDS):
            self.round()
        self.is_healing, self.loss, self.copies = True, 0, 0
        self.mend()
        for me, other in permutations(NODES, 2):
            self.cluster.nodes[me].table.peer_up(other)
        for _ in range(HEALING_ROUNDS_MAX):
            self.round()
            if self.is_quiet():
                break
        self.judge()
        return self.totals

    def judge(self):
        assert not self.clients, [client.attempts[-1:] for client in self.clients]
        assert not self.attempts, f"never answered: {self.attempts}"
        for node in self.cluster.nodes.values():
            assert node.table.transactions.counts()[:4] == (0, 0, 0, 0)
        records = {}
        for node, slot in self.primaries():
            records.update(node.store.scan(slot.prefix, b"", 100_000, hidden=True))
        assert not any(map(is_transaction_key, records))
        self.check_values({key: value_of(record) for key, record in records.items()})
        for keys, must_exist in self.receipts:
            (exists,) = {key in records for key in keys}
            assert must_exist in (None, exists), keys


if __name__ == "__main__":
    totals = Counter()
    for seed in range(int(sys.argv[1]), int(sys.argv[2])):
        try:
            totals += Walk(seed).run()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    sys.stdout.write(f"{dict(totals)}\n")
