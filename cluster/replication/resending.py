"""Decides whether a page of a state transfer was lost, or is only slow (rule 11).

No timeout can tell: a page may wait in a link's queue for any time, and a duplicate makes that
queue longer. But the messages of a slot arrive in order. So a primary numbers its pages, and each
`Establish` names the last number. A replica that requests content because of an `Establish` echoes
that number. If the echo covers the last page, the replica has refused that page, or the link has
dropped it. Otherwise the request was made before the page could arrive, and is ignored.

Safety depends on none of this: messages that arrive out of order only cause a duplicate.
"""

from dataclasses import dataclass

from kvstore.cluster.ballot import Position
from kvstore.cluster.replication.messages import Fetch, Gap, More

SEND_AGAIN_MS = 1_000
"""Minimum time before a page is sent or requested again. The receiver may keep refusing it."""


@dataclass(slots=True)
class SentPage:
    """The last page that a primary has sent to one peer.

    Attributes:
        number: Its number among all pages of this primary, from 1.
        base: The position that the peer had reported.
        read_at: The primary's sequence. A peer that acknowledges it needs the page no more.
        sent_ms: When the page was sent.
        probe_after_ms: The age of the page at which the next `Establish` is due.
        has_reconnected: Whether the link has reopened since, and so has probably dropped the page.
    """

    number: int
    base: Position | None
    read_at: int
    sent_ms: int
    probe_after_ms: int = SEND_AGAIN_MS
    has_reconnected: bool = False

    def answers(self, request: Gap | Fetch | More, now_ms: int) -> bool:
        """Return whether a request must be ignored, because this page may still satisfy it."""
        if isinstance(request, Gap):
            if request.position != self.base:
                return False
            if now_ms - self.sent_ms < SEND_AGAIN_MS and not self.has_reconnected:
                return True
        return request.echo is not None and request.echo < self.number

    def begin_probe(self, now_ms: int) -> bool:
        """Return whether an `Establish` is due to check for a loss. The intervals double."""
        age_ms = now_ms - self.sent_ms
        if age_ms < self.probe_after_ms:
            return False
        self.probe_after_ms = 2 * age_ms
        return True
