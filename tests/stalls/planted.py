"""Stalls of release 0.8, to plant again. Each must fail its cell: `stalls --plants`."""

from collections.abc import Callable
from math import inf
from typing import NamedTuple

import pytest

from kvstore.client.transport import silence, watch_decoder
from kvstore.client.transport.stream_links import StreamLinks
from kvstore.common.tasks import start_logged
from kvstore.node import watch_relay
from kvstore.recipes.sync import line


class Plant(NamedTuple):
    apply: Callable[[pytest.MonkeyPatch], None]
    row: str
    fault: str


def growing_queue_is_progress(patch):
    """Any change of a send queue's size counts as progress, also that by new requests."""

    def is_sending(progress, sock, buffered_bytes, now):
        unsent = buffered_bytes + silence.unsent_bytes(sock)
        if unsent != progress._unsent_bytes:
            progress._unsent_bytes = unsent
            progress._stalls_at = now + silence.STALL_TIMEOUT_S
        return now < progress._stalls_at

    patch.setattr(silence.TransferProgress, "_is_sending", is_sending)


def new_jobs_restart_the_wait(patch):
    """A waiter passes the dead ones ahead of it only when the queue has been quiet for a while."""
    sleep = line.Line._sleep

    def sleep_until_quiet(waiter, *arguments):
        if sleep(waiter, *arguments):
            return True
        with waiter._watch() as changes:
            while changes.poll(line.SLEEP_S_MAX):
                pass
        return False

    patch.setattr(line.Line, "_sleep", sleep_until_quiet)


def relay_dies_unseen(patch):
    """A relay fails when a node has no slots left, and the client's connection stays open."""

    class FailingLinks(StreamLinks):
        async def listen(self, step):
            if step.drops:
                raise KeyError(step.drops[0])
            return await super().listen(step)

    patch.setattr(watch_relay, "StreamLinks", FailingLinks)
    patch.setattr(watch_relay, "start_vital", lambda work, name, _: start_logged(work, name))


def only_whole_frames_are_progress(patch):
    """A watch takes its connection for dead while a long frame arrives."""
    patch.setattr(watch_decoder, "PROGRESS_INTERVAL_S", inf)


PLANTS = {
    plant.apply.__name__: plant
    for plant in (
        Plant(growing_queue_is_progress, "asyncio, steady rate", "lost"),
        Plant(new_jobs_restart_the_wait, "queue, workers on n3", "lost"),
        Plant(relay_dies_unseen, "watch, relayed", "handover"),
        Plant(only_whole_frames_are_progress, "watch, long value", "slow user"),
    )
}
