"""Detects that this node has taken the address of a member of another cluster.

A node that began its cluster alone cannot tell its first start from a start without its disk. If it
founded again, clients of the old cluster would find an empty one at its address, and write to it.
But the members of the old cluster keep connecting to that address, and each handshake names their
cluster. So:

- A node that would found a cluster alone listens first, and does not start if such a member calls.
- If one calls later, the node keeps serving, because it may have acknowledged writes. It reports
  the caller in its log and its status.
- ``--replace`` does not start from the data directory of such a cluster.

A cluster with another name was not founded by accident, so its calls only lead to advice.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from kvstore.cluster.topology.document import FOUNDING_EPOCH, Topology
from kvstore.cluster.topology.document import Node as Member
from kvstore.common.log import get_logger
from kvstore.node.dialling import Dialler
from kvstore.node.membership.founding import NoMember, greet
from kvstore.wire.protocol import Hello, Welcome

log = get_logger(__name__)

LISTEN_S: Final = 2.0
"""How long a node listens before it founds a cluster alone. Members try to connect to an absent
node at least once a second (`ports.peers.PAUSE_S_MAX`), however long it has been absent."""

FORGET_AFTER_S: Final = 10.0
"""A node that has not called for this long has stopped, or no longer lists this address."""

ASK_AGAIN_S: Final = 1.0

CALLERS_MAX: Final = 64
"""Limit on the remembered callers. Without TLS, anybody can send a handshake."""


class StrayCluster(NoMember):
    """The data directory holds a cluster of its own, so it cannot replace a node of another."""


class Callers:
    """The nodes of other clusters that have recently connected to this node's port."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._calls: dict[tuple[str, str], tuple[Hello, float]] = {}
        """The last handshake and its time, by the caller's cluster id and name."""
        self._has_called = asyncio.Event()

    def note(self, hello: Hello, mine: Welcome) -> None:
        """Record a handshake from outside this node's cluster, if a member of a cluster sent it.

        ``mine`` describes this node, which may have no cluster yet. In that case the caller may
        belong to the cluster that this node is about to enter.
        """
        if hello.role == "client" or not hello.cluster_id:
            return
        self._forget_old()
        caller = hello.cluster_id, hello.name
        if caller not in self._calls:
            if len(self._calls) >= CALLERS_MAX:
                return
            if mine.cluster_id:
                log.warning(
                    "a node of another cluster expects one of its members at this address",
                    caller=hello.name,
                    cluster=hello.cluster_name,
                    cluster_id=hello.cluster_id,
                    fix="see kvstore status",
                )
        self._calls[caller] = hello, self._loop.time()
        if hello.cluster_name == mine.cluster_name:
            self._has_called.set()

    async def listen(self) -> bool:
        """Return whether a node of a cluster with this node's cluster name calls in `LISTEN_S`."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_called.wait(), LISTEN_S)
        return self._has_called.is_set()

    def recent(self, cluster_id: str) -> list[Hello]:
        """Return the handshakes of the callers outside the cluster ``cluster_id``."""
        self._forget_old()
        return [hello for hello, _ in self._calls.values() if hello.cluster_id != cluster_id]

    def _forget_old(self) -> None:
        oldest = self._loop.time() - FORGET_AFTER_S
        self._calls = {caller: call for caller, call in self._calls.items() if call[1] > oldest}


async def check_replacement(
    me: Member, topology: Topology, join: Sequence[str], hello: Hello, dialler: Dialler
) -> None:
    """Check that a node that founded its cluster alone may start with ``--replace``.

    Such a node has replaced nobody. The option may still be meant for another process of its
    machine. So the node starts if ``join`` leads to its own cluster, and waits if that is unknown.

    Raises:
        StrayCluster: its cluster has never had another node, or another cluster answers at an
            address of ``join``.
    """
    others = [address for address in join if address != me.address]
    if not others:
        return
    has_logged = False
    while topology.epoch != FOUNDING_EPOCH:
        greetings = [greet(address, hello, dialler) for address in others]
        answers = await asyncio.gather(*greetings, return_exceptions=True)
        clusters = {answer.cluster_id for answer in answers if isinstance(answer, Welcome)} - {""}
        if topology.cluster_id in clusters:
            return
        if clusters:
            break
        if any(node.address in others for node in topology.nodes):
            return
        if not has_logged:
            log.warning(
                "waiting for a node to tell whether this data directory belongs to its cluster",
                join=",".join(others),
                fix="correct --join; if this node replaces no other, remove --replace",
            )
            has_logged = True
        await asyncio.sleep(ASK_AGAIN_S)
    raise StrayCluster(
        f"this node cannot replace a node of the cluster at {','.join(join)}, because its data "
        f"directory holds a cluster of its own (id {topology.cluster_id}). Save any keys that you "
        "need with `kvstore dump FILE --data-dir DIR`, move the directory away, and run this "
        "command again"
    )
