"""One load process of the overload benchmark: it sends puts at a fixed rate, answered or not.

This is an *open loop*: requests are sent by the clock and do not wait for answers, as if they came
from very many independent callers. A closed loop would slow down with the cluster and hide the
overload. With ``--window`` it is a closed loop, which finds the peak.

The process speaks the client protocol itself and prepares all frames except their numbers. A client
library needs as much CPU time for a put as a node does, and here the load and the nodes share
one machine; at five times the peak, most requests are refused anyway. Requests go to the primary of
their slot, as from every client. An answer counts only if it arrives within one second. When a
connection takes no more data, a request counts as *withheld*; a real client would not send it
either.

At its end, the process prints one line of JSON for each tenth of a second, with what happened since
the line before and its CPU time so far.
"""

from __future__ import annotations

import asyncio
import json
import random
import secrets
import time
from itertools import count
from typing import TYPE_CHECKING, Final, cast

import click
import msgspec

from kvstore.client.address import parse_url
from kvstore.client.routing import NOBODY, RoutingTable
from kvstore.client.transport.greeting import Greeting
from kvstore.cluster.operations import Code, Done, Failed, Put
from kvstore.cluster.placement.slots import slots_of
from kvstore.cluster.records import VERSION_BYTES
from kvstore.wire.frames import LENGTH_BYTES, decode_frame, encode_frame
from kvstore.wire.protocol import Request, Response, RouteQuery, Routes

if TYPE_CHECKING:
    from kvstore.wire.protocol import Frame

TIMEOUT_MS: Final = 1_000
KEYS: Final = [b"overload:%06d" % number for number in range(20_000)]
VALUE: Final = msgspec.Raw(msgspec.msgpack.encode(random.Random(1).randbytes(100)))
CONNECTIONS: Final = 8
"""Connections to each node."""
UNSENT_BYTES_MAX: Final = 65_536
REPORT_S: Final = 0.1
STEP_S: Final = 0.002
REDIAL_S: Final = 0.2
DIAL_TIMEOUT_S: Final = 2.0
FIRST_NUMBER: Final = 1 << 16
"""MessagePack encodes numbers from here up to 32 bits with the same length."""
NUMBER_BYTES: Final = 4
OUTCOMES: Final = {
    Code.OVERLOADED: "overloaded",
    Code.UNAVAILABLE: "unavailable",
    Code.DEADLINE: "unavailable",
    Code.UNKNOWN: "unknown",
}

_REFUSED: Final = encode_frame(Response(FIRST_NUMBER, [Failed(Code.OVERLOADED, "")], {}))
_NUMBER_AT: Final = _REFUSED.index(FIRST_NUMBER.to_bytes(NUMBER_BYTES, "big"))
_RESULT_AT: Final = _NUMBER_AT + NUMBER_BYTES
REFUSAL: Final = _REFUSED[_RESULT_AT : _RESULT_AT + 4]
"""The bytes after the request's number in an answer that refuses it because of overload: one
result, `Failed`, and its code. They are enough to count the refusal without decoding the frame."""


class Parts:
    """The encoded requests, split where the request's number and the slot's position belong.

    The number is used both as the frame's id and as the operation's id.
    """

    def __init__(self, client: int) -> None:
        number, seen = 0x7E57_7E57, bytes(range(100, 100 + VERSION_BYTES))
        mark = number.to_bytes(NUMBER_BYTES, "big")
        self.bodies: list[bytes] = []
        for key in KEYS:
            op = Put(key, VALUE)
            request = Request(number, client, number, False, TIMEOUT_MS, 0, [op], [seen])
            self.head, self.client, rest = encode_frame(request).split(mark)
            body, self.tail = rest.split(seen)
            self.bodies.append(body)


class Channel(asyncio.Protocol):
    """One connection to a node, which is made again whenever it is lost."""

    def __init__(self, load: Load, address: str) -> None:
        self.load = load
        self.address = address
        self.waiting: dict[int, tuple[float, int]] = {}
        """The requests without an answer: number -> time of sending, and slot."""
        self._rest = b""
        self.transport: asyncio.Transport | None = None
        self._greeting = Greeting("")
        self._lost = asyncio.Event()

    @property
    def open(self) -> bool:
        """Whether the connection can take a request now."""
        transport = self.transport
        return (
            transport is not None
            and self._greeting.welcomed
            and transport.get_write_buffer_size() < UNSENT_BYTES_MAX
        )

    async def run(self) -> None:
        """Connect, and connect again after each loss."""
        host, _, port = self.address.rpartition(":")
        loop = asyncio.get_running_loop()
        while True:
            self._greeting, self._lost = Greeting(""), asyncio.Event()
            try:
                async with asyncio.timeout(DIAL_TIMEOUT_S):
                    await loop.create_connection(lambda: self, host, int(port))
                await self._lost.wait()
            except (OSError, TimeoutError):
                pass
            await asyncio.sleep(REDIAL_S)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the greeting."""
        self.transport = cast("asyncio.Transport", transport)
        self.transport.write(self._greeting.first_bytes())

    def data_received(self, data: bytes) -> None:
        """Read the node's greeting first, then answers."""
        if not self._greeting.welcomed:
            self._greeting.feed(data)
            if self._greeting.welcomed:
                self.load.welcomed(self)
            return
        data = self._rest + data
        at, end = 0, len(data)
        refused = 0
        while end - at >= LENGTH_BYTES:
            begin = at + LENGTH_BYTES
            next_at = begin + int.from_bytes(data[at:begin], "big")
            if next_at > end:
                break
            if data.startswith(REFUSAL, at + _RESULT_AT):
                number = int.from_bytes(data[at + _NUMBER_AT : at + _RESULT_AT], "big")
                refused += self.waiting.pop(number, None) is not None
            else:
                self._on_frame(decode_frame(data[begin:next_at]))
            at = next_at
        self._rest = data[at:]
        self.load.counts["overloaded"] += refused

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, Response):
            sent = self.waiting.pop(frame.id, None)
            if sent is not None:
                self.load.answered(sent, frame)
        elif isinstance(frame, Routes):
            self.load.learn(frame)

    def connection_lost(self, exc: Exception | None) -> None:
        """Count the requests without an answer as broken."""
        self.transport = None
        self._rest = b""
        self._lost.set()
        self.load.counts["broken"] += len(self.waiting)
        self.waiting.clear()


class Load:
    """All connections, and the outcomes of their requests."""

    def __init__(self, seeds: list[str]) -> None:
        self.table = RoutingTable(seeds)
        self.channels: dict[str, list[Channel]] = {}
        self.counts = dict.fromkeys((*OUTCOMES.values(), "other", "broken", "late"), 0)
        self.counts |= {"done": 0, "sent": 0, "withheld": 0}
        self.latencies_ms: list[int] = []
        self.done_slots: set[int] = set()
        self.reports: list[str] = []
        """The lines to print at the end. Printing them earlier could block on a full pipe."""
        self._known = asyncio.Event()
        self._parts = Parts(secrets.randbits(63))
        self._numbers = count(FIRST_NUMBER)
        self._tasks: set[asyncio.Task[None]] = set()
        self._ops: list[tuple[bytes, int]] = []
        """The body of each request, and its slot."""

    async def connect(self) -> None:
        """Connect to every node, and wait for the first routing table."""
        for address in self.table.seeds:
            channels = self.channels[address] = [Channel(self, address) for _ in range(CONNECTIONS)]
            self._tasks |= {asyncio.create_task(channel.run()) for channel in channels}
        await self._known.wait()
        slots = slots_of(KEYS, self.table.slot_count)
        self._ops = list(zip(self._parts.bodies, slots, strict=True))

    def welcomed(self, channel: Channel) -> None:
        """Ask for the routing table: after a new connection, primaries may have changed."""
        assert channel.transport is not None
        if channel is self.channels[channel.address][0]:
            channel.transport.write(encode_frame(RouteQuery(0)))

    def learn(self, routes: Routes) -> None:
        """Store a routing table."""
        self.table.load(routes, time.monotonic())
        self._known.set()

    def send(self, size: int) -> None:
        """Send this number of puts of random keys, each in its own request."""
        channels: dict[str, Channel | None] = {}
        leaving: dict[Channel, list[bytes]] = {}
        primaries, positions = self.table.primaries, self.table.positions
        head, client, tail = self._parts.head, self._parts.client, self._parts.tail
        now = time.monotonic()
        withheld = 0
        for body, slot in random.choices(self._ops, k=size):
            primary = primaries[slot]
            if primary not in channels:
                channels[primary] = self._channel_to(primary)
            channel = channels[primary]
            if channel is None:
                withheld += 1
                continue
            number = next(self._numbers)
            bytes_ = number.to_bytes(NUMBER_BYTES, "big")
            if channel not in leaving:
                leaving[channel] = []
            leaving[channel] += (head, bytes_, client, bytes_, body, positions[slot], tail)
            channel.waiting[number] = (now, slot)
        self.counts["withheld"] += withheld
        self.counts["sent"] += size - withheld
        for channel, data in leaving.items():
            assert channel.transport is not None
            channel.transport.write(b"".join(data))

    def _channel_to(self, primary: str) -> Channel | None:
        """Choose a connection to the primary, or to any node if the primary is unknown or down.

        Return None if that connection takes no more data.
        """
        mine = self.channels.get(primary, ()) if primary != NOBODY else ()
        if not any(channel.transport is not None for channel in mine):
            mine = [channel for channels in self.channels.values() for channel in channels]
        channel = random.choice(mine)
        return channel if channel.open else None

    def answered(self, sent: tuple[float, int], response: Response) -> None:
        """Count the outcome of a put."""
        at, slot = sent
        result = response.results[0]
        late_s = time.monotonic() - at
        if response.leads:
            self.table.learn_leads(response.leads)
        if isinstance(result, Done):
            self.table.positions[slot] = max(self.table.positions[slot], result.version)
            self.counts["late" if late_s * 1_000 > TIMEOUT_MS else "done"] += 1
            self.latencies_ms.append(int(late_s * 1_000))
            self.done_slots.add(slot)
        else:
            code = result.code if isinstance(result, Failed) else None
            self.counts[OUTCOMES.get(code, "other") if code is not None else "other"] += 1

    def forget_late(self) -> None:
        """Count requests without an answer as late, and stop waiting for them."""
        limit = time.monotonic() - 2 * TIMEOUT_MS / 1_000
        for channels in self.channels.values():
            for channel in channels:
                waiting = channel.waiting  # in the order of sending
                while waiting and next(iter(waiting.values()))[0] < limit:
                    del waiting[next(iter(waiting))]
                    self.counts["late"] += 1

    @property
    def waiting(self) -> int:
        """Number of puts without an answer."""
        return sum(len(c.waiting) for channels in self.channels.values() for c in channels)

    def report(self) -> None:
        """Add a line for `scripts.faults.overload`."""
        self.forget_late()
        document = {"at": time.monotonic(), "latencies_ms": self.latencies_ms} | self.counts
        document["cpu_s"] = time.process_time()
        self.reports.append(json.dumps(document | {"slots": sorted(self.done_slots)}))
        self.counts = dict.fromkeys(self.counts, 0)
        self.latencies_ms = []
        self.done_slots = set()


@click.command()
@click.argument("url")
@click.option("--rate", type=float, default=0.0, help="Puts per second; an open loop.")
@click.option("--window", type=int, default=0, help="Puts at the same time; a closed loop.")
@click.option("--seconds", type=float, required=True)
def main(url: str, rate: float, window: int, seconds: float) -> None:
    """Send puts and print their outcomes."""
    asyncio.run(drive(parse_url(url).seeds, rate, window, seconds))


async def drive(seeds: list[str], rate: float, window: int, seconds: float) -> None:
    """Send puts for this number of seconds."""
    load = Load(seeds)
    await load.connect()
    begun = reported = time.monotonic()
    offered = 0
    while (now := time.monotonic()) < begun + seconds:
        size = window - load.waiting if window else int((now - begun) * rate) - offered
        if size > 0:
            offered += size
            load.send(size)
        if now >= reported + REPORT_S:
            reported = now
            load.report()
        await asyncio.sleep(STEP_S if rate else STEP_S / 4)
    print("\n".join(load.reports))


if __name__ == "__main__":
    main()
