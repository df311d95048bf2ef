"""The simulated network: its faults end when they are repaired."""

import asyncio
from random import Random

import pytest

from kvstore.node.ports.peers import UNACKNOWLEDGED_MS_MAX
from tests.simulation.runtime.network import RETRANSMIT_S, Network
from tests.simulation.runtime.process_loop import Process, Universe

CONNECTIONS = 20


class Heard(asyncio.Protocol):
    """One end that keeps what it receives."""

    def __init__(self, heard: list[bytes]) -> None:
        self._heard = heard

    def data_received(self, data: bytes) -> None:
        self._heard.append(data)


class Ends(Heard):
    """One end that also keeps the error that has ended its connection."""

    error: Exception | None = None

    def connection_lost(self, exc: Exception | None) -> None:
        self.error = exc


def test_data_on_a_slow_link_arrives_soon_after_its_repair() -> None:
    universe = Universe()
    network = Network(universe, Random(0), delay_seconds=0.003, slow_chance=1.0)
    here, there = Process(universe, network, "n1"), Process(universe, network, "n2")
    heard: list[bytes] = []
    there.spawn(there.create_server(lambda: Heard(heard), "n2", 1))
    universe.run(1.0)
    dialled = [
        here.spawn(here.create_connection(asyncio.Protocol, "n2", 1)) for _ in range(CONNECTIONS)
    ]
    universe.run(2.0)
    network.slow["n1"] = 100.0
    for task in dialled:
        task.result()[0].write(b"x")
    network.heal()
    universe.run(2.1 + UNACKNOWLEDGED_MS_MAX / 1_000)
    assert heard == [b"x"] * CONNECTIONS


@pytest.mark.parametrize(("cut", "arrives"), [(("n1", "n2"), []), (("n2", "n1"), [b"first"])])
def test_a_lasting_cut_of_either_direction_times_a_sender_out(cut, arrives):
    universe = Universe()
    network = Network(universe, Random(0), delay_seconds=0.001, slow_chance=0.0)
    here, there = Process(universe, network, "n1"), Process(universe, network, "n2")
    heard = []
    sender, receiver = Ends([]), Ends(heard)
    there.spawn(there.create_server(lambda: receiver, "n2", 1))
    dialled = here.spawn(here.create_connection(lambda: sender, "n2", 1))
    universe.run(1.0)
    transport, _ = dialled.result()
    transport.ack_timeout_s = 1.5

    network.cut_lastingly([cut])
    transport.write(b"first")
    universe.run(universe.now + 2 * RETRANSMIT_S)
    transport.write(b"second")
    network.heal()
    universe.run(10.0)
    assert heard == arrives
    assert isinstance(sender.error, TimeoutError)
    assert receiver.error is None

    network.end_lasting_cuts()
    universe.run(11.0)
    assert isinstance(receiver.error, ConnectionResetError)
