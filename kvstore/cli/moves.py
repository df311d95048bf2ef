"""Slots that are moving between nodes, summed over the reports of their primaries."""

from collections.abc import Sequence
from typing import NamedTuple

import click

from kvstore.cli.admin import ask_nodes, report_of
from kvstore.cli.output import print_columns, print_json
from kvstore.common.units import counted, human_bytes
from kvstore.errors import Unavailable
from kvstore.node.status.cluster_report import NodeRow
from kvstore.node.status.diagnosis.wording import join_names
from kvstore.node.status.placement_records import MovesReport, MovesStatus, total_moves
from kvstore.wire.protocol import RouteNode


class Moves(NamedTuple):
    """The progress of the slots that are moving between nodes, as reported by the nodes."""

    nodes: list[MovesStatus]
    unknown: tuple[str, ...] = ()
    """The nodes that did not answer, and are not known to be down or to have finished."""

    @property
    def total(self) -> MovesReport:
        """The moves of all nodes together."""
        return total_moves(self.nodes)

    @property
    def waits_for_nodes(self) -> bool:
        """Whether `total`, the cluster-wide count of moving slots, may still be incomplete.

        After a topology change, each node counts which of its slots must move. This is True until
        all running nodes have answered, report the same topology version, and have finished
        counting.
        """
        epochs = {node.epoch for node in self.nodes}
        return bool(self.unknown) or len(epochs) != 1 or not all(n.placed for n in self.nodes)

    @property
    def no_answer(self) -> str:
        """A sentence about the nodes that did not answer, or an empty string."""
        if not self.unknown:
            return ""
        return f"no answer over HTTP from {join_names(self.unknown)}, where slots may be moving"

    @property
    def waiting(self) -> str:
        """The clause of `summary` that names the nodes for which slot moves are waiting.

        An example is ", some wait for n2". The clause is empty if no move is waiting.
        """
        names = {name for node in self.nodes for move in node.moves for name in move.waits_for}
        return f", some wait for {', '.join(sorted(names))}" if names else ""

    @property
    def reason(self) -> str:
        """Why slots are moving, such as "copies go to n4". Empty if no move was reported."""
        moves = [move for node in self.nodes for move in node.moves]
        receivers = {name for move in moves for name in set(move.wanted).difference(move.members)}
        leavers = {name for move in moves for name in set(move.members).difference(move.wanted)}
        reasons = [f"copies go to {', '.join(sorted(receivers))}"] if receivers else []
        reasons += [f"copies leave {', '.join(sorted(leavers))}"] if leavers else []
        if moves and not reasons:
            return "primaries move to other nodes"
        return "; ".join(reasons)

    @property
    def summary(self) -> str:
        """What is left to move, and how long it will take, in one line."""
        if not self.nodes:
            return "no node answers over HTTP"
        total = self.total
        bytes_left = sum(node.copies_bytes for node in self.nodes)
        if not total.slots:
            if self.unknown:
                return self.no_answer
            if self.waits_for_nodes:
                return "the nodes are still working out what to move"
            return "all slots are on the right nodes"
        time_left = "time left is not known yet"
        if total.paused:
            time_left = "paused until kvstore rebalance --resume"
        elif total.seconds_left is not None:
            time_left = f"about {total.seconds_left:,.0f} s left"
            if total.sent_bytes_per_s:
                time_left += f" at {human_bytes(total.sent_bytes_per_s)}/s"
        count = counted(total.slots, "slot", commas=False)
        slots = f"{'at least ' if self.waits_for_nodes else ''}{count} to go"
        known = f"{slots}, {human_bytes(bytes_left)}, {time_left}{self.waiting}"
        return f"{known}; {self.no_answer}" if self.unknown else known

    def show(self, output: str) -> None:
        """Print what every node is moving, in the format of ``--output``."""
        if output == "json":
            print_json(self.nodes)
            if self.unknown:
                click.echo(self.no_answer, err=True)
            return
        click.echo(self.summary)
        if self.reason:
            click.echo(f"reason  {self.reason}")
        for name in sorted({name for node in self.nodes for name in node.slow_nodes}):
            click.echo(f"{name} has been slow, so other nodes lead its slots: see `kvstore status`")
        click.echo()
        rows = [
            (n.node, n.slots, n.copies, human_bytes(n.copies_bytes), n.done_total)
            for n in self.nodes
        ]
        print_columns(["primary", "slots left", "copies left", "bytes left", "slots moved"], rows)


async def moves_of(nodes: Sequence[RouteNode | NodeRow], timeout: float) -> Moves:
    """Fetch the status of slot moves from these nodes."""
    found, unknown = await ask_nodes(nodes, "/v1/cluster/moves", MovesStatus, timeout)
    finished: set[str] = set()
    if found and unknown:  # the other nodes may reach a node that this command cannot reach
        epoch = max(status.epoch for status in found.values())
        finished = await _finished([node for node in nodes if node.id in found], epoch, timeout)
    return Moves(list(found.values()), tuple(name for name in unknown if name not in finished))


async def _finished(asked: Sequence[RouteNode | NodeRow], epoch: int, timeout: float) -> set[str]:
    """Return the names of the nodes that have finished their slot moves for topology ``epoch``.

    This is read from a cluster status report, fetched from one of the nodes in ``asked``. If none
    of them provides a report, the result is empty.
    """
    try:
        report = await report_of(asked, timeout)
    except Unavailable:
        return set()
    return {
        node.name
        for node in report.nodes
        if node.figures is not None and not node.figures.slots_moving and node.placed_epoch == epoch
    }
