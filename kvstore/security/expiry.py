"""Warnings about certificates, certificate authorities and tokens that expire soon.

The status, the log and `kvstore doctor` use the same messages. The alert rules in
``deploy/prometheus`` have the same thresholds.
"""

import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.common.log import get_logger

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from kvstore.security.tokens import Token

log = get_logger(__name__)

DAY_S: Final = 86_400

WARNING_DAYS: Final = 30

AUTHORITY_WARNING_DAYS: Final = 90
"""Days before its expiry from which a certificate authority is warned about.

Replacing it takes longer than replacing a certificate, because it has to reach every client.
"""

NEW_AUTHORITY: Final = 'create a new CA as described in docs/operate/security.md, "A new authority"'


class Expiry(NamedTuple):
    """The expiry times of a certificate and of its authority; the earlier one ends its validity.

    ``authority`` is None if the files do not tell who signed the certificate.
    """

    certificate: datetime
    authority: datetime | None

    @property
    def earliest(self) -> datetime:
        """When the certificate stops being valid: its own expiry, or its CA's if earlier."""
        return min(self.certificate, self.authority or self.certificate)

    def warnings(self, whose: str) -> list[str]:
        """Return all expiry warnings. ``whose`` names the owner, as in "this node's"."""
        return [*self.advice(whose), *self.problems(whose)]

    def advice(self, whose: str) -> list[str]:
        """Return a warning if the certificate authority is still valid but expires soon.

        ``whose`` names the certificate's owner in the warning, as in "this node's".
        """
        if self.authority and 0 < days_until(self.authority) < AUTHORITY_WARNING_DAYS:
            return [_authority_warning(whose, self.authority)]
        return []

    def problems(self, whose: str) -> list[str]:
        """Return the urgent expiry warnings. ``whose`` names the owner, as in "this node's".

        There is one warning if the certificate authority has expired. There is another if the
        certificate has expired, or has less than `WARNING_DAYS` days left.
        """
        found = []
        if self.authority and days_until(self.authority) <= 0:
            found.append(_authority_warning(whose, self.authority))
        if days_until(self.certificate) < WARNING_DAYS:
            found.append(
                f"{whose} certificate {_when(self.certificate)}: renew it (kvstore certs renew)"
            )
        return found


def _authority_warning(whose: str, end: datetime) -> str:
    return (
        f"the authority of {whose} certificate {_when(end)}, and without it no client or node can "
        f"connect: {NEW_AUTHORITY}"
    )


def days_until(end: datetime) -> float:
    """Return the number of days until ``end``; negative if it has passed."""
    return (end - datetime.now(UTC)).total_seconds() / DAY_S


def _when(end: datetime) -> str:
    days = days_until(end)
    if days <= 0:
        return "has expired"
    return f"expires in {days:.0f} days" if days >= 2 else f"expires at {utc_text(end.timestamp())}"


def utc_text(unix_s: float) -> str:
    """Format a Unix time as UTC, for messages.

    >>> utc_text(1_800_000_000)
    '2027-01-15 08:00 UTC'
    """
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M} UTC"


def expiring_tokens(tokens: Iterable[Token], now_s: float) -> list[Token]:
    """Return the access tokens that expire soon enough to warn about.

    A token is included if it is in the last third of its lifetime and has less than `WARNING_DAYS`
    left. Tokens that were issued for a day or less are meant to expire, and are never included.
    """
    expiring = []
    for token in tokens:
        lifetime_s = token.expires - token.created
        warning_s = min(lifetime_s / 3, WARNING_DAYS * DAY_S)
        if lifetime_s > DAY_S and 0 < token.expires - now_s < warning_s:
            expiring.append(token)
    return expiring


def token_warnings(expiring: Sequence[Token]) -> list[str]:
    """Return a list with one warning about the expiring access tokens; empty if there are none.

    The warning omits the tokens' names, because any caller may read it.
    """
    if not expiring:
        return []
    first = utc_text(min(token.expires for token in expiring))
    what = "an access token expires"
    if len(expiring) > 1:
        what = f"{len(expiring)} access tokens expire soon, the first"
    return [
        f"{what} at {first}: `kvstore tokens list` shows which. Give the programs that use it a "
        "new token, and revoke the old one"
    ]


class WarningLog:
    """Logs warnings when they change, and otherwise once a day."""

    def __init__(self) -> None:
        self._logged: tuple[list[str], float] = [], 0

    def write(self, warnings: list[str], **fields: object) -> None:
        """Log the current warnings, unless the same ones were already logged today."""
        state = warnings, time.time() // DAY_S
        if state != self._logged:
            self._logged = state
            for warning in warnings:
                log.warning("credentials expire", reason=warning, **fields)
