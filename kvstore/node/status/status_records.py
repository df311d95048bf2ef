"""The records in which a node reports on itself and its cluster.

`status_board.StatusBoard` makes them. HTTP sends them as JSON, and the command line reads them.
"""

import re
from typing import Final

import msgspec

_NUMBER: Final = re.compile("([0-9]+)")


def name_order(name: str) -> list[str | int]:
    """Return a sort key that compares the numbers in names as numbers: n2 before n10."""
    return [int(part) if at % 2 else part for at, part in enumerate(_NUMBER.split(name))]


class MemberStatus(msgspec.Struct, frozen=True):
    """The status of one node of the cluster, as seen by the node that reports it.

    ``since_ms`` is how long the node has been in its current ``state``.
    """

    id: int
    name: str
    address: str
    http_address: str
    zone: str
    state: str
    since_ms: int
    slots_led: int
    slots_held: int
    leaving: bool = False
    away: bool = False
    """Dead for long: other nodes hold its slots until it is back."""
    given_up: bool = False
    """An operator has accepted its loss, so it must not come back."""


ARRIVAL_MS: Final = 10_000
"""A node that has started, returned or joined may take so long to connect to the others and to
learn which node leads each slot. That is normal, and no problem to report."""


class SlotStatus(msgspec.Struct, frozen=True):
    """A slot's primary and the nodes that replicate it, as reported by one node.

    ``role``, ``ballot``, ``sequence`` and ``committed`` describe the reporting node's own replica.
    ``owners`` are the nodes that the slot is assigned to. They differ from ``members`` while the
    slot moves, and a node without a replica knows only them.
    """

    slot: int
    members: list[str]
    learners: list[str]
    primary: str | None
    role: str
    ballot: str
    sequence: int
    committed: int | None
    owners: list[str] = []


FULL: Final = "full"
SPENT: Final = "spent"
"""States of a full disk: only the reserve is left, or not even half of it."""


class BlockedKeys(msgspec.Struct, frozen=True):
    """Keys that cross-slot transactions have kept locked for over a second.

    Attributes:
        home: The slot that coordinates these transactions.
        slots: The slots that contain the locked keys.
        keys: The number of locked keys.
        age_ms: The age of the oldest lock.
        members: The number of nodes that replicate the slot ``home``.
        unreachable: The names of those of them that the reporting node cannot reach.
    """

    home: int
    slots: list[int]
    keys: int
    age_ms: int
    members: int
    unreachable: list[str]


class TransactionStatus(msgspec.Struct, frozen=True):
    """Counters and blocked keys of cross-slot transactions, for the slots that one node leads."""

    committed_total: int = 0
    conflicts_total: int = 0
    aborted_total: int = 0
    lock_waits_total: int = 0
    intents: int = 0
    blocked: list[BlockedKeys] = []


class BackupPoint(msgspec.Struct, frozen=True):
    """The newest point of continuous backups (`kvstore.node.backup_times`).

    Attributes:
        taken_ms: Its Unix time, or the time at which the backups were stopped on purpose.
        every_ms: The interval between points; 0 if the backups were stopped on purpose.
        age_ms: The time since ``taken_ms``, by the node's clock.
    """

    taken_ms: int
    every_ms: int
    age_ms: int


class SlowNode(msgspec.Struct, frozen=True):
    """A node that leads last (rule 38 of `protocol.md`).

    Attributes:
        cause: What is or was slow: "disk" or "links".
        left_ms: The time until it gets its slots back, if it is fast from now on.
    """

    name: str
    cause: str
    left_ms: int


class NodeStatus(msgspec.Struct, frozen=True):
    """One node's status: readiness, problems, resource usage and counters.

    Fields that end in ``_total`` count from the start of the node.
    """

    id: int
    name: str
    version: str
    ready: bool
    not_ready_reason: str
    uptime_ms: int
    keys_estimate: int
    disk_bytes: int
    memory_bytes: int
    slots_led: int
    slots_held: int
    requests_in_flight: int
    reads_total: int
    writes_total: int
    syncs_total: int
    sync_ms_mean: float
    problems: list[str]
    disk_free_bytes: int = 0
    disk_total_bytes: int = 0
    disk_path: str = ""
    """The data directory."""
    disk_state: str = ""
    """`FULL`, `SPENT`, or empty while there is room."""
    scrub_bytes_total: int = 0
    """Data compared with other copies (rule 18 of `protocol.md`)."""
    scrub_passes_total: int = 0
    damage_found_total: int = 0
    damaged_copies: int = 0
    repaired_total: int = 0
    slots_moving: int = 0
    """Slots led by this node that are not where the topology wants them."""
    copied_bytes_total: int = 0
    """Data sent to new members of slots (rule 13 of `protocol.md`)."""
    slots_short: int = 0
    """Slots led by this node with fewer reachable copies than there should be."""
    peer_sent_bytes_total: int = 0
    """Data sent to other nodes, without gossip."""
    watches: int = 0
    loop_stalls_total: int = 0
    """See `status.loop_stalls`."""
    loop_stall_longest_ms: float = 0.0
    certificate_days: float | None = None
    """Until the node's certificate expires, or its authority if that is sooner; None without."""
    authority_days: float | None = None
    tokens_expiring: int = 0
    """Access tokens that expire soon (`security.expiry`)."""
    refused_certificates: list[str] = []
    """The addresses of nodes to which this one cannot connect because of a certificate."""
    insecure: bool = False
    """Whether the node lets in callers without TLS and without a token (``--insecure``)."""
    backup_ms: int = 0
    """When the newest complete backup was taken, in Unix milliseconds; 0: none is known."""
    backup_begun_ms: int = 0
    """When the newest backup began, complete or not."""
    backup_point: BackupPoint | None = None
    backup_rounds: dict[str, BackupPoint] = {}
    """The last round of each recent continuous backup, by the point id of its newest base."""
    keys_exact: bool = True
    """Whether `keys_estimate` is right within a percent."""
    advice: list[str] = []
    """What an operator should do in time, although nothing is wrong yet (`status.diagnosis`)."""
    trusted_authorities: list[str] = []
    """Fingerprints of the authorities that the node trusts; empty without certificates."""
    signing_authorities: list[str] = []
    """Fingerprints of the authorities above the node's own certificate."""
    transactions: TransactionStatus = msgspec.field(default_factory=TransactionStatus)
    expected_by: list[str] = []
    """The names of the nodes of another cluster that expect a member at this node's address."""
    may_be_stray: bool = False
    """Whether this node may have lost its disk in that cluster (`membership.other_clusters`)."""
    displaced_peers: list[str] = []
    """The names of the members at whose address a node of another cluster answers."""
    congested_peers: list[str] = []
    """The names of the nodes to which this node's link is congested (`ports.congestion`)."""
    sync_ms_recent: float = 0.0
    """The time of the last or running fsync."""
    slow_nodes: list[SlowNode] = []
    """The nodes to which this node hands no slots, because they are or were slow."""
    cpu_refusals_total: int = 0
    """Requests that were refused for lack of CPU time (`ports.quota`)."""
    stopping: bool = False
    """Whether the node was told to stop. It may still serve, as during ``--stop-delay-s``."""
    lacks_cpu: bool = False
    """Whether the quota has refused a request lately, or the event loop was late for seconds."""
    backlog_percent: int = 0
    """The backlog of compactions, while it is large enough to limit the rate of writes."""
    ordered_index: str = ""
    """The state of the ordered index (`indexer.IndexStatus`)."""
    ordered_index_share: float = 0.0
    """The share of that index that is built, from 0 to 1."""
