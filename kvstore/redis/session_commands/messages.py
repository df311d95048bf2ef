"""Pub/sub commands: SUBSCRIBE, UNSUBSCRIBE, their pattern forms, and PUBSUB."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import AuthError
from kvstore.redis.errors import RedisError
from kvstore.redis.protocol.patterns import matcher
from kvstore.redis.protocol.replies import Push
from kvstore.redis.session_table import session_command, unknown

if TYPE_CHECKING:
    from kvstore.redis.session import Session

LAST_UNSUBSCRIBE_DELAY_S: Final = 0.02
"""Delay of the reply that confirms a client's last unsubscription, unless the client sends more.

If the listener thread of redis-py (`run_in_thread`) gets this reply before it is told to stop, it
sleeps for another poll interval. RQ's workers would then often exit a minute late.
"""


def _subscriber(name: str, *, patterns: bool) -> None:
    async def run(session: Session, *names: bytes) -> Any:
        if patterns and session.database.spread:
            raise RedisError(f"ERR {name.upper()} needs a database that is not spread")
        answers = []
        subscribers = _subscribers(session, patterns=patterns)
        own = session.patterns if patterns else session.channels
        for one in names:
            if patterns:
                matcher(one)  # raises if it is too long
            await _listen(session, one)
            subscribers[one][session.receive] = None
            own[one] = None
            count = len(session.channels) + len(session.patterns)
            answers.append(Push([name.encode(), one, count]))
        return answers

    session_command(name, -2, in_multi="never", many=True)(run)


async def _listen(session: Session, channel: bytes) -> None:
    """Start receiving the messages that other gateways publish to a channel."""
    # A published message is stored in the partition (a group of Redis keys in one slot) that its
    # transaction uses. So if the database has many partitions, watch two: the one that the
    # channel's name hashes to, and the one for a PUBLISH whose transaction has no keys.
    await session.database.partition([channel]).listen()
    with suppress(AuthError):  # the token may be limited to the channel's partition
        await session.database.partition([]).listen()


def _unsubscriber(name: str, *, patterns: bool) -> None:
    async def run(session: Session, *names: bytes) -> Any:
        answers = []
        subscribers = _subscribers(session, patterns=patterns)
        own = session.patterns if patterns else session.channels
        for one in names or tuple(own) or (None,):
            if one is not None and one in own:
                del own[one]
                subscribers[one].pop(session.receive, None)
                if not subscribers[one]:
                    del subscribers[one]
            count = len(session.channels) + len(session.patterns)
            answers.append(Push([name.encode(), one, count]))
        if not (session.channels or session.patterns):
            await session.pause(LAST_UNSUBSCRIBE_DELAY_S)
        return answers

    session_command(name, -1, in_multi="never", many=True)(run)


def _subscribers(session: Session, *, patterns: bool) -> Any:
    subscriptions = session.database.subscriptions
    return subscriptions.patterns if patterns else subscriptions.channels


_subscriber("subscribe", patterns=False)
_subscriber("psubscribe", patterns=True)
_unsubscriber("unsubscribe", patterns=False)
_unsubscriber("punsubscribe", patterns=True)


@session_command("pubsub", -2)
async def pubsub(session: Session, what: bytes, *rest: bytes) -> Any:
    """PUBSUB CHANNELS [pattern] | NUMSUB [channel ...] | NUMPAT. Covers only this gateway."""
    subscriptions = session.database.subscriptions
    match what.upper():
        case b"CHANNELS":
            match = matcher(rest[0] if rest else b"*")
            return [channel for channel in subscriptions.channels if match(channel)]
        case b"NUMSUB":
            counts = [(one, len(subscriptions.channels.get(one, ()))) for one in rest]
            return [part for pair in counts for part in pair]
        case b"NUMPAT":
            return len(subscriptions.patterns)
        case _:
            raise unknown("PUBSUB", what)
