"""The columns of the table: the ways in which a peer fails without closing its connections."""

import signal
from collections.abc import Callable
from math import inf
from typing import NamedTuple

from tests.stalls import disk, processes
from tests.stalls.network import Machine, Mark
from tests.stalls.processes import BREAK_TASKS, send_signal, start
from tests.stalls.site import BULK, SAMPLE, Site
from tests.stalls.verdicts import PAUSE_S_MAX

SLOW_TRANSFER_PAUSE_S_MAX = 25.0
"""Over a congested link, a step of a transfer may receive bytes for its whole timeout of 20 s. A
row sees only finished steps, and also pauses between its calls."""


class Fault(NamedTuple):
    cause: Callable[[Site], None]
    must_be_hidden: bool
    """Whether work must go on. Otherwise it may also wait or fail, if it says why."""
    had_effect: Callable[[Site], bool] = lambda site: site.network.has_hit_packets()
    """Called before the repair. A column fails if its fault has hit nothing."""
    transfer_pause_s_max: float = PAUSE_S_MAX
    durability: str = "os"
    """That of the clusters. Without fsyncs, the rows do not wait for each other's writes."""

    def pause_s_max(self, row):
        return self.transfer_pause_s_max if row.cluster in (BULK, SAMPLE) else row.pause_s_max


def freeze(_):
    send_signal(Machine.N3, signal.SIGSTOP)


def hand_over(site):
    """Make n3 hand over the slots that it leads. It keeps running, and keeps its connections."""

    def prefer_other_zone(cluster):
        zones = "--zone n1=near --zone n2=near --zone n3=far"
        site.run_command(f"rebalance {zones} --primary-zone near --url {site.admin_url(cluster)}")

    for cluster in site.clusters:  # in the background, so that the cells are observed meanwhile
        process = start(Machine.HEALTHY, site.setup_log, prefer_other_zone, cluster)
        site.exits.callback(site.wait_for_success, process)


def has_handed_over(site):
    return any(
        cluster.addresses[-1] not in site.routing_table(cluster).primaries
        for cluster in site.clusters
    )


def slow_node(site):
    site.network.slow_down(Mark.OF_N3, queues=1)


def slow_user(site):
    """Each row stands for another user, so the rows do not share a queue."""
    site.network.slow_down(Mark.OF_USER | Mark.TO_BUCKET, queues=1_000)


def break_user_connections(site):
    site.network.break_often(Mark.OF_USER)
    site.network.break_by_age(Mark.OF_USER)  # small calls never reach the limit in bytes


def disk_fault(sync_s):
    """Return the fault in which each fsync on n3's machine takes this long."""

    def cause(_):
        disk.sync_s.value = sync_s

    return Fault(
        cause, must_be_hidden=True, had_effect=lambda _: disk.has_delayed.value, durability="disk"
    )


def break_tasks(_):
    for machine in (Machine.N3, Machine.USER):
        send_signal(machine, BREAK_TASKS)


def repair(site):
    disk.sync_s.value = 0
    site.network.repair()
    send_signal(Machine.N3, signal.SIGCONT)


FAULTS = {
    "lost": Fault(lambda site: site.network.drop(Mark.OF_N3), must_be_hidden=True),
    "frozen": Fault(freeze, must_be_hidden=True, had_effect=lambda _: processes.is_any_stopped()),
    "one-way": Fault(lambda site: site.network.drop(Mark.TO_N3), must_be_hidden=True),
    "NAT timeout": Fault(lambda site: site.network.forget_connections(), must_be_hidden=True),
    "handover": Fault(hand_over, must_be_hidden=True, had_effect=has_handed_over),
    "slow disk": disk_fault(0.6),
    "hung disk": disk_fault(inf),
    "slow node": Fault(
        slow_node, must_be_hidden=False, transfer_pause_s_max=SLOW_TRANSFER_PAUSE_S_MAX
    ),
    "slow user": Fault(slow_user, must_be_hidden=False),
    "node breaks": Fault(lambda site: site.network.break_often(Mark.OF_N3), must_be_hidden=False),
    "user breaks": Fault(break_user_connections, must_be_hidden=False),
    "task dies": Fault(
        break_tasks, must_be_hidden=False, had_effect=lambda _: processes.has_broken_a_task.value
    ),
}
