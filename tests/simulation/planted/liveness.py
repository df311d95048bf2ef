"""Bugs that wait for a faulty node until its repair, so that only the liveness phase notices."""

from typing import Any

import pytest

from kvstore.cluster.replication.messages import Step
from kvstore.cluster.replication.steps import Inquire, StepBody
from kvstore.cluster.transactions.delivery import Delivery
from tests.simulation.planted.registry import Search, plant

DAY_S = 86_400


@plant(Search.LIVENESS)
def watch_ignores_silence(patch: pytest.MonkeyPatch) -> None:
    """A watch keeps its connection to a node that sends no heartbeats."""
    patch.setattr("kvstore.client.watch.session.HEARTBEAT_TIMEOUT_S", DAY_S)


@plant(Search.LIVENESS)
def link_without_ack_timeout(patch: pytest.MonkeyPatch) -> None:
    """A node keeps a link whose packets are lost, while gossip reaches the peer through others."""
    patch.setattr("kvstore.node.ports.peers.UNACKNOWLEDGED_MS_MAX", 1_000 * DAY_S)


@plant(Search.LIVENESS)
def inquiry_to_the_old_primary(patch: pytest.MonkeyPatch) -> None:
    """R28: a participant asks the node that coordinated, and not the home's present primary."""
    send = Delivery.send

    def bad(delivery: Any, slot: int, body: StepBody) -> None:
        others = delivery._host.connectivity.joined.keys() - {delivery._ctx.me}
        if type(body) is Inquire and body.id.ballot.node in others:
            delivery._ctx.out.send[body.id.ballot.node].append(Step(slot, body))
        else:
            send(delivery, slot, body)

    patch.setattr(Delivery, "send", bad)
