"""Waits for the replies to several frames that the asyncio transport sends together."""

import asyncio
from collections.abc import Callable, Coroutine
from math import inf
from typing import Any

from kvstore.client.exchange import LATE, LATE_CHECK_S, Reply, Send
from kvstore.common.tasks import start_awaited

type Delivery = asyncio.Future[Reply] | Coroutine[Any, Any, Reply]


async def deliver_all(
    sends: list[Send], deadline: float, deliver: Callable[[Send, float], Delivery]
) -> list[Reply]:
    """Deliver frames concurrently. Where connections exist, all are queued before any wait."""
    deliveries: list[asyncio.Future[Reply]] = []
    replies: list[Reply] = []
    try:
        for send in sends:
            delivery = deliver(send, deadline)
            is_queued = isinstance(delivery, asyncio.Future)
            deliveries.append(delivery if is_queued else start_awaited(delivery))  # type: ignore[arg-type]
        if sends and sends[0].on_reply is not None:
            return await _replies_until_late(deliveries, sends[0].on_reply)
        for delivery in deliveries:
            replies.append(await delivery)  # noqa: PERF401 (a comprehension adds Python calls)
        return replies
    finally:
        for delivery in deliveries:
            delivery.cancel()


async def _replies_until_late(
    deliveries: list[asyncio.Future[Reply]], on_reply: Callable[[Reply], float]
) -> list[Reply]:
    """Wait for all replies, but after each one only for as long as `on_reply` allows."""
    left_s = inf
    pending = set(deliveries)
    while pending and left_s > 0:
        step_s = min(left_s, LATE_CHECK_S)
        done, pending = await asyncio.wait(
            pending, timeout=step_s, return_when=asyncio.FIRST_COMPLETED
        )
        left_s -= step_s
        for delivery in done:
            left_s = on_reply(delivery.result())
    return [LATE if delivery in pending else delivery.result() for delivery in deliveries]
