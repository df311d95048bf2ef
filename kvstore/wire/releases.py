"""Which releases work together: each one works with nodes, clients and gateways of the one before.

`Hello` and `Welcome` name the sender's release, and the oldest one that it works with. So the node
that accepts a connection can apply the rule for both sides, also for a release later than its own.
It logs its refusal, and the caller gets the same text.

Releases up to 0.12 do not name themselves, and accept every caller. So the caller checks the
`Welcome` too.
"""

from typing import Final

from kvstore.wire.protocol import Hello, Release, Welcome

THIS_RELEASE: Final = Release(number=(0, 14), oldest_peer=(0, 13))
"""A test compares these numbers with `kvstore.__version__`, and with the last release."""

REFUSAL_REASON: Final = "version"
"""The `Refused.reason` for a release that is too old. Clients do not retry after it."""

_ADVICE_FOR_NODES: Final = "To skip a release, stop all nodes, and start the new one on their data"


def release_conflict(hello: Hello, welcome: Welcome) -> str:
    """Return which side of a handshake must be upgraded, or "" if the two work together.

    Both sides log this text, so it says neither "this node" nor "you".
    """
    for old, new in ((hello, welcome), (welcome, hello)):
        if new.release is None or (old.release and old.release.number >= new.release.oldest_peer):
            continue
        runs = _dotted(old.release.number) if old.release else "0.12 or earlier"
        advice = "" if _is_client(old) else f". {_ADVICE_FOR_NODES}"
        return (
            f"{_name_of(old)} runs release {runs}, but {_name_of(new)} runs "
            f"{_dotted(new.release.number)} and needs at least {_dotted(new.release.oldest_peer)}: "
            f"upgrade {_name_of(old)}{advice}"
        )
    return ""


def _is_client(sender: Hello | Welcome) -> bool:
    return isinstance(sender, Hello) and sender.role == "client"


def _name_of(sender: Hello | Welcome) -> str:
    return "the client" if _is_client(sender) else f"node {sender.name!r}"


def _dotted(number: tuple[int, int]) -> str:
    return f"{number[0]}.{number[1]}"
