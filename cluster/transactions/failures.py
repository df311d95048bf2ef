"""What a caller is told when a transaction, its own or another, prevents its call.

Each failure names the key and the slot that is the cause. That is often not the slot of the call.
"""

from typing import TYPE_CHECKING, Final

from kvstore.cluster.old_forms import LARGE_BATCH_TEXT, TOO_MANY_TRANSACTIONS
from kvstore.cluster.operations import LOCKED, PARTICIPANT, Atomic, Code, Failed, first_key

if TYPE_CHECKING:
    from collections.abc import Sequence

    from kvstore.cluster.operations import Validation
    from kvstore.cluster.replication.coordinations import Coordination
    from kvstore.cluster.replication.locks import Obstacle
    from kvstore.cluster.transactions.host import Host

RETRY_AFTER_MS = 100
PAUSE_RETRY_AFTER_MS = 20
BACKLOG_RETRY_AFTER_MS = 10
"""Short, because the call has already waited, and the node may run out of work meanwhile."""

NOT_ACROSS_SLOTS: Final = Failed(
    Code.BAD_REQUEST, "a batch across slots needs two slots, and its first key in the lowest"
)
DRAINING: Final = Failed(
    Code.UNAVAILABLE,
    "the transaction is waiting for the snapshot of a backup",
    RETRY_AFTER_MS,
    LOCKED,
)

BUSY: Final = Failed(Code.UNAVAILABLE, "waiting could cause a deadlock")
BUSY_WITH_LARGE: Final = Failed(Code.UNAVAILABLE, LARGE_BATCH_TEXT, reason=LOCKED)
"""No caller sees these two: the home opens another coordination (R24)."""

# These are not `Code.OVERLOADED`, which clients retry only within a budget, and HTTP not at all.
IN_BACKLOG: Final = Failed(Code.UNAVAILABLE, TOO_MANY_TRANSACTIONS, BACKLOG_RETRY_AFTER_MS, LOCKED)
BACKLOG_FULL: Final = Failed(Code.UNAVAILABLE, TOO_MANY_TRANSACTIONS, 5 * RETRY_AFTER_MS, LOCKED)


def blocked(obstacle: Obstacle, host: Host, now_ms: int) -> Failed:
    """Return the error for a request that cannot wait any longer for a key.

    ``obstacle`` names the key. Either a transaction has locked it, or writes to it are paused while
    a transaction reads it.
    """
    key, holder = obstacle
    if holder is None:
        detail = f"key {_show(key)} cannot be written while a transaction reads it"
        return Failed(Code.UNAVAILABLE, detail, PAUSE_RETRY_AFTER_MS, LOCKED)
    home = holder.intent.id.home
    age_s = (now_ms - holder.since_ms) / 1_000
    detail = (
        f"key {_show(key)} is locked by a transaction that slot {home} has not finished "
        f"for {age_s:.1f} s{_missing(home, host)}"
    )
    return Failed(Code.UNAVAILABLE, detail, RETRY_AFTER_MS, LOCKED)


def too_many_waiters(slot: int, obstacle: Obstacle) -> Failed:
    """Return the error for a call that is refused because too many calls wait for locks."""
    detail = (
        f"too many calls are waiting for transactions in slot {slot} of key {_show(obstacle.key)}"
    )
    return Failed(Code.OVERLOADED, detail, RETRY_AFTER_MS, LOCKED)


def too_many_queued(slot: int) -> Failed:
    """Return the error for a transaction whose coordinating slot has a full queue."""
    detail = f"too many transactions are waiting in slot {slot}; nothing was written"
    return Failed(Code.OVERLOADED, detail, RETRY_AFTER_MS, LOCKED)


def unreachable(slot: int, part: Atomic, host: Host, why: str) -> Failed:
    """Return the error for a transaction in which a participating slot is unavailable.

    ``part`` is the part of the transaction in that slot. ``why`` is the reason for the error
    message, such as "it has no quorum".
    """
    return refused(slot, part, Failed(Code.UNAVAILABLE, why + _missing(slot, host), RETRY_AFTER_MS))


def without_vote(coordination: Coordination, host: Host) -> Failed:
    """Return the error for a transaction that ran out of time while it waited for a vote."""
    slot = min(coordination.awaited)
    why = "it did not lock the key in time"
    if not _missing(slot, host):
        call = coordination.call
        assert call is not None
        cause = "competes" if call.restarts else "may be too large for its timeout, or compete"
        why += (
            f". The transaction has keys in {len(coordination.parts):,} slots, and {cause} with "
            "others for them: allow a longer timeout, or use fewer keys"
        )
    return unreachable(slot, coordination.parts[slot], host, why)


def range_unreachable(slot: int, condition: Validation, host: Host) -> Failed:
    """Return the error for a transaction that has read a slot which now has no primary."""
    if condition.checks:
        part = Atomic([*condition.checks[slot]])
        return unreachable(slot, part, host, "it has no reachable primary")
    detail = (
        f"slot {slot} of the scanned range {_show(condition.prefix)} has no reachable primary"
        f"{_missing(slot, host)}; nothing was written"
    )
    return Failed(Code.UNAVAILABLE, detail, RETRY_AFTER_MS, PARTICIPANT)


def not_validated(ranges: Sequence[Validation]) -> Failed:
    """Return the error for a transaction whose ranges could not be validated in time."""
    prefixes = ", ".join(_show(each.prefix) for each in ranges)
    detail = f"a node did not validate the read of {prefixes} in time; nothing was written"
    return Failed(Code.UNAVAILABLE, detail, RETRY_AFTER_MS, PARTICIPANT)


def refused(slot: int, part: Atomic, cause: Failed) -> Failed:
    """Return the client's error for a transaction that the participant ``slot`` has refused.

    ``part`` is the part of the transaction in that slot, and ``cause`` is the slot's own error.
    """
    why = cause.detail.removesuffix("; nothing was written")
    detail = f"slot {slot} of key {_show(first_key(part))}: {why}; nothing was written"
    return Failed(cause.code, detail, cause.retry_after_ms, PARTICIPANT)


def _missing(slot: int, host: Host) -> str:
    missing, members = host.missing_members(slot)
    return f" ({missing} of its {members} nodes cannot be reached)" if missing else ""


def _show(key: bytes) -> str:
    return repr(key[:64].decode(errors="replace"))
