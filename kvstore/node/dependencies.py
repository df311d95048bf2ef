"""What most components of a node need: clocks, randomness, the disk, threads, and connections.

It does for `kvstore.node` what `replication.context.Context` does for the core. A component takes
what it uses when it is made.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from random import Random

    from kvstore.node.clock import Clock
    from kvstore.node.dialling import Dialler
    from kvstore.node.tasks import Offload
    from kvstore.storage.engine import Engine
    from kvstore.storage.group_commit import Commit
    from kvstore.storage.tick_store import TickStore


class Dependencies(NamedTuple):
    """The same objects for all components of one node."""

    clock: Clock
    rng: Random
    """For ids and jitter."""
    engine: Engine
    """The store on the disk."""
    store: TickStore
    """Collects the writes of a tick for it."""
    commit: Commit
    """Makes its writes durable."""
    offload: Offload
    """Computes what would block the event loop."""
    dialler: Dialler
    """Connects to other nodes."""
