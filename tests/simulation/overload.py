"""The table "Overload" of docs/benchmarks/faults.md, in virtual time.

    python -m tests.simulation.overload --nodes 3 --seeds 3 200 1000

Calls arrive at a fixed rate, whether or not earlier ones have ended. Near its capacity a cluster
either keeps up or collapses, so judge a change on several CPU shares and seeds.
"""

from collections import Counter
from statistics import mean
from typing import NamedTuple

import click

from kvstore.errors import KVError, PartialFailure
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.cpu import CpuMachine
from tests.simulation.runtime.machines import Caller
from tests.simulation.search.plan import rng_of
from tests.simulation.simulate import quiet

CPU_SHARE = 0.026
"""Chosen so that the results resemble the table, whose real nodes have three times this share."""
SLOT_COUNT = 256
CLIENTS = 16
VALUE = bytes(100)
TIMEOUT_S = 5
LOAD_S = 11


class Outcomes(NamedTuple):
    """How the calls of one load have ended."""

    successes: list[int]
    """For each second of the load."""
    errors: Counter[str]
    """By the name of the error's class."""

    @property
    def goodput(self) -> float:
        """Successes a second in the second half of the load, when the queues have filled."""
        return mean(self.successes[len(self.successes) // 2 :])


class LoadedCluster(CalmCluster):
    """Nodes with a small share of a core each, and clients whose work is free."""

    def __init__(
        self, *, nodes: int = 1, cpu_share: float = CPU_SHARE, seed: int = 0, clients: int = CLIENTS
    ) -> None:
        quiet()
        super().__init__(SLOT_COUNT, CpuMachine, delay_seconds=0.0001, nodes=nodes)
        network = self.caller.process.network
        network.rng.seed(seed)
        self._callers = [
            Caller(self.universe, network, number, nodes, TIMEOUT_S, rng_of(seed, "caller", number))
            for number in range(2, clients + 2)
        ]
        for caller in self._callers:  # connect to all nodes
            caller.process.spawn(caller.client.put_many({f"first:{n}": 1 for n in range(32)}))
        self.pass_time(1)
        for machine in self.machines:
            machine.cpu_share = cpu_share

    def offer(self, calls_per_s: int, *, seconds: int = LOAD_S, keys: int = 1) -> Outcomes:
        """Start calls that each put ``keys`` keys, and wait until the last one has timed out."""
        begun = self.universe.now
        successes: Counter[int] = Counter()
        errors: Counter[str] = Counter()

        async def call(caller: Caller, key: str) -> None:
            try:
                if keys == 1:
                    await caller.client.put(key, VALUE)
                else:
                    await caller.client.put_many({f"{key}:{n}": VALUE for n in range(keys)})
            except PartialFailure as failure:
                errors[type(next(iter(failure.errors.values()))).__name__] += 1
            except KVError as error:
                errors[type(error).__name__] += 1
            else:
                successes[int(self.universe.now - begun)] += 1

        calls = calls_per_s * seconds
        for number in range(calls):
            self.universe.run(begun + number / calls_per_s)
            caller = self._callers[number % len(self._callers)]
            caller.process.spawn(call(caller, f"key:{number}"))
        self.pass_time(TIMEOUT_S + 0.5)
        assert successes.total() + errors.total() == calls, "a call has outlived its timeout"
        return Outcomes([successes[second] for second in range(seconds)], errors)


@click.command(context_settings={"show_default": True})
@click.argument("rates", nargs=-1, type=int, required=True)
@click.option("--nodes", default=1)
@click.option("--keys", default=1, help="Keys in each call.")
@click.option("--cpu-share", default=CPU_SHARE, help="Each node's share of a core.")
@click.option("--seeds", default=1, help="Runs at each rate.")
def main(rates: tuple[int, ...], nodes: int, keys: int, cpu_share: float, seeds: int) -> None:
    """Print the goodput at each of these RATES of calls a second."""
    for rate in rates:
        for seed in range(seeds):
            cluster = LoadedCluster(nodes=nodes, cpu_share=cpu_share, seed=seed)
            during = cluster.offer(rate, keys=keys)
            afterwards = cluster.offer(16, seconds=4)
            click.echo(
                f"rate {rate}, seed {seed}: goodput {during.goodput:.0f} {during.successes},"
                f" errors {dict(during.errors)}, failures afterwards {afterwards.errors.total()}"
            )


if __name__ == "__main__":
    main()
