"""What a seed draws: the cluster, its speed, the work of its clients, and the time of each fault.

A plan is data and is drawn completely before anything runs. So parts of it can be left out, which
makes a failing seed small (`tests.simulation.search.shrink`). During the run, each part has its own
generator (`rng_of`), so that leaving one out changes nothing about the others.

Each seed has only some kinds of faults and operations (*swarm testing*, Groce et al., ISSTA 2012: a
run with every fault hides what a run with few would show). It also reduces sizes of the production
code so that rare paths are taken (FoundationDB's "buggify").
"""

from dataclasses import dataclass, fields, replace
from math import inf
from random import Random
from typing import NamedTuple

from tests.simulation.workloads.phantoms import COMPETING, ROOTS

KINDS = (
    *("put", "get", "get", "incr", "delete", "cas", "absent", "ttl"),
    *("touch", "batch", "many", "scan", "bulk"),
)
PROCESS_FAULTS = ("kill", "power", "blackout", "pause", "stop")
NETWORK_FAULTS = ("cut", "bridge", "break", "slow")
CLOCK_FAULTS = ("jump",)
DISK_FAULTS = ("wipe", "syncfail", "rot", "full", "slowdisk")
MEMBER_FAULTS = ("join", "leave", "weigh", "replicate", "pace")
FAULTS = PROCESS_FAULTS + NETWORK_FAULTS + CLOCK_FAULTS + DISK_FAULTS + MEMBER_FAULTS
LATER_FAULTS = (
    ("later", ("writefail", "duel")),
    ("latest", ("doubt",)),
    ("copies", ("oldcopy",)),
    ("snapshots", ("snapshot",)),
    ("silence", ("deafnode", "deafclient")),
    ("erasing", ("erase",)),
)
"""These have generators of their own, so that older seeds stay as they were apart from them."""

TRANSACTION_KINDS = (
    *("span", "span", "transact", "transact", "snapshot", "bank", "bank"),
    *("get", "put", "delete", "ttl", "scan", "many"),
)
STEPS = ("Lock", "Vote", "Finish", "Finished", "Inquire")
FAULTS_AT_STEPS = (
    *("kill", "power", "blackout", "pause", "stop", "renew", "backup", "backup"),
    *("cut", "cut", "duel", "break", "slow", "jump", "full", "slowdisk", "rot", "wipe"),
    *("join", "leave", "weigh"),
)
TRANSACTIONS_SHARE = 0.85
OVERLOAD_SHARE = 0.5
SCANS_SHARE = 0.3
PHANTOMS_SHARE = 0.35
"""Shares of the seeds with transactions; see `_with_overload` and `_with_scans`."""

LADDERS_SHARE = 0.7
"""Share of the seeds with phantom workloads across slots; see `_with_ladders`."""

INDEX_SHARE = 0.8
"""Share of the seeds with transactions in which nodes have an ordered index."""

ONE_NODE_SHARE = 0.12
"""Share of the seeds with transactions whose cluster begins with one node (R36)."""

TABLES_SHARE = 0.15
LIVENESS_SHARE = 0.3
LASTING_FAULTS = (
    *("kill", "freeze", "lose", "cut from all"),
    *("cut from nodes", "cut from some nodes", "cut from some nodes", "cut from clients"),
)

OTHER_COPIES_SHARE = 0.3
READ_WAITS_SHARE = 0.25
WRONG_CLOCK_SHARE = 0.2
LONG_TTL_S = 3_600.0
SLOW_SHARE = 0.15
SYNCS_A_JOB = 40
BYTES_A_JOB = 500_000
"""What a job may have to wait for: a contested election, a small copy, and a repeated commit."""

LATER_SHARE = 0.15
CROWDED_SHARE = 0.15
ROOMY_LOGS_SHARE = 0.75
LATER_FAULTS_A_ROUND = 1.0

CHAOS_S = (8.0, 15.0, 15.0, 40.0)
OPERATIONS = (15, 40, 80)
"""Short runs: in the same CPU time, many of them see more kinds of trouble than a few long
ones, and a person can read the log of one."""

BUSY_S = 1.0
BUSY_SHARE = 0.8
"""Share of the faults of a round that come within `BUSY_S` of its beginning."""


class Fault(NamedTuple):
    """A fault, or a command of the operator."""

    at: float
    """When it happens, in seconds of chaos."""
    kind: str
    number: int
    """Names its generator (`rng_of`)."""
    step: str = ""
    """If set, the fault waits until a transaction sends this step, and hits one end of it."""


class TransactionWork(NamedTuple):
    """The workload clients that use transactions across slots (`workloads/across_slots.py`)."""

    workload_clients: int
    keys: int
    kinds: tuple[str, ...]
    step_fault_chance: float
    """Probability that a step is lost, late or duplicated."""
    is_contended: bool
    """The workload clients begin each round at the same moment, and do not pause."""
    root: str = ""
    """The prefix of the workloads of `tests.simulation.workloads.phantoms`, if `kinds` has any."""


class LastingFault(NamedTuple):
    """The fault of one node in the liveness phase (`tests.simulation.faults.minority`)."""

    kind: str
    ways: str = "both"
    """What a cut drops: "in", "out" or "both"."""


class LivenessPlan(NamedTuple):
    """The liveness phase (`tests.simulation.checkers.liveness`)."""

    faults: tuple[LastingFault, ...]
    """One for each faulty node. Those beyond a minority of the cluster are left out."""
    is_busy: bool
    """Whether a client starts work all the time, also when the faults begin."""
    step: str
    """In a busy run, the faults begin at this step of a transaction, and hit one end of it."""
    idle_seconds: float
    """Time from the faults until the idle client and the new client begin to work."""


class Speeds(NamedTuple):
    """Lasting slowness of one node, or of all (`tests.simulation.faults.slowness`)."""

    sync_seconds: float
    bytes_per_s: float
    on_all: bool

    @property
    def allowance_s(self) -> float:
        """The time that is added to each limit on progress."""
        return SYNCS_A_JOB * self.sync_seconds + BYTES_A_JOB / self.bytes_per_s


class Limits(NamedTuple):
    """Limits of a coordinating node that a few workload clients can reach (R22, R24)."""

    votes: int
    waiting_calls: int
    in_order_slots: int


class StampKnobs(NamedTuple):
    """How soon a node forgets a stamp, and how far apart a scan reads its slots (R47, R48)."""

    journal_bytes: int
    groups: int
    source_pause_s: float
    """If not 0, a merge asks one node after the other, with this pause."""


class IndexKnobs(NamedTuple):
    """When the ordered index starts, how quickly it is built, and which pages it serves."""

    pages_to_start: int
    bytes_per_ms: int
    keys_per_slot: int
    discard_chance: float
    """How likely each look is to discard a ready index, so that faults meet a build."""


class Knobs(NamedTuple):
    """Sizes of the production code, small enough to be reached (`knobs.py`)."""

    slow: int
    """Factor for the timers of ticks and of the failure detector."""
    log_entries: int
    log_step: int
    chunk_rows: int
    """Rows in a page of a whole copy."""
    retried: int
    """Retries after which a primary takes a new ballot (R5)."""
    scrub_bytes_per_s: int
    crowded: bool
    """One write at a time fills a slot, and clients have no credit for retries."""
    tight_logs: bool = False
    """Writes trim a long log as soon as it is longer than a short one (R20)."""
    log_entries_min: int = 0
    """Of all slots together."""
    log_bytes: int = 0
    log_minutes: float = 0
    log_page_bytes: int = 131_072
    limits: Limits | None = None
    small_steps: bool = False
    """A merge covers two slots, and a step of a validation reads the log of one slot (R33)."""
    stamps: StampKnobs | None = None
    index: IndexKnobs | None = None
    """Without these, no node serves enough pages to start its ordered index."""


@dataclass(frozen=True)
class Plan:
    """Everything that a seed draws. It is printed with a failure."""

    nodes: int
    delay_seconds: float
    slow_chance: float
    sync_seconds: float
    slow_sync_chance: float
    skew_seconds: float
    """Largest difference between two wall clocks."""
    callers: int
    workload_clients: int
    observers: int
    round_seconds: float
    """All workload clients work at the beginning of a round, when most faults happen, and rest
    afterwards."""
    burst_operations: int
    """Average number of operations before a workload client rests."""
    pause_seconds: float
    timeout_s: float
    """Time limit of a client's call; short ones leave outcomes unknown."""
    keys: int
    kinds: tuple[str, ...]
    chaos_seconds: float
    balanced: bool
    """Clients ask any node, as behind a load balancer."""
    knobs: Knobs
    faults: tuple[Fault, ...]
    transactions: TransactionWork | None = None
    liveness: LivenessPlan | None = None
    copies: int = 3
    speeds: Speeds | None = None
    read_seconds: float = 0.0
    """Time for which each read of a record blocks a node."""
    snapshot_reads: bool = False
    leaps_s: tuple[int, ...] = ()
    """The errors that the fault "leap" gives to one machine's clock; see `with_wrong_clock`."""
    tables: bool = False

    def __str__(self) -> str:
        parts = [f"{f.name}={getattr(self, f.name)!r}" for f in fields(self) if f.name != "faults"]
        kinds = sorted({fault.kind for fault in self.faults})
        return f"{len(self.faults)} faults ({' '.join(kinds)}), {', '.join(parts)}"


def rng_of(seed: int, *part: object) -> Random:
    """Return the generator of one part of a simulation."""
    return Random(f"{seed} {' '.join(map(str, part))}")


def draw_plan(seed: int) -> Plan:
    """Draw the plan of a seed, without transactions across slots."""
    rng = rng_of(seed, "plan")
    kinds = tuple(kind for kind in KINDS if rng.random() < 0.6) or ("put", "get")
    share = rng.choice((0.15, 0.4))
    allowed = tuple(fault for fault in FAULTS if rng.random() < share) or ("kill",)
    chaos_seconds = rng.choice(CHAOS_S)
    round_seconds = rng.choice((3.0, 6.0, 12.0))
    faults_a_round = rng.choice((0.7, 2.0, 4.0))
    workload_clients = rng.choice((1, 1, 2, 4))
    callers = rng.choice((1, 2, 3))
    operations = rng.choice(OPERATIONS)
    later = {name: rng_of(seed, name) for name, _ in LATER_FAULTS}
    burst = operations * round_seconds / (chaos_seconds * workload_clients * callers)
    plan = Plan(
        nodes=rng.choice((3, 3, 3, 4, 5)),
        delay_seconds=rng.choice((0.0001, 0.0005, 0.003)),
        slow_chance=rng.choice((0.0, 0.01, 0.05)),
        sync_seconds=rng.choice((0.0002, 0.001, 0.005)),
        slow_sync_chance=rng.choice((0.0, 0.02)),
        skew_seconds=rng.choice((2.0, 2.0, 7_200.0)),
        callers=callers,
        workload_clients=workload_clients,
        observers=rng.choice((0, 0, 1)),
        round_seconds=round_seconds,
        burst_operations=max(2, round(burst)),
        pause_seconds=rng.choice((0.001, 0.01, 0.1)),
        timeout_s=rng.choice((0.2, 1.0, 5.0)),
        keys=rng.choice((1, 2, 4)),
        kinds=kinds,
        chaos_seconds=chaos_seconds,
        balanced=later["later"].random() < 0.2,
        knobs=_draw_knobs(rng, allowed, crowded=rng_of(seed, "crowd").random() < CROWDED_SHARE),
        faults=_with_later(
            _draw_faults(rng, allowed, chaos_seconds, round_seconds, faults_a_round),
            later,
            chaos_seconds,
            round_seconds,
        ),
    )
    # A wrong repetition after a lost answer shows only if nodes forward it, or if the slot is full.
    kinds = {fault.kind for fault in plan.faults}
    logs = rng_of(seed, "key logs")
    knobs = plan.knobs._replace(
        crowded=plan.knobs.crowded or "deafclient" in kinds,
        tight_logs=logs.random() >= ROOMY_LOGS_SHARE,
        log_entries_min=logs.choice((0, 0, 100)),
        log_bytes=logs.choice((0, 2_000, 1 << 20, 1 << 20)),
        log_minutes=logs.choice((0, 0.05, 10, 10)),
        log_page_bytes=logs.choice((1, 200, 131_072)),
    )
    return replace(
        plan,
        balanced=plan.balanced or "deafnode" in kinds,
        knobs=knobs,
    )


def draw_whole_plan(seed: int) -> Plan:
    """Draw the plan that `make simulate` runs: most seeds add transactions across slots."""
    plan, rng = draw_plan(seed), rng_of(seed, "transactions")
    if rng.random() >= TRANSACTIONS_SHARE:
        return plan
    kinds = [kind for kind in TRANSACTION_KINDS if rng.random() < 0.7]
    work = TransactionWork(
        workload_clients=rng.choice((2, 3, 4)),
        keys=rng.choice((2, 3, 4)),
        kinds=(rng.choice(("span", "transact", "bank")), *kinds),
        step_fault_chance=rng.choice((0.0, 0.05, 0.2)),
        is_contended=rng.random() < 0.7,
    )
    allowed = ("backup", *(fault for fault in FAULTS_AT_STEPS if rng.random() < 0.25))
    more = _draw_faults(rng, allowed, plan.chaos_seconds, plan.round_seconds, rng.choice((2, 5)))
    if work.is_contended:  # their work is over early in each round
        more = tuple(f._replace(at=f.at - 0.9 * (f.at % plan.round_seconds)) for f in more)
    at_steps = [
        Fault(fault.at, fault.kind, len(plan.faults) + n, rng.choice(STEPS))
        for n, fault in enumerate(more)
    ]
    knobs = plan.knobs._replace(scrub_bytes_per_s=131_072) if "rot" in allowed else plan.knobs
    faults = tuple(sorted((*plan.faults, *at_steps)))
    plan = replace(plan, transactions=work, faults=faults, knobs=knobs)
    plan = _with_index(plan, rng_of(seed, "index"))
    plan = _with_one_node(plan, rng_of(seed, "one node"))
    plan = _with_ladders(_with_scans(plan, rng_of(seed, "scans")), rng_of(seed, "ladder workload"))
    return _with_overload(plan, rng_of(seed, "overload"))


def with_liveness(seed: int, plan: Plan) -> Plan:
    """In some seeds, add a liveness phase. Everything before it stays as it is."""
    rng = rng_of(seed, "lasting faults")
    if rng.random() >= LIVENESS_SHARE or plan.nodes < 3:
        return plan
    return replace(plan, liveness=_draw_liveness(rng))


def with_copies(seed: int, plan: Plan) -> Plan:
    """In some seeds, found the cluster with another number of copies than three."""
    rng = rng_of(seed, "number of copies")
    if rng.random() >= OTHER_COPIES_SHARE or plan.nodes == 1:
        return plan
    copies = rng.choice((1, 2, 4, 5))
    return replace(plan, copies=copies, nodes=max(plan.nodes, copies))


def with_tables(seed: int, plan: Plan, share: float = TABLES_SHARE) -> Plan:
    """In some seeds, add the workload of tables."""
    if plan.speeds or rng_of(seed, "table workload").random() >= share:
        return plan
    return replace(plan, tables=True)


def with_speeds(seed: int, plan: Plan) -> Plan:
    """In some seeds, make disks or links slow for good. These seeds all have a liveness phase."""
    rng = rng_of(seed, "speeds")
    if rng.random() >= SLOW_SHARE:
        return plan
    slow = rng.choice(("disk", "disk", "link", "both"))
    speeds = Speeds(
        sync_seconds=0.0 if slow == "link" else rng.choice((0.3, 0.6, 0.6, 2.0, 5.0)),
        bytes_per_s=inf if slow == "disk" else rng.choice((125_000, 125_000, 1_250_000)),
        on_all=rng.random() < 0.5,
    )
    if speeds.sync_seconds:
        # Tiny limits would multiply the fsyncs of a job: a page for each row, an election after two
        # retries, one transaction at a time, a retry that outlives the key log. Slow timers save
        # CPU time in these long runs.
        knobs = plan.knobs._replace(chunk_rows=128, retried=1_024, limits=None, slow=4)
        plan = replace(plan, knobs=knobs._replace(log_entries=256, log_step=64))
    return replace(plan, speeds=speeds, liveness=plan.liveness or _draw_liveness(rng))


def with_read_waits(seed: int, plan: Plan) -> Plan:
    """In some seeds, let reads wait for the disk, so that a slice ends after nine, two or one.

    These seeds also have snapshot reads, which such slices must not tear.
    """
    rng = rng_of(seed, "read waits")
    if rng.random() >= READ_WAITS_SHARE:
        return plan
    return replace(plan, read_seconds=rng.choice((0.0005, 0.0025, 0.005)), snapshot_reads=True)


def _draw_liveness(rng: Random) -> LivenessPlan:
    faults = tuple(
        LastingFault(rng.choice(LASTING_FAULTS), rng.choice(("in", "out", "both")))
        for _ in range(rng.choice((1, 2, 2)))
    )
    return LivenessPlan(
        faults,
        is_busy=rng.random() < 0.7,
        step=rng.choice(("Lock", "Vote", "Finish", "Finished")),
        idle_seconds=rng.choice((0.01, 1.0, 4.0, 11.0)),
    )


def _with_index(plan: Plan, rng: Random) -> Plan:
    """In most seeds, let nodes have an ordered index: from their start, or after some pages."""
    if rng.random() >= INDEX_SHARE:
        return plan
    index = IndexKnobs(
        pages_to_start=rng.choice((0, 0, 3, 20)),
        bytes_per_ms=rng.choice((1, 1, 1_000)),
        keys_per_slot=rng.choice((1, 2, 100)),
        discard_chance=rng.choice((0.0, 0.0, 0.05, 0.5)),
    )
    return replace(plan, knobs=plan.knobs._replace(index=index))


def _with_one_node(plan: Plan, rng: Random) -> Plan:
    """In some seeds, begin with one node. It loses power during commits, and others may join."""
    if rng.random() >= ONE_NODE_SHARE:
        return plan
    kinds = rng.choice((("power",), ("power", "join")))
    rounds = range(0, int(plan.chaos_seconds), int(plan.round_seconds))
    more = [
        Fault(at, rng.choice(kinds), len(plan.faults) + n, step="Lock")
        for n, at in enumerate(rounds)
    ]
    return replace(plan, nodes=1, faults=tuple(sorted((*plan.faults, *more))))


def _with_scans(plan: Plan, rng: Random) -> Plan:
    """In some seeds, add scans to the history, or replace most work by the phantom workloads."""
    work = plan.transactions
    assert work is not None
    plan = replace(plan, knobs=plan.knobs._replace(small_steps=rng.random() < 0.3))
    chance = rng.random()
    if chance < SCANS_SHARE:
        work = work._replace(kinds=(*work.kinds, *("range",) * 4, "scan"))
    elif chance < SCANS_SHARE + PHANTOMS_SHARE:
        workloads = rng.sample(COMPETING, 2)  # few, so that the workload clients meet
        (root,) = rng.choices(ROOTS, weights=(1, 3))
        work = work._replace(kinds=(work.kinds[0], *workloads * 5), root=root, is_contended=True)
        # Competing transactions of one client wait for each other. Fewer plain operations
        # pay for the additional clients.
        plan = replace(plan, callers=3, workload_clients=1, burst_operations=2)
    return replace(plan, transactions=work)


def _with_ladders(plan: Plan, rng: Random) -> Plan:
    """In some seeds, add the workload for stamps, and let the nodes forget them soon."""
    work = plan.transactions
    assert work is not None
    if work.root != ROOTS[1] or rng.random() >= LADDERS_SHARE:
        return plan
    journal_bytes, groups = rng.choice(((1 << 20, 128), (1 << 20, 1), (1 << 20, 2), (100, 128)))
    stamps = StampKnobs(journal_bytes, groups, source_pause_s=rng.choice((0.0, 0.005, 0.02)))
    work = work._replace(kinds=(*work.kinds, *("ladder",) * 8))
    return replace(plan, transactions=work, knobs=plan.knobs._replace(stamps=stamps))


def _with_overload(plan: Plan, rng: Random) -> Plan:
    """In some seeds, let batches wait in the backlog, be refused by it, and get priorities."""
    work = plan.transactions
    assert work is not None
    if rng.random() >= OVERLOAD_SHARE:
        return plan
    limits = Limits(
        votes=rng.choice((1, 1, 3, 128)),
        waiting_calls=rng.choice((1, 2, 4_096)),
        in_order_slots=rng.choice((1, 2, 4)),
    )
    work = work._replace(kinds=(*work.kinds, "burst", "wide", "wide"))
    return replace(plan, transactions=work, knobs=plan.knobs._replace(limits=limits))


def _draw_knobs(rng: Random, allowed: tuple[str, ...], *, crowded: bool) -> Knobs:
    log_entries, log_step = rng.choice(((3, 1), (8, 4), (64, 16), (256, 64)))
    return Knobs(
        slow=rng.choice((1, 2, 4, 4)),
        log_entries=log_entries,
        log_step=log_step,
        chunk_rows=rng.choice((1, 3, 128)),
        retried=rng.choice((2, 1_024)),
        scrub_bytes_per_s=131_072 if "rot" in allowed else 16_384,
        crowded=crowded,
    )


def with_wrong_clock(seed: int, plan: Plan, share: float = WRONG_CLOCK_SHARE) -> Plan:
    """Let one clock be wrong by hours in some seeds, whose keys live for `LONG_TTL_S` (R50)."""
    rng = rng_of(seed, "wrong clock")
    if rng.random() >= share or plan.nodes < 3:
        return plan
    # A node that starts alone cannot know that it is behind, and could serve slots of one copy.
    has_copies = plan.copies > 1 and all(fault.kind != "replicate" for fault in plan.faults)
    leaps = _draw_faults(rng, ("leap",), plan.chaos_seconds, plan.round_seconds, 3.0)
    first = 1 + max((fault.number for fault in plan.faults), default=0)
    numbered = [fault._replace(number=first + n) for n, fault in enumerate(leaps)]
    return replace(
        plan,
        skew_seconds=2.0,
        kinds=(*plan.kinds, "ttl", "ttl", "get"),
        faults=tuple(sorted((*plan.faults, *numbered))),
        leaps_s=(0, 7_200, 86_400, *((-7_200, -86_400) if has_copies else ())),
    )


def _draw_faults(
    rng: Random,
    allowed: tuple[str, ...],
    chaos_seconds: float,
    round_seconds: float,
    faults_a_round: float,
) -> tuple[Fault, ...]:
    """Draw the faults: most of them while clients work, some while they rest."""
    times: list[float] = []
    for begin in range(0, int(chaos_seconds), int(round_seconds)):
        for _ in range(int(faults_a_round + rng.random())):
            busy = rng.random() < BUSY_SHARE
            times.append(begin + rng.random() * (BUSY_S if busy else round_seconds))
    return tuple(Fault(at, rng.choice(allowed), n) for n, at in enumerate(sorted(times)))


def _with_later(
    faults: tuple[Fault, ...], rngs: dict[str, Random], chaos_seconds: float, round_seconds: float
) -> tuple[Fault, ...]:
    """Add the kinds of faults that were introduced later."""
    for name, kinds in LATER_FAULTS:
        rng = rngs[name]
        allowed = tuple(fault for fault in kinds if rng.random() < LATER_SHARE)
        if allowed:
            more = _draw_faults(rng, allowed, chaos_seconds, round_seconds, LATER_FAULTS_A_ROUND)
            numbered = [fault._replace(number=len(faults) + n) for n, fault in enumerate(more)]
            faults = tuple(sorted((*faults, *numbered)))
    return faults
