"""The cases of the overload benchmark, and the figures of a run.

In a closed loop, each task waits for its call before it makes the next one, so the rate shows the
capacity. In an open loop, calls begin at a fixed rate. In a burst, they all begin at once. In a
mixture, light callers run beside such a load (`light_callers`).
"""

from dataclasses import dataclass, field, replace
from typing import Final, Literal

SYNC_S: Final = 0.2
CPU_SHARE: Final = 0.08

Calls = Literal["puts", "batches", "HTTP puts", "blocking puts", "etcd puts"]


@dataclass(frozen=True)
class Case:
    """A load, and the nodes that get it. Exactly one of `tasks`, `rate` and `burst` is set."""

    calls: Calls
    tasks: int = 0
    rate: float = 0
    """Calls a second, or a multiple of the measured rate of `closed_loop`."""
    closed_loop: Case | None = None
    burst: int = 0
    clients: int = 16
    nodes: int = 1
    cpu_share: float | None = CPU_SHARE
    """Each node's share of a core. Without a limit, each fsync takes `SYNC_S` instead."""
    seconds: float = 8
    keys_per_call: int = 1
    mixture: str = ""
    """The column of this load in the table of mixtures. If it is set, the light callers run too."""
    uses_light_client: bool = False
    """Whether the light callers' asyncio client makes this closed loop. Its batches are reads."""

    @property
    def name(self) -> str:
        """The name in tables and in the file of results."""
        if self.mixture:
            return f"beside {self.mixture}"
        if self.burst:
            load = f"{self.burst:,} from {self.clients} clients"
        elif self.tasks:
            load = f"closed loop of {self.tasks}"
        else:
            load = f"{self.rate:g}x" if self.closed_loop else f"{self.rate:,.0f} a second"
        nodes = f", {self.nodes} nodes" if self.nodes > 1 else ""
        clients = f", {self.clients} clients" if self.calls == "puts" and self.clients > 64 else ""
        disk = "" if self.cpu_share else ", slow disk"
        return f"{self.calls}{nodes}{clients}{disk}: {load}"

    def times(self, *factors: float) -> list[Case]:
        """Return open loops at multiples of this closed loop's rate."""
        return [replace(self, tasks=0, rate=factor, closed_loop=self) for factor in factors]


@dataclass(frozen=True)
class Figures:
    """What the generator has measured in one run."""

    offered_per_s: float
    successes_per_s: float
    """In the second half of the load, when the queues have filled."""
    median_s: float | None
    """The latency of those successes, if there were any."""
    calls: int
    failed: int
    """Includes the unknown outcomes."""
    unknown: int
    later_calls: int
    later_failed: int
    seconds: float
    """Until the last call of the load had ended."""
    lag_s: float
    """The longest delay with which a call of an open loop began."""


@dataclass(frozen=True)
class LightFigures:
    """What one light caller has measured in one run."""

    failed_percent: float
    p99_s: float
    """Of all calls, including the failed ones."""


@dataclass(frozen=True)
class Run:
    """The figures of a run, and its circumstances."""

    figures: Figures
    cpu_share: float
    """The share of a core that the busiest node has used."""
    cpu_limit: float | None
    measured_with: str
    light: dict[str, LightFigures] = field(default_factory=dict)


@dataclass(frozen=True)
class Part:
    """Cases that are measured together."""

    cases: list[Case]
    runs: int = 3


_PUTS: Final = Case("puts", tasks=384)
_PUTS_ON_THREE: Final = replace(_PUTS, nodes=3)
_FLEET: Final = Case("puts", tasks=500, clients=500, nodes=3, seconds=30)
_BATCHES: Final = Case("batches", tasks=32, keys_per_call=20)
_BATCHES_ON_THREE: Final = replace(_BATCHES, nodes=3)
_HTTP: Final = Case("HTTP puts", tasks=64)
_BURSTS: Final = [Case("puts", burst=5_000), Case("puts", burst=20_000, cpu_share=None)]

_PLOTTED: Final = _PUTS.times(0.25, 0.5, 1, 2, 5)
CURVES: Final = {
    "ringkv": _PLOTTED,
    "etcd": [replace(case, calls="etcd puts") for case in _PLOTTED],
}

MIXTURES: Final = [
    Case("blocking puts", tasks=500, clients=500, mixture="blocking workers"),
    Case("HTTP puts", tasks=500, mixture="HTTP callers"),
    Case("puts", rate=8_000, mixture="asyncio flood"),
    Case("batches", tasks=16, keys_per_call=500, mixture="large batches"),
    Case("batches", tasks=60, keys_per_call=2_000, mixture="own batches", uses_light_client=True),
]

PARTS: Final = {
    "one-node": Part([_PUTS, *_PUTS.times(2, 5)], runs=5),
    "plot": Part([*_PUTS.times(0.25, 0.5, 1), *CURVES["etcd"]]),  # the rest: one-node
    "three-nodes": Part([_PUTS_ON_THREE, *_PUTS_ON_THREE.times(2, 5)], runs=5),
    "fleet": Part([_FLEET, *_FLEET.times(1, 2, 5)]),
    "batches": Part([_BATCHES, *_BATCHES.times(2, 5)], runs=5),
    "bursts": Part([replace(case, clients=clients) for case in _BURSTS for clients in (4, 64)]),
    "slow-disk": Part([Case("puts", rate=8_000, cpu_share=None)]),
    "three-node-batches": Part([_BATCHES_ON_THREE, *_BATCHES_ON_THREE.times(5)]),
    "http": Part([_HTTP, *_HTTP.times(5)]),
    "threads": Part([Case("blocking puts", tasks=768, clients=48, nodes=3)]),
    "mixtures": Part(MIXTURES, runs=5),
}
