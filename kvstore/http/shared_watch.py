"""One watch of the cluster for all HTTP streams that ask for the same.

A crowd of streams costs a node little: each change arrives once and is encoded once, and only the
first stream has to start in thousands of slots. The newest messages are kept, and each stream reads
them at its own pace. A stream that falls too far behind is set aside: it gets a watch that begins
after its last message. So does a stream that comes back with an older id, and all that come back
with the same id share that watch, as after the end of the node that they had read.

No stream joins a watch behind a reset. From there on a token does not say all that a stream has:
the present keys follow in many messages, and later changes that they contain are left out.

A stream that joins a watch may begin with changes that were made up to `LATE_SECONDS` before it.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvstore.client.outcomes import LargeValue, datetime_text, shown
from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import CorruptValue, KVError
from kvstore.http.access import CALLER
from kvstore.http.problems import ProblemError
from kvstore.json_values import dump_json
from kvstore.security.access import EVERYTHING

if TYPE_CHECKING:
    from kvstore.client.watch.watch import AsyncWatch, WatchEvent
    from kvstore.http.context import AppContext

LATE_SECONDS: Final = 0.1
"""How long a change may wait for others to share its token."""

LOOK_SECONDS: Final = 1.0
"""How long to wait for a change before looking whether anybody still reads."""

KEPT_BYTES_MAX: Final = 4 * 1_048_576
"""Messages of one watch that are kept for streams that have not read them yet."""

MESSAGE_BYTES_MAX: Final = 1_048_576
_SMALL_TOKEN_CHARACTERS: Final = 256
"""For a token this short it is not worth to wait: the prefix is in one slot, or the cluster has
few."""

STOPPING: Final = "this node is stopping"


class Message(NamedTuple):
    """A server-sent event as it is sent, and the token after its changes."""

    content: bytes
    token: str


class SharedWatch:
    """A watch with its newest messages, which are numbered from 0.

    Args:
        context: Has the client, and the shared watches of this node.
        prefix: What the keys begin with. All readers may read all of these keys.
        resume: The token to begin after; None begins now.
    """

    def __init__(self, context: AppContext, prefix: bytes, resume: str | None) -> None:
        self._context = context
        self.prefix = prefix
        self._resume = resume
        self.end = ""
        """Why no more messages follow; empty while some may."""
        self.readers = 0
        self._kept: deque[Message] = deque()
        self._kept_bytes = 0
        self.first = 0
        """The number of the first message that is kept."""
        self.start = resume or ""
        """The token before message 0; known once the watch has begun."""
        self._token = self.start
        """The token before the first message that is kept."""
        self._first_reset = math.inf
        """The number of the first message with a reset."""
        self._reached = 0
        """The message that the quickest reader is at. Those before it need not be kept."""
        self._moved = asyncio.Event()
        """Set when the quickest reader moves on."""
        loop = asyncio.get_running_loop()
        self.begun: asyncio.Future[None] = loop.create_future()
        """Fails if the watch cannot begin."""
        self.begun.add_done_callback(_look_at)
        self._news = asyncio.Event()
        """Set with the next message, at the end, and each `LOOK_SECONDS` in which nothing happens.
        Then it is replaced."""
        self._task = loop.create_task(self._run())

    def place_to_join(self, token: str | None) -> int | None:
        """Return the number of the first message for a new reader; None if it cannot join."""
        place = self._place_of(token)
        return place if place is not None and place <= self._first_reset else None

    def _place_of(self, token: str | None) -> int | None:
        """Return the number of the first message after a token, or after now; None if unknown."""
        if token is None:
            is_present = self._resume is None  # others may still be on their way to it
            return self.first + len(self._kept) if is_present else None
        if token == self._token:
            return self.first
        places = (at for at, one in enumerate(self._kept, self.first + 1) if one.token == token)
        return next(places, None)

    def token_at(self, number: int) -> str:
        """Return the token before a message."""
        return self._token if number == self.first else self._kept[number - self.first - 1].token

    async def message(self, number: int) -> Message | None:
        """Return a message that was not passed; None if there is none for `LOOK_SECONDS`."""
        if number > self._reached:
            self._reached = number
            self._moved.set()
        if number == self.first + len(self._kept) and not self.end:
            await self._news.wait()
        at = number - self.first
        return self._kept[at] if 0 <= at < len(self._kept) else None

    def leave(self) -> None:
        """Note that a reader has left; the last one ends the watch."""
        self.readers -= 1
        if not self.readers:
            self._retire()
            self._task.cancel()
            del self._task  # it keeps its error, which keeps this object

    def _retire(self) -> None:
        """Let nobody join any more."""
        if self in self._context.watches:
            self._context.watches.remove(self)

    async def _run(self) -> None:
        CALLER.set(EVERYTHING)  # what each reader may read was checked
        opened: AsyncWatch | None = None
        try:
            seconds = self._context.settings.timeout_seconds_default
            opened = await self._context.client.watch(self.prefix, self._resume, seconds)
            await opened.begin()
            if opened.closed:
                raise ProblemError("unavailable", "This node is stopping: ask another one.")
            self.start = self._token = self.start or opened.token
            self.begun.set_result(None)
            await self._publish(opened)
            self.end = STOPPING
        except Exception as error:  # whatever it is, the readers must not wait for ever
            self.end = str(error) or type(error).__name__
            if not self.begun.done():
                self.begun.set_exception(error)
            elif not isinstance(error, KVError | ProblemError):
                raise
        finally:
            self._retire()
            if opened is not None:
                opened.close()
            self._tell()

    async def _publish(self, opened: AsyncWatch) -> None:
        """Keep messages with all changes, until the watch is closed."""
        token = opened.token
        while (batch := await self._gather(opened, len(token))) is not None:
            if batch:
                token = opened.token
                content = b"id: %b\ndata: [%b]\n\n" % (token.encode(), b",".join(batch))
                self._kept.append(Message(content, token))
                self._kept_bytes += len(content)
            self._tell()
            while self._kept_bytes > KEPT_BYTES_MAX:
                if self.first == self._reached:  # nobody keeps up
                    self._moved.clear()
                    await self._moved.wait()
                passed = self._kept.popleft()
                self._kept_bytes -= len(passed.content)
                self._token, self.first = passed.token, self.first + 1

    async def _gather(self, opened: AsyncWatch, token_bytes: int) -> list[bytes] | None:
        """Collect the changes for one message: none after a quiet while, None at the end."""
        batch: list[bytes] = []
        size, enough = 0, MESSAGE_BYTES_MAX
        if token_bytes <= _SMALL_TOKEN_CHARACTERS:
            enough = 0
        elif token_bytes < MESSAGE_BYTES_MAX:
            enough = token_bytes
        now = asyncio.get_running_loop().time
        until = now() + LOOK_SECONDS
        while size <= enough and (left := until - now()) > 0:
            try:
                event = await opened.poll(left)
            except CorruptValue as error:
                batch.append(_corrupt(error))
                continue
            if event is None:
                return None if opened.closed and not batch else batch
            if not batch:
                until = now() + LATE_SECONDS
            if event.type == "reset":
                self._first_reset = min(self._first_reset, self.first + len(self._kept))
            batch.append(_encoded(event, self._context.node.topology.slot_count))
            size += len(batch[-1])
        return batch

    def _tell(self) -> None:
        """Wake all readers."""
        news, self._news = self._news, asyncio.Event()
        news.set()


def _look_at(begun: asyncio.Future[None]) -> None:
    """Look at the error, or asyncio complains if all readers have left meanwhile."""
    if not begun.cancelled():
        begun.exception()


class Reader:
    """The place of one stream in a shared watch."""

    def __init__(self, context: AppContext, prefix: bytes, resume: str | None) -> None:
        self._context = context
        self._prefix = prefix
        self._join(resume)

    def _join(self, token: str | None) -> None:
        for shared in self._context.watches:
            if shared.prefix == self._prefix and (place := shared.place_to_join(token)) is not None:
                self._shared, self._number = shared, place
                break
        else:
            self._shared, self._number = SharedWatch(self._context, self._prefix, token), 0
            self._context.watches.append(self._shared)
        self._shared.readers += 1
        if token is None and self._shared.begun.done():
            token = self._shared.token_at(self._number)
        self._token = token

    async def begin(self) -> str:
        """Wait until the watch has begun; returns the token before the first message.

        Raises:
            KVError, ProblemError: it cannot begin.
        """
        await asyncio.shield(self._shared.begun)
        self._token = self._token or self._shared.start
        return self._token

    async def next(self) -> bytes | None:
        """Return the next message; None if there is none for `LOOK_SECONDS`, or `end` is set.

        Raises:
            KVError, ProblemError: this reader was set aside, and its own watch cannot begin.
        """
        if self._number < self._shared.first:
            self.close()
            self._join(self._token)
            await self.begin()
        message = await self._shared.message(self._number)
        if message is None:
            return None
        self._number, self._token = self._number + 1, message.token
        return message.content

    @property
    def end(self) -> str:
        """Why no more messages follow; empty while some may."""
        return self._shared.end

    def close(self) -> None:
        """Leave the watch."""
        self._shared.leave()


def _corrupt(error: CorruptValue) -> bytes:
    return dump_json({"type": "corrupt", "detail": f"{error}."})


def _encoded(event: WatchEvent, slot_count: int) -> bytes:
    try:
        return dump_json(_described(event, slot_count))
    except CorruptValue as error:
        return _corrupt(CorruptValue(f"key {shown(event.key)}: {error}"))


def _described(event: WatchEvent, slot_count: int) -> dict[str, Any]:
    if event.type == "reset":
        return {"type": "reset", "slots": sorted(event.slots)}
    raw_key = event.key.encode() if isinstance(event.key, str) else event.key
    about: dict[str, Any] = {"type": event.type, "key": event.key}
    about["slot"] = slot_of(raw_key, slot_count)
    about["version"] = event.version
    if event.type == "put":
        if isinstance(event.value, LargeValue):
            about["size"] = event.value.size
        else:
            about["value"] = event.value
        if event.content_type:
            about["content_type"] = event.content_type
        if event.expires_at is not None:
            about["expires_at"] = datetime_text(event.expires_at)
    return about
