"""Two nodes are lost under load, in virtual time, and an operator accepts that (rule 19).

A seed chooses the size of the cluster, the nodes, whether a survivor lags behind, whether slots are
moving, and whether the survivors crash while the command runs. Afterwards the lost disks come back.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random

import pytest

from kvstore.cli.lost_nodes import Survivors
from kvstore.client.core import ClientCore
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


class Site:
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
    site = Site(seed, nodes=3 + seed % 4)
    rng = site.rng
    *lost, third = rng.sample(site.machines, 3)
    site.pass_time(1)
    if rng.random() < 0.5:
        site.change(third, Weigh(rng.choice(site.machines).host, 3.0))
        site.pass_time(rng.uniform(0, 0.1))
    if lags := rng.random() < 0.5:
        third.crash(silently=False)
        site.pass_time(3)
    for machine in lost:
        machine.crash(silently=rng.random() < 0.5)
    if lags:
        third.start()
    site.pass_time(6)
    assert not site.went_back

    def power_cut() -> None:
        third.crash(silently=False)
        third.start()

    if rng.random() < 0.5:
        site.universe.at(site.universe.now + rng.uniform(0.01, 0.08), power_cut)
    served = {s for m in site.running() for s in range(SLOTS) if has_quorum(m, s)}
    for _ in range(5):
        with suppress(Unavailable, BadRequest):  # it says so, and the operator runs it again
            loss = site.call(site.accept_loss(*lost))
            assert served.isdisjoint(order.slot for order in loss.rescues)
        site.pass_time(4)
    assert site.call(site.accept_loss(*lost)).rescues == []
    went_back = set(site.went_back)
    assert served.isdisjoint(slot_of(key.encode(), SLOTS) for key in went_back)

    site.went_back.clear()
    for machine in lost:
        machine.start()
    site.pass_time(3)
    for machine in lost:
        assert machine.process is None, "it has refused to take part"
        machine.new_disk()
        machine.replaces = machine.host
        machine.start()
    site.until(site.is_whole)
    site.is_writing = False
    site.call(asyncio.wait(site.writers))
    for writer in site.writers:
        writer.result()
    third.crash(silently=False)
    site.pass_time(3)
    found = site.call(site.db.get_many(KEYS))
    assert not site.went_back
    assert all(found[key] >= site.acknowledged[key] > 0 for key in KEYS)
    return bool(went_back)


def has_quorum(machine: Machine, number: int) -> bool:
    table = machine.node.table
    missing, members = table.missing_members(number)
    return table.leader_of(number) == machine.id and 2 * missing < members


@pytest.mark.long
def test_only_rescued_slots_lose_writes_and_none_after_the_rescue() -> None:
    assert any([lose_two(seed) for seed in range(8)]), "or no survivor has lagged"  # noqa: C419


def test_a_running_node_is_not_given_up_and_a_silent_one_not_overlooked() -> None:
    site = Site(1, nodes=3)
    site.is_writing = False
    _, n2, n3 = site.machines
    n2.crash(silently=False)
    site.pass_time(3)
    with pytest.raises(BadRequest, match="still reaches n3"):
        site.call(site.accept_loss(n2, n3))
    n3.crash(silently=False)
    with pytest.raises(Unavailable, match="no answer from n3"):
        site.call(site.accept_loss(n2))


def test_the_topology_does_not_go_back_with_the_system_slot() -> None:
    site = Site(1, nodes=3)
    site.is_writing = False
    n1, *lost = site.machines
    n1.crash(silently=False)
    site.pass_time(3)
    newer = site.change(lost[0], AwayAfter(77))
    for machine in lost:
        machine.crash(silently=False)
    n1.start()
    site.pass_time(5)
    n1.process.run_within(lambda: n1.node.membership.adopt(newer))  # as if by gossip
    site.call(site.accept_loss(*lost))
    changed = site.change(n1, Weigh("n1", 2.0))
    assert (changed.epoch, changed.away_after_s) == (newer.epoch + 1, 77)


def with_stopped_slots() -> tuple[Site, list[Machine], set[int]]:
    """Return a quiet cluster, its two dead nodes, and the slots that wait for them."""
    site = Site(2, nodes=5)
    site.is_writing = False
    site.call(asyncio.wait(site.writers))
    down = site.machines[:2]
    for machine in down:
        machine.crash(silently=False)
    site.pass_time(5)
    stopped = {s for s in range(SLOTS) if not any(has_quorum(m, s) for m in site.running())}
    assert 1 < len(stopped) < SLOTS
    return site, down, stopped


@pytest.mark.long
def test_a_scan_names_the_stopped_slots_and_gives_the_rest_if_asked() -> None:
    site, _, stopped = with_stopped_slots()
    found = []

    async def scan(**options) -> None:
        found.clear()
        async for key, _ in site.db.scan("k", **options):
            found.append(key)

    with pytest.raises(SlotsMissing, match=f"in slot {min(stopped)}:"):
        site.call(scan())
    with pytest.raises(SlotsMissing, match="the others were returned") as missing:
        site.call(scan(skip_stopped=True))
    assert missing.value.slots == stopped
    assert sorted(found) == sorted(k for k in KEYS if slot_of(k.encode(), SLOTS) not in stopped)
    reachable = sorted(found)
    with pytest.raises(SlotsMissing) as missing:
        site.call(scan(ordered=True))
    assert (found, missing.value.slots <= stopped) == ([], True)
    with pytest.raises(SlotsMissing) as missing:
        site.call(scan(ordered=True, skip_stopped=True))
    assert (found, missing.value.slots) == (reachable, stopped)


@pytest.mark.parametrize("are_lost", [False, True])
@pytest.mark.long
def test_a_watch_begins_without_stopped_slots_and_misses_nothing_of_them(are_lost: bool) -> None:
    site, down, stopped = with_stopped_slots()

    async def begin(**options):
        return await site.db.watch("k", **options).__aenter__()

    async def hear_all() -> None:
        unheard = set(KEYS)
        while unheard:
            event = await anext(watch)
            unheard -= {event.key} if event.value == "new" else set()

    with pytest.raises(SlotsMissing) as missing:
        site.call(begin())
    watch = site.call(begin(skip_stopped=True))
    assert watch.missing_slots == missing.value.slots == stopped
    assert watch.token
    if are_lost:
        site.call(site.accept_loss(*down))
    else:
        down[0].start()
        site.pass_time(5)
    site.call(site.db.put_many(dict.fromkeys(KEYS, "new")))  # before the watch asks again
    site.call(hear_all())
    assert not watch.missing_slots


@pytest.mark.long
def test_nodes_that_were_replaced_already_need_no_name() -> None:
    site, down, stopped = with_stopped_slots()
    for machine in down:
        machine.new_disk()
        machine.replaces = machine.host
        machine.start()
    site.pass_time(5)
    assert {order.slot for order in site.call(site.accept_loss()).rescues} == stopped
    site.until(site.is_whole)
    assert site.call(site.db.get_many(KEYS)) == site.acknowledged


def quiet_site(nodes: int = 3) -> Site:
    site = Site(1, nodes)
    site.is_writing = False
    site.call(asyncio.wait(site.writers))
    return site


def cut_off(site: Site, machine: Machine, others: list[Machine]) -> None:
    site.network.cut([(machine.host, other.host) for other in others])
    site.network.cut([(other.host, machine.host) for other in others])
    site.pass_time(6)


def meet(site: Site, machine: Machine) -> None:
    """Let the client ask this node."""
    table, address = site.db._core.table, f"{machine.host}:{PORT}"
    table.primaries = [address] * SLOTS
    table.note_answer(address)
    site.call(site.db.get("k0"))


def assert_is_not_served(site: Site) -> None:
    """Try each kind of call, more often than there are nodes."""
    db = site.db

    async def scan() -> None:
        async for _ in db.scan("k"):
            pass

    async def watch() -> None:
        async with db.watch("k"):
            pass

    for call in (lambda: db.get("k0"), lambda: db.put("k0", "lost"), scan, watch):
        for _ in range(4):
            with pytest.raises(Unavailable):
                site.call(call())


@pytest.mark.long
def test_a_client_that_has_seen_the_new_era_does_not_use_nodes_that_come_back() -> None:
    site = quiet_site()
    survivor, *lost = site.machines
    for machine in lost:
        machine.crash(silently=False)
    site.pass_time(5)
    site.call(site.accept_loss(*lost))
    assert site.call(site.db.get("absent", None)) is None  # an answer without a version
    survivor.crash(silently=False)
    for machine in lost:
        machine.start()
    site.pass_time(6)
    assert all(has_quorum(lost[0], slot) or has_quorum(lost[1], slot) for slot in range(SLOTS))
    assert_is_not_served(site)

    survivor.start()
    site.until(lambda: all(machine.node.membership.old_copies.reason for machine in lost))
    site.pass_time(30)  # the timers of nodes that serve no more
    assert site.call(site.db.get("k0")) == site.acknowledged["k0"]


@pytest.mark.long
def test_a_client_leaves_nodes_that_were_given_up_behind_a_partition() -> None:
    site = quiet_site()
    survivor, *lost = site.machines
    watch = site.call(site.db.watch("k").__aenter__())
    cut_off(site, survivor, lost)
    site.call(site.db.get_many(KEYS))  # its connections to the two are open
    operator = Caller(site.universe, site.network, 2, 3, 2.0, site.rng)
    site.network.cut([(operator.host, machine.host) for machine in lost])
    site.caller, caller = operator, site.caller
    site.call(site.accept_loss(*lost))
    site.caller = caller
    meet(site, survivor)
    survivor.crash(silently=False)
    assert_is_not_served(site)

    async def hear() -> None:
        async with asyncio.timeout(10):
            await anext(watch)

    stranger = Caller(site.universe, site.network, 3, 3, 2.0, site.rng)
    site.call(stranger.client.put_many(dict.fromkeys(KEYS, "lost")), stranger.process)
    with pytest.raises(TimeoutError):
        site.call(hear())


def test_nodes_that_were_frozen_learn_that_they_were_given_up() -> None:
    site = quiet_site()
    _, *lost = site.machines
    for machine in lost:
        machine.process.pause()
    site.pass_time(10)
    site.call(site.accept_loss(*lost))
    site.call(site.db.put("k0", "after"))
    for machine in lost:
        machine.process.resume()
    site.until(lambda: all("given up" in m.node.membership.old_copies.reason for m in lost))
    assert site.call(site.db.get("k0")) == "after"


def test_a_node_that_joins_later_knows_which_nodes_were_given_up() -> None:
    site = quiet_site()
    _, *lost = site.machines
    given_up = [machine.id for machine in lost]
    for machine in lost:
        machine.crash(silently=False)
    site.pass_time(5)
    site.call(site.accept_loss(*lost))
    for machine in lost:
        machine.new_disk()
        machine.replaces = machine.host
        machine.start()
    site.until(site.is_whole)
    assert [m.node.membership.welcome(0).given_up for m in site.machines] == [given_up] * 3


def test_a_reader_of_a_lost_append_does_not_get_the_bytes_of_a_later_one() -> None:
    site = quiet_site()
    survivor, *lost = site.machines

    async def append(data: bytes) -> None:
        async with site.db.open("log", "ab") as file:
            await file.write(data)

    site.call(append(bytes(70_000)))
    site.call(append(b"kept"))
    site.pass_time(1)
    survivor.crash(silently=False)
    site.pass_time(3)
    site.call(append(b"lost"))
    reader = site.call(site.db.open("log").__aenter__())
    for machine in lost:
        machine.crash(silently=False)
    survivor.start()
    site.pass_time(6)
    site.call(site.accept_loss(*lost))
    meet(site, survivor)
    site.call(append(b"next"))
    with pytest.raises(ValueReplaced):
        site.call(reader.read())
    assert site.call(site.db.get("log"))[70_000:] == b"keptnext"


@pytest.mark.long
def test_an_ordered_scan_asks_a_slots_primary_before_it_skips_the_slot(monkeypatch) -> None:
    """A detour through other nodes could use up the time, and healthy slots were skipped."""
    site, _, stopped = with_stopped_slots()
    request, routes = ClientCore._request, []

    def noting(core, run, *arguments):
        send = request(core, run, *arguments)
        is_probe = type(run.ops[0]) is Scan and not run.ops[0].values
        if is_probe and run.primary and not run.attempts:
            routes.append((run.primary, send.address))
        return send

    async def scan() -> None:
        async for _ in site.db.scan("k", ordered=True, skip_stopped=True, timeout=2):
            pass

    monkeypatch.setattr(ClientCore, "_request", noting)
    for _ in range(5):
        with pytest.raises(SlotsMissing) as missing:
            site.call(scan())
        assert missing.value.slots == stopped
    assert {primary == asked for primary, asked in routes} == {True}
