"""How long a suspected member has to answer before it is declared dead.

A single accuser may be the slow node itself, so the time starts long. Each further independent
accuser shortens it, on a logarithmic scale, until ``expected`` confirmations have arrived and the
shortest time applies (Lifeguard, arXiv:1707.00788, LHA-Suspicion). A cluster that is too small for
independent accusers uses the shortest time at once.
"""

import math

from kvstore.cluster.ballot import NodeId


def suspicion_timeout_ms(
    confirmations: int, *, expected: int, timeout_ms_min: int, timeout_ms_max: int
) -> int:
    """Return how long after the first accusation a suspected member is declared dead.

    ``confirmations`` is the number of further nodes that suspect the member too. Without
    confirmations, the timeout is ``timeout_ms_max``. It falls logarithmically, and reaches
    ``timeout_ms_min`` at ``expected`` confirmations.

    The first example shows the timeout for 0 to 4 confirmations. The second shows that the minimum
    applies from the start if no confirmations are expected:

    >>> [
    ...     suspicion_timeout_ms(n, expected=3, timeout_ms_min=1_000, timeout_ms_max=6_000)
    ...     for n in range(5)
    ... ]
    [6000, 3500, 2037, 1000, 1000]
    >>> suspicion_timeout_ms(0, expected=0, timeout_ms_min=1_000, timeout_ms_max=6_000)
    1000
    """
    assert 0 < timeout_ms_min <= timeout_ms_max
    if confirmations >= expected:
        return timeout_ms_min
    share = math.log(confirmations + 1) / math.log(expected + 1)
    return max(
        timeout_ms_min, math.floor(timeout_ms_max - share * (timeout_ms_max - timeout_ms_min))
    )


class Suspicion:
    """The accusers of a suspected member, and the time at which it will be declared dead."""

    def __init__(
        self,
        accuser: NodeId,
        now_ms: int,
        *,
        expected: int,
        timeout_ms_min: int,
        timeout_ms_max: int,
    ) -> None:
        self.accusers = {accuser}
        self._since_ms = now_ms
        self._expected = expected
        self._timeout_ms_min = timeout_ms_min
        self._timeout_ms_max = timeout_ms_max
        self.due_ms = self._due_ms()
        """When the member is declared dead, unless it answers."""

    def _due_ms(self) -> int:
        return self._since_ms + suspicion_timeout_ms(
            len(self.accusers) - 1,
            expected=self._expected,
            timeout_ms_min=self._timeout_ms_min,
            timeout_ms_max=self._timeout_ms_max,
        )

    def confirm(self, accuser: NodeId) -> bool:
        """Record that ``accuser`` suspects the same node, which shortens the suspicion timeout.

        Return whether to gossip this confirmation. It is ignored, and the result is False, if
        ``accuser`` was already counted or there are enough confirmations.
        """
        if accuser in self.accusers or len(self.accusers) > self._expected:
            return False
        self.accusers.add(accuser)
        self.due_ms = self._due_ms()
        return True

    def delay(self, time_ms: int) -> None:
        """Postpone by ``time_ms`` the time at which the suspected member is declared dead."""
        self._since_ms += time_ms
        self.due_ms = self._due_ms()
