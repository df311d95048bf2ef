"""Changes the topology before the first transaction across slots (rule 31 of `protocol.md`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvstore.cluster.operations import ENABLING, Code, Failed
from kvstore.cluster.placement.slots import slots_of
from kvstore.cluster.topology.changes import EnableTransactions
from kvstore.cluster.topology.document import TopologyError
from kvstore.errors import KVError

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.node.membership.membership import Membership
    from kvstore.node.membership.transaction_support import TransactionSupport
    from kvstore.node.tasks import Tasks


CHANGE_TIMEOUT_MS: Final = 2_000

FAILURE_KEPT_MS: Final = 1_000
"""Time for which a failure to enable transactions is cached and returned to callers."""

_IN_PROGRESS: Final = Failed(
    Code.UNAVAILABLE,
    "the cluster is preparing for its first transaction across slots; nothing was written",
    retry_after_ms=10,
    reason=ENABLING,
)


class Enabling:
    """Enables transactions across slots (`Topology.transactions`) on their first use.

    Args:
        support: Knows whether transactions are already enabled.
        membership: Commits topology changes.
        tasks: Runs the topology change as a background task.
        now_ms: Monotonic time in milliseconds.
    """

    def __init__(
        self,
        support: TransactionSupport,
        membership: Membership,
        tasks: Tasks,
        now_ms: Callable[[], int],
    ) -> None:
        self._support = support
        self._membership = membership
        self._tasks = tasks
        self._now_ms = now_ms
        self._is_changing = False
        self._failure: Failed | None = None
        self._failed_ms = 0

    def refusal(self) -> Failed | None:
        """Start enabling transactions across slots if needed; return an error until that is done.

        Returns None once they are enabled. Until then, the error says that enabling is in progress,
        or why it has just failed.

        Enabling runs in the background, and is irreversible. An unauthorized request must not
        cause that, so check permissions before this call.
        """
        if self._support.is_used:
            return None
        if self._failure is not None and self._now_ms() - self._failed_ms < FAILURE_KEPT_MS:
            return self._failure
        if not self._is_changing:
            self._is_changing = True
            self._tasks.start(self._enable(), "enabling transactions")
        return _IN_PROGRESS

    def pause_refusal(self, keys: list[bytes]) -> Failed | None:
        """Return the error for a paused read of `keys` that cannot be served now, or else None.

        A read across slots may be validated by a batch across slots, so `refusal` decides. A read
        within one slot stores no intent, and enables nothing.
        """
        topology = self._membership.topology
        if self._support.is_used or len(set(slots_of(keys, topology.slot_count))) > 1:
            return self.refusal()
        return None

    async def _enable(self) -> None:
        try:
            await self._membership.change(EnableTransactions(), CHANGE_TIMEOUT_MS)
        except (TopologyError, KVError) as error:
            detail = (
                "the first transaction across slots has to change the topology, but "
                f"{error}; nothing was written"
            )
            self._failure = Failed(Code.UNAVAILABLE, detail, retry_after_ms=100, reason=ENABLING)
            self._failed_ms = self._now_ms()
        finally:
            self._is_changing = False
