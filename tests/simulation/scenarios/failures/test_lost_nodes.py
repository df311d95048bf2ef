"""Two nodes are lost under load, in virtual time, and an operator accepts that (rule 19).

A seed chooses the size of the cluster, the nodes, whether a survivor lags behind, whether slots are
moving, and whether the survivors crash while the command runs. Afterwards the lost disks come back.
"""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from kvstore.cli.lost_nodes import Survivors
from kvstore.client.core import ClientCore
from kvstore.client.lowlevel import async_run_flow
from kvstore.client.scanning.levels import LevelWalk
from kvstore.client.transport.streams import StreamTransport
from kvstore.cluster.operations import Scan
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.scheduling.scrub import BYTES_PER_S_DEFAULT
from kvstore.cluster.topology.changes import AwayAfter, Weigh
from kvstore.errors import BadRequest, KVError, SlotsMissing, Unavailable, ValueReplaced
from tests.simulation.runtime.machines import PORT, Caller, Machine, MachineSettings
from tests.simulation.runtime.network import Network
from tests.simulation.runtime.process_loop import Universe

SLOTS = 16
KEYS = [f"k{n}" for n in range(24)]


class NodeLossHarness:
    """Machines, and a writer for each key that counts up."""

    def __init__(self, seed: int, nodes: int) -> None:
        self.rng = rng = Random(seed)
        self.universe = Universe()
        self.network = Network(self.universe, rng, delay_seconds=0.002, slow_chance=0.0)
        settings = MachineSettings(SLOTS, 0.002, 0.0, BYTES_PER_S_DEFAULT)
        self.machines = [
            Machine(self.universe, self.network, n, nodes, settings, rng)
            for n in range(1, nodes + 1)
        ]
        self.caller = Caller(self.universe, self.network, 1, nodes, 2.0, rng)
        self.db = self.caller.client
        for machine in self.machines:
            machine.start()
        self.until(self.is_whole)
        self.acknowledged = dict.fromkeys(KEYS, 0)
        self.attempts = dict.fromkeys(KEYS, 0)
        self.went_back: set[str] = set()
        """Keys whose counter was lower than an acknowledged one."""
        self.call(self.db.put_many(self.acknowledged))
        self.is_writing = True
        self.writers = [self.caller.process.spawn(self._write(key)) for key in KEYS]

    async def _write(self, key: str) -> None:
        while self.is_writing:
            self.attempts[key] += 1
            with suppress(KVError):
                number = await self.db.incr(key)
                assert number <= self.attempts[key], "a write happened twice"
                if number <= self.acknowledged[key]:
                    self.went_back.add(key)
                self.acknowledged[key] = number
            await asyncio.sleep(self.rng.uniform(0, 1))

    def pass_time(self, seconds: float) -> None:
        self.universe.run(self.universe.now + seconds)

    def until(self, condition) -> None:
        end = self.universe.now + 60
        while not condition():
            assert self.universe.now < end
            self.pass_time(0.5)

    def call(self, work, process=None):
        task = (process or self.caller.process).spawn(work)
        assert self.universe.run(self.universe.now + 120, task.done)
        return task.result()

    def running(self) -> list[Machine]:
        return [m for m in self.machines if m.node is not None]

    def is_whole(self) -> bool:
        nodes = [machine.node for machine in self.running()]
        return len(nodes) == len(self.machines) and all(
            node.membership.report().arrived and not node.board.not_ready_reason() for node in nodes
        )

    def change(self, machine: Machine, change):
        return self.call(machine.node.membership.change(change, 5_000), machine.process)

    async def accept_loss(self, *lost: Machine):
        transport = StreamTransport(connect_timeout=2.0, now=self.caller.process.time)
        transport._finalizer.detach()  # simulated processes end without closing it
        routes = max((m.node.routes() for m in self.running()), key=lambda routes: routes.epoch)
        survivors = Survivors(routes, [machine.host for machine in lost], transport, 2.0)
        loss = await survivors.survey()
        await survivors.accept(loss)
        return loss


def lose_two(seed: int) -> bool:
    """Run one seed; return whether it has lost an acknowledged write."""
    harness = NodeLossHarness(seed, nodes=3 + seed % 4)
    rng = harness.rng
    *lost, third = rng.sample(harness.machines, 3)
    harness.pass_time(1)
    if rng.random() < 0.5:
        harness.change(third, Weigh(rng.choice(harness.machines).host, 3.0))
        harness.pass_time(rng.uniform(0, 0.1))
    if lags := rng.random() < 0.5:
        third.crash(silently=False)
        harness.pass_time(3)
    for machine in lost:
        machine.crash(silently=rng.random() < 0.5)
    if lags:
        third.start()
    harness.pass_time(6)
    assert not harness.went_back

    def power_cut() -> None:
        third.crash(silently=False)
        third.start()

    if rng.random() < 0.5:
        harness.universe.at(harness.universe.now + rng.uniform(0.01, 0.08), power_cut)
    served = {s for m in harness.running() for s in range(SLOTS) if has_quorum(m, s)}
    for _ in range(5):
        with suppress(Unavailable, BadRequest):  # it says so, and the operator runs it again
            loss = harness.call(harness.accept_loss(*lost))
            assert served.isdisjoint(order.slot for order in loss.rescues)
        harness.pass_time(4)
    assert harness.call(harness.accept_loss(*lost)).rescues == []
    went_back = set(harness.went_back)
    assert served.isdisjoint(slot_of(key.encode(), SLOTS) for key in went_back)

    harness.went_back.clear()
    for machine in lost:
        machine.start()
    harness.pass_time(3)
    for machine in lost:
        assert machine.process is None, "it has refused to take part"
        machine.new_disk()
        machine.replaces = machine.host
        machine.start()
    harness.until(harness.is_whole)
    harness.is_writing = False
    harness.call(asyncio.wait(harness.writers))
    for writer in harness.writers:
        writer.result()
    third.crash(silently=False)
    harness.pass_time(3)
    found = harness.call(harness.db.get_many(KEYS))
    assert not harness.went_back
    assert all(found[key] >= harness.acknowledged[key] > 0 for key in KEYS)
    return bool(went_back)


def has_quorum(machine: Machine, number: int) -> bool:
    table = machine.node.table
    missing, members = table.missing_members(number)
    return table.leader_of(number) == machine.id and 2 * missing < members


@pytest.mark.long
def test_only_rescued_slots_lose_writes_and_none_after_the_rescue() -> None:
    assert any([lose_two(seed) for seed in range(8)]), "or no survivor has lagged"  # noqa: C419


def test_a_running_node_is_not_given_up_and_a_silent_one_not_overlooked() -> None:
    harness = NodeLossHarness(1, nodes=3)
    harness.is_writing = False
    _, n2, n3 = harness.machines
    n2.crash(silently=False)
    harness.pass_time(3)
    with pytest.raises(BadRequest, match="still reaches n3"):
        harness.call(harness.accept_loss(n2, n3))
    n3.crash(silently=False)
    with pytest.raises(Unavailable, match="no answer from n3"):
        harness.call(harness.accept_loss(n2))


def test_the_topology_does_not_go_back_with_the_system_slot() -> None:
    harness = NodeLossHarness(1, nodes=3)
    harness.is_writing = False
    n1, *lost = harness.machines
    n1.crash(silently=False)
    harness.pass_time(3)
    newer = harness.change(lost[0], AwayAfter(77))
    for machine in lost:
        machine.crash(silently=False)
    n1.start()
    harness.pass_time(5)
    n1.process.run_within(lambda: n1.node.membership.adopt(newer))  # as if by gossip
    harness.call(harness.accept_loss(*lost))
    changed = harness.change(n1, Weigh("n1", 2.0))
    assert (changed.epoch, changed.away_after_s) == (newer.epoch + 1, 77)


def with_stopped_slots() -> tuple[NodeLossHarness, list[Machine], set[int]]:
    """Return a quiet cluster, its two dead nodes, and the slots that wait for them."""
    harness = NodeLossHarness(2, nodes=5)
    harness.is_writing = False
    harness.call(asyncio.wait(harness.writers))
    down = harness.machines[:2]
    for machine in down:
        machine.crash(silently=False)
    harness.pass_time(5)
    stopped = {s for s in range(SLOTS) if not any(has_quorum(m, s) for m in harness.running())}
    assert 1 < len(stopped) < SLOTS
    return harness, down, stopped


@pytest.mark.long
def test_a_scan_names_the_stopped_slots_and_gives_the_rest_if_asked() -> None:
    harness, _, stopped = with_stopped_slots()
    found = []

    async def scan(**options) -> None:
        found.clear()
        async for key, _ in harness.db.scan("k", **options):
            found.append(key)

    with pytest.raises(SlotsMissing, match=f"in slot {min(stopped)}:"):
        harness.call(scan())
    with pytest.raises(SlotsMissing, match="the others were returned") as missing:
        harness.call(scan(skip_stopped=True))
    assert missing.value.slots == stopped
    assert sorted(found) == sorted(k for k in KEYS if slot_of(k.encode(), SLOTS) not in stopped)
    reachable = sorted(found)
    with pytest.raises(SlotsMissing) as missing:
        harness.call(scan(ordered=True))
    assert (found, missing.value.slots <= stopped) == ([], True)
    with pytest.raises(SlotsMissing) as missing:
        harness.call(scan(ordered=True, skip_stopped=True))
    assert (found, missing.value.slots) == (reachable, stopped)


@pytest.mark.long
def test_a_level_fails_for_stopped_slots_or_skips_exactly_those() -> None:
    harness, _, stopped = with_stopped_slots()
    with pytest.raises(SlotsMissing):
        harness.call(harness.db.scan_level("k"))
    walk = LevelWalk(harness.db._core, "k", ":", skips=True)
    page = harness.call(async_run_flow(harness.db, lambda _, end: walk.next_level_page(end, 1_000)))
    assert page.keys == sorted(k for k in KEYS if slot_of(k.encode(), SLOTS) not in stopped)
    assert (page.cursor, set(walk.missing)) == (None, stopped)


@pytest.mark.parametrize("are_lost", [False, True])
@pytest.mark.long
def test_a_watch_begins_without_stopped_slots_and_misses_nothing_of_them(are_lost: bool) -> None:
    harness, down, stopped = with_stopped_slots()

    async def begin(**options):
        return await harness.db.watch("k", **options).__aenter__()

    async def hear_all() -> None:
        unheard = set(KEYS)
        while unheard:
            event = await anext(watch)
            unheard -= {event.key} if event.value == "new" else set()

    with pytest.raises(SlotsMissing) as missing:
        harness.call(begin())
    watch = harness.call(begin(skip_stopped=True))
    assert watch.missing_slots == missing.value.slots == stopped
    assert watch.token
    if are_lost:
        harness.call(harness.accept_loss(*down))
    else:
        down[0].start()
        harness.pass_time(5)
    harness.call(harness.db.put_many(dict.fromkeys(KEYS, "new")))  # before the watch asks again
    harness.call(hear_all())
    assert not watch.missing_slots


@pytest.mark.long
def test_nodes_that_were_replaced_already_need_no_name() -> None:
    harness, down, stopped = with_stopped_slots()
    for machine in down:
        machine.new_disk()
        machine.replaces = machine.host
        machine.start()
    harness.pass_time(5)
    assert {order.slot for order in harness.call(harness.accept_loss()).rescues} == stopped
    harness.until(harness.is_whole)
    assert harness.call(harness.db.get_many(KEYS)) == harness.acknowledged


def quiet_harness(nodes: int = 3) -> NodeLossHarness:
    harness = NodeLossHarness(1, nodes)
    harness.is_writing = False
    harness.call(asyncio.wait(harness.writers))
    return harness


def cut_off(harness: NodeLossHarness, machine: Machine, others: list[Machine]) -> None:
    harness.network.cut([(machine.host, other.host) for other in others])
    harness.network.cut([(other.host, machine.host) for other in others])
    harness.pass_time(6)


def meet(harness: NodeLossHarness, machine: Machine) -> None:
    """Let the client ask this node."""
    table, address = harness.db._core.table, f"{machine.host}:{PORT}"
    table.primaries = [address] * SLOTS
    table.note_answer(address)
    harness.call(harness.db.get("k0"))


def assert_is_not_served(harness: NodeLossHarness) -> None:
    """Try each kind of call, more often than there are nodes."""
    db = harness.db

    async def scan() -> None:
        async for _ in db.scan("k"):
            pass

    async def watch() -> None:
        async with db.watch("k"):
            pass

    for call in (lambda: db.get("k0"), lambda: db.put("k0", "lost"), scan, watch):
        for _ in range(4):
            with pytest.raises(Unavailable):
                harness.call(call())


@pytest.mark.long
def test_a_client_that_has_seen_the_new_era_does_not_use_nodes_that_come_back() -> None:
    harness = quiet_harness()
    survivor, *lost = harness.machines
    for machine in lost:
        machine.crash(silently=False)
    harness.pass_time(5)
    harness.call(harness.accept_loss(*lost))
    assert harness.call(harness.db.get("absent", None)) is None  # an answer without a version
    survivor.crash(silently=False)
    for machine in lost:
        machine.start()
    harness.pass_time(6)
    assert all(has_quorum(lost[0], slot) or has_quorum(lost[1], slot) for slot in range(SLOTS))
    assert_is_not_served(harness)

    survivor.start()
    harness.until(lambda: all(machine.node.membership.old_copies.reason for machine in lost))
    harness.pass_time(30)  # the timers of nodes that serve no more
    assert harness.call(harness.db.get("k0")) == harness.acknowledged["k0"]


@pytest.mark.long
def test_a_client_leaves_nodes_that_were_given_up_behind_a_partition() -> None:
    harness = quiet_harness()
    survivor, *lost = harness.machines
    watch = harness.call(harness.db.watch("k").__aenter__())
    cut_off(harness, survivor, lost)
    harness.call(harness.db.get_many(KEYS))  # its connections to the two are open
    operator = Caller(harness.universe, harness.network, 2, 3, 2.0, harness.rng)
    harness.network.cut([(operator.host, machine.host) for machine in lost])
    harness.caller, caller = operator, harness.caller
    harness.call(harness.accept_loss(*lost))
    harness.caller = caller
    meet(harness, survivor)
    survivor.crash(silently=False)
    assert_is_not_served(harness)

    async def hear() -> None:
        async with asyncio.timeout(10):
            await anext(watch)

    stranger = Caller(harness.universe, harness.network, 3, 3, 2.0, harness.rng)
    harness.call(stranger.client.put_many(dict.fromkeys(KEYS, "lost")), stranger.process)
    with pytest.raises(TimeoutError):
        harness.call(hear())


def test_nodes_that_were_frozen_learn_that_they_were_given_up() -> None:
    harness = quiet_harness()
    _, *lost = harness.machines
    for machine in lost:
        machine.process.pause()
    harness.pass_time(10)
    harness.call(harness.accept_loss(*lost))
    harness.call(harness.db.put("k0", "after"))
    for machine in lost:
        machine.process.resume()
    harness.until(lambda: all("given up" in m.node.membership.old_copies.reason for m in lost))
    assert harness.call(harness.db.get("k0")) == "after"


def test_a_node_that_joins_later_knows_which_nodes_were_given_up() -> None:
    harness = quiet_harness()
    _, *lost = harness.machines
    given_up = [machine.id for machine in lost]
    for machine in lost:
        machine.crash(silently=False)
    harness.pass_time(5)
    harness.call(harness.accept_loss(*lost))
    for machine in lost:
        machine.new_disk()
        machine.replaces = machine.host
        machine.start()
    harness.until(harness.is_whole)
    assert [m.node.roster.welcome(0).given_up for m in harness.machines] == [given_up] * 3


def test_a_reader_of_a_lost_append_does_not_get_the_bytes_of_a_later_one() -> None:
    harness = quiet_harness()
    survivor, *lost = harness.machines

    async def append(data: bytes) -> None:
        async with harness.db.open("log", "ab") as file:
            await file.write(data)

    harness.call(append(bytes(70_000)))
    harness.call(append(b"kept"))
    harness.pass_time(1)
    survivor.crash(silently=False)
    harness.pass_time(3)
    harness.call(append(b"lost"))
    reader = harness.call(harness.db.open("log").__aenter__())
    for machine in lost:
        machine.crash(silently=False)
    survivor.start()
    harness.pass_time(6)
    harness.call(harness.accept_loss(*lost))
    meet(harness, survivor)
    harness.call(append(b"next"))
    with pytest.raises(ValueReplaced):
        harness.call(reader.read())
    assert harness.call(harness.db.get("log"))[70_000:] == b"keptnext"


@pytest.mark.long
def test_an_ordered_scan_asks_a_slots_primary_before_it_skips_the_slot(monkeypatch) -> None:
    """A detour through other nodes could use up the time, and healthy slots were skipped."""
    harness, _, stopped = with_stopped_slots()
    request, routes = ClientCore._request, []

    def noting(core, run, *arguments):
        send = request(core, run, *arguments)
        is_probe = type(run.ops[0]) is Scan and not run.ops[0].values
        if is_probe and run.primary and not run.attempts:
            routes.append((run.primary, send.address))
        return send

    async def scan() -> None:
        async for _ in harness.db.scan("k", ordered=True, skip_stopped=True, timeout=2):
            pass

    monkeypatch.setattr(ClientCore, "_request", noting)
    for _ in range(5):
        with pytest.raises(SlotsMissing) as missing:
            harness.call(scan())
        assert missing.value.slots == stopped
    assert {primary == asked for primary, asked in routes} == {True}
