"""Pub/sub commands: SUBSCRIBE, UNSUBSCRIBE, their pattern forms, and PUBSUB."""

from typing import Any, Final

from kvstore.redis.errors import RedisError
from kvstore.redis.execution.subscriptions import Subscriptions
from kvstore.redis.protocol.patterns import matcher
from kvstore.redis.protocol.replies import Push
from kvstore.redis.session import Session
from kvstore.redis.session_table import session_command, unknown

LAST_UNSUBSCRIBE_DELAY_S: Final = 0.02
"""Delay of the reply that confirms a client's last unsubscription, unless the client sends more.

If the listener thread of redis-py (`run_in_thread`) gets this reply before it is told to stop, it
sleeps for another poll interval. RQ's workers would then often exit a minute late.
"""


def _subscriber(name: str, *, patterns: bool) -> None:
    async def run(session: Session, *names: bytes) -> Any:
        await _listen(session)
        answers = []
        subscribers = _subscribers(session, patterns=patterns)
        own = session.patterns if patterns else session.channels
        for one in names:
            if patterns:
                matcher(one)  # raises if it is too long
            subscribers[one][session.receive] = None
            own[one] = None
            count = len(session.channels) + len(session.patterns)
            answers.append(Push([name.encode(), one, count]))
        return answers

    session_command(name, -2, in_multi="never", many=True)(run)


async def _listen(session: Session) -> None:
    """Start receiving the messages of other gateways and of other tokens."""
    assert session.realm is not None
    await session.realm.listen()
    if not session.realm.subscriptions.sources:
        raise RedisError(
            "NOPERM this token may not read the messages of any database: it needs a whole "
            "database, such as the prefix {redis:0}"
        )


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
    assert session.realm is not None
    subscriptions = session.realm.subscriptions
    return subscriptions.patterns if patterns else subscriptions.channels


_subscriber("subscribe", patterns=False)
_subscriber("psubscribe", patterns=True)
_unsubscriber("unsubscribe", patterns=False)
_unsubscriber("punsubscribe", patterns=True)


@session_command("pubsub", -2)
async def pubsub(session: Session, what: bytes, *rest: bytes) -> Any:
    """PUBSUB CHANNELS [pattern] | NUMSUB [channel ...] | NUMPAT. Covers only this gateway."""
    visible = await _visible_subscriptions(session)
    match what.upper():
        case b"CHANNELS":
            match = matcher(rest[0] if rest else b"*")
            return [
                *{channel: None for one in visible for channel in one.channels if match(channel)}
            ]
        case b"NUMSUB":
            counts = [
                (name, sum(len(one.channels.get(name, ())) for one in visible)) for name in rest
            ]
            return [part for pair in counts for part in pair]
        case b"NUMPAT":
            return len({pattern for one in visible for pattern in one.patterns})
        case _:
            raise unknown("PUBSUB", what)


async def _visible_subscriptions(session: Session) -> list[Subscriptions]:
    """Return the subscriptions of all tokens that may read no more databases than the client's.

    The channel names of any other token could reveal something about a forbidden database.
    """
    assert session.realm is not None
    own = session.realm.subscriptions
    others = [other for other in own.of_all_tokens() if other is not own and other.sources]
    if others:
        await session.realm.listen()  # finds out what the client's token may read
    return [own, *(other for other in others if other.sources <= own.sources)]
