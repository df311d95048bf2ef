"""`kvstore accept-loss`: recover slots that have permanently lost the majority of their copies.

The command asks every surviving node for its copies, and computes which slots can be recovered from
them (`replication.survivors`). It prints what may be missing, and changes nothing until the
operator confirms. Slots that have a quorum are not touched. If the command is interrupted, running
it again completes the recovery.
"""

import asyncio
import textwrap
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import Final, NamedTuple

import click

from kvstore.cli.admin import by_name, find_node, learn_routes
from kvstore.cli.confirmation import cluster_at, confirm
from kvstore.cli.help_layout import Command
from kvstore.cli.output import ExitStatus, cluster_options
from kvstore.client.address import parse_url
from kvstore.client.exchange import Broken, NotSent, Send
from kvstore.client.transport.streams import StreamTransport
from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.held_copies import Rescue
from kvstore.cluster.replication.survivors import plan_rescues
from kvstore.common.units import counted
from kvstore.errors import BadRequest, Unavailable
from kvstore.node.status.diagnosis.wording import join_names
from kvstore.wire.protocol import AcceptLoss, LossQuery, LossReply, RouteNode, Routes, Survivor

RESCUES_AT_ONCE: Final = 64
"""Number of slots recovered per request, which blocks the node for some tens of milliseconds."""

RECOVERY_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.5

MAY_BE_MISSING: Final = (
    "Writes to these slots that only the lost nodes had are gone, although they were "
    "acknowledged. If the node with the surviving copy was running and connected when the others "
    "failed, only the most recent writes are affected. Otherwise, all writes since it lost "
    "contact are gone. So a key may have an older value, a deleted key may be back, and a lock "
    "may be free while a program holds it."
)

MAY_SPLIT_TRANSACTIONS: Final = (
    "A transaction across slots may be left partly applied: its writes to these slots may be "
    "gone, while its writes to other slots stay, or the other way round. No key stays locked. "
    "Check the keys that your programs change together."
)


class Loss(NamedTuple):
    """The plan for recovering from the permanent loss of some nodes.

    ``rescues`` says how each affected slot is recovered. ``damaged`` lists the slots that cannot be
    recovered, because only damaged copies are left.
    """

    lost: list[NodeId]
    rescues: list[Rescue]
    damaged: list[int]

    @property
    def extent(self) -> tuple[list[NodeId], list[tuple[int, bool]]]:
        """A summary of this recovery plan, used to detect a change after the user confirmed it.

        The summary has the ids of the lost nodes, and a pair for each slot to recover: the slot's
        number, and whether the slot restarts empty because no copy is left.
        """
        return self.lost, [(order.slot, order.copy is None) for order in self.rescues]


class Survivors:
    """Plans and runs the recovery from a permanent loss of nodes, using the remaining nodes.

    Args:
        routes: The cluster's routing table.
        named: Names, addresses or ids of lost nodes.
        transport: Connects to the nodes. Its clock is that of the event loop.
        timeout: The timeout of each request, in seconds.

    Raises:
        BadRequest: A name is not in the cluster.
    """

    def __init__(
        self, routes: Routes, named: Iterable[str], transport: StreamTransport, timeout: float
    ) -> None:
        self.routes = routes
        self.lost = by_name({find_node(routes.nodes, name) for name in named})
        self.nodes = [node for node in by_name(routes.nodes) if node not in self.lost]
        self._transport = transport
        self._timeout = timeout
        self._ids = count(1)

    async def survey(self) -> Loss:
        """Ask all nodes which replicas they hold, and return a recovery plan. Nothing is changed.

        Raises:
            BadRequest: A node that was declared lost is still running, or no copy of the cluster's
                topology is left.
            Unavailable: A node that was not declared lost does not answer, or does not have the
                newest topology.
        """
        asked = [*self.lost, *self.nodes]
        replies = await asyncio.gather(*map(self._ask, asked))
        found: dict[NodeId, Survivor] = {}
        for node, reply in zip(asked, replies, strict=True):
            if isinstance(reply, LossReply) and reply.survivor and reply.survivor.node == node.id:
                found[node.id] = reply.survivor
        reached = {other for survivor in found.values() for other in survivor.reachable}
        if running := [node.name for node in self.lost if node.id in reached]:
            raise BadRequest(
                f"the cluster still reaches {join_names(running)}. Name only nodes that are down "
                "for good; you can omit nodes that have already been replaced"
            )
        if silent := [node.name for node in self.nodes if node.id not in found]:
            raise Unavailable(
                f"no answer from {join_names(silent)}. Every remaining node must answer, because "
                "it may have the newest copy. Start it, or name it if it is lost too"
            )
        if any(survivor.epoch != self.routes.epoch for survivor in found.values()):
            raise Unavailable("the nodes do not all know the newest topology yet; try again")
        copies = {node: survivor.copies for node, survivor in found.items()}
        system_slot = self.routes.slot_count
        rescues, damaged = plan_rescues(copies, system_slot + 1)
        if any(order.slot == system_slot and order.copy is None for order in rescues):
            raise BadRequest(
                "no copy of the cluster's topology is left. Save the keys with `kvstore dump "
                "--data-dir`, and load them into a new cluster"
            )
        members = {n for order in rescues if order.copy for n in order.copy.config.members}
        lost = members.difference(found).union(node.id for node in self.lost)
        return Loss(sorted(lost), rescues, damaged)

    async def accept(self, agreed: Loss) -> None:
        """Execute the recovery plan from `survey`, and wait until the slots are served.

        Raises:
            Unavailable: The cluster has changed since, or a node fails.
        """
        loss = await self.survey()
        if loss.extent != agreed.extent:
            raise Unavailable("the cluster has changed, so nothing was done: run the command again")
        for node in self.nodes:  # first, every node fences off the lost nodes
            await self._send_accept(node, AcceptLoss(loss.lost, []))
        for node in self.nodes:
            own = [order for order in loss.rescues if order.members[0] == node.id]
            for at in range(0, len(own), RESCUES_AT_ONCE):
                await self._send_accept(node, AcceptLoss(loss.lost, own[at : at + RESCUES_AT_ONCE]))
        await self._wait_served({order.slot for order in loss.rescues})

    async def _wait_served(self, waiting: set[int]) -> None:
        """Wait until each slot in ``waiting`` has a newly elected primary.

        That shows that the slot's recovered state has reached a quorum.
        """
        now = asyncio.get_running_loop().time
        until = now() + RECOVERY_TIMEOUT_S
        while True:
            for reply in await asyncio.gather(*map(self._ask, self.nodes)):
                if isinstance(reply, LossReply) and reply.survivor:
                    waiting.difference_update(reply.survivor.served)
            if not waiting:
                return
            if now() > until:
                slots_are = counted(len(waiting), "slot is", "slots are")
                raise Unavailable(f"{slots_are} not served yet: see kvstore status")
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _send_accept(self, node: RouteNode, accept: AcceptLoss) -> None:
        reply = await self._ask(node, accept)
        why = reply.refusal if isinstance(reply, LossReply) else reply
        if why:
            raise Unavailable(f"{node.name}: {why}. Run the command again to do the rest")

    async def _ask(self, node: RouteNode, accept: AcceptLoss | None = None) -> LossReply | str:
        """Send a `LossQuery` to a node, and return its reply or an error message.

        Without ``accept``, the node only reports its state. With ``accept``, the node accepts the
        loss of the listed nodes, and recovers the listed slots.
        """
        send = Send(node.address, LossQuery(next(self._ids), accept))
        until = asyncio.get_running_loop().time() + self._timeout
        (reply,) = await self._transport.exchange([send], until)
        if isinstance(reply, NotSent | Broken) and reply.is_denied:
            raise reply.auth_error(f"only an administrator may accept a loss: {reply.detail}")
        return reply if isinstance(reply, LossReply) else getattr(reply, "detail", "no answer")


@click.command(name="accept-loss", cls=Command, examples=["kvstore accept-loss n2 n3 --plan"])
@cluster_options
@click.argument("nodes", nargs=-1, metavar="[NODE]...")
@click.option(
    "--plan", "plan_only", is_flag=True, help="Show what may be lost, without changing anything."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def accept_loss(
    url: str, timeout: float, nodes: Sequence[str], plan_only: bool, yes: bool
) -> ExitStatus:
    """Declare NODEs permanently lost, and recover the slots that are left without a quorum.

    The slots are recovered from the remaining copies, so acknowledged writes may be lost. If a NODE
    can still be started, start it instead of running this command. You need not name nodes that
    have already been replaced. All other nodes must be running.
    """

    @asynccontextmanager
    async def connected() -> AsyncIterator[Survivors]:
        routes = await learn_routes(url, timeout)
        now = asyncio.get_running_loop().time
        credentials = parse_url(url).credentials
        transport = StreamTransport(connect_timeout=timeout, now=now, credentials=credentials)
        try:
            yield Survivors(routes, nodes, transport, timeout)
        finally:
            await transport.close()

    async def survey() -> tuple[Survivors, Loss]:
        async with connected() as survivors:
            return survivors, await survivors.survey()

    async def accept() -> None:
        async with connected() as survivors:
            await survivors.accept(loss)

    survivors, loss = asyncio.run(survey())
    for paragraph in _describe(loss, survivors):
        click.echo(textwrap.fill(paragraph, 100, subsequent_indent="  ", break_on_hyphens=False))
    if loss.rescues and not plan_only:
        target = cluster_at(survivors.routes.cluster_name, parse_url(url).seeds)
        refusal = "nothing was changed: add --yes to accept this"
        if not yes and not confirm("Accept this?", target, refusal=refusal):
            return ExitStatus.OK
        asyncio.run(accept())
        click.echo("These slots are served again.")
        if survivors.lost:
            names = join_names([node.name for node in survivors.lost])
            click.echo(f"They lack copies until you replace {names}: kvstore replace, or leave.")
    return ExitStatus.UNAVAILABLE if loss.damaged else ExitStatus.OK


def _describe(loss: Loss, survivors: Survivors) -> list[str]:
    """Return paragraphs that say which node's copy each slot will use, and what may be lost."""
    slot_count = survivors.routes.slot_count
    kept: defaultdict[NodeId | None, list[int]] = defaultdict(list)
    for order in loss.rescues:
        kept[order.members[0] if order.copy else None].append(order.slot)

    def listed(numbers: list[int]) -> str:
        return f"{len(numbers):,} of {counted(slot_count, 'slot')} ({_ranges(numbers)})"

    lines = []
    for node in survivors.nodes:
        if numbers := [number for number in kept[node.id] if number != slot_count]:
            lines.append(f"The copy on {node.name} will be used for {listed(numbers)}.")
        if slot_count in kept[node.id]:
            lines.append(f"The copy on {node.name} will be used for the topology and the tokens.")
    if lines:
        lines.append(MAY_BE_MISSING)
    if kept[None]:
        whose = "ITS" if len(kept[None]) == 1 else "THEIR"
        lines.append(f"No copy is left of {listed(kept[None])}. ALL {whose} KEYS ARE LOST.")
    if loss.rescues:
        lines.append(MAY_SPLIT_TRANSACTIONS)
    if loss.rescues and survivors.lost:
        lines.append(
            "The lost disks can never rejoin the cluster. Keep their machines switched off."
        )
    elif loss.rescues and loss.lost:  # their machines may now run the new nodes
        lines.append("The old disks of the replaced nodes can never rejoin the cluster.")
    if loss.damaged:
        they_stay = "it stays" if len(loss.damaged) == 1 else "they stay"
        lines.append(
            f"Only damaged copies are left of {listed(loss.damaged)}, so {they_stay} stopped. "
            "`kvstore dump --data-dir --even-lost` saves what can be read."
        )
    return lines or ["Every slot has a quorum among the remaining nodes: nothing is lost."]


def _ranges(numbers: Sequence[int]) -> str:
    """Format ascending numbers as a list of ranges.

    >>> _ranges([1, 4, 5, 6, 9])
    '1, 4-6, 9'
    """
    given = set(numbers)
    firsts = [number for number in numbers if number - 1 not in given]
    lasts = [number for number in numbers if number + 1 not in given]
    return ", ".join(f"{a}-{b}" if a < b else f"{a}" for a, b in zip(firsts, lasts, strict=True))
