"""A name server that needs longer than one attempt to connect."""

import asyncio
import socket
import threading
from collections.abc import Callable
from typing import Any

import pytest
import uvloop

from kvstore.client.transport import names
from kvstore.client.transport.dialling import dial_async, resolve_async


@pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
def test_a_later_attempt_gets_the_answer_for_which_an_earlier_one_waited(
    monkeypatch: pytest.MonkeyPatch, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    """Otherwise such a name server would be asked again and again, and never in time."""
    resolve, answers, asked = socket.getaddrinfo, threading.Event(), []

    def getaddrinfo(host: Any, *args: Any, **kwargs: Any) -> list[Any]:
        if host != "slow.ring":
            return resolve(host, *args, **kwargs)
        asked.append(host)
        answers.wait()
        return resolve("127.0.0.1", *args, **kwargs)

    async def run(port: int) -> None:
        address = f"slow.ring:{port}"
        for _ in range(3):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.01):
                    await dial_async(address, asyncio.Protocol)
        last = asyncio.create_task(dial_async(address, asyncio.Protocol))
        await asyncio.sleep(0)
        answers.set()
        transport, _ = await last
        transport.close()
        assert asked == ["slow.ring"]
        transport, _ = await dial_async(address, asyncio.Protocol)  # a new connection asks again
        transport.close()
        assert asked == ["slow.ring"] * 2

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        asyncio.Runner(loop_factory=new_loop) as runner,
    ):
        runner.run(run(server.getsockname()[1]))


async def test_an_answer_that_took_long_is_kept_for_the_next_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Without that, an answer that comes between two attempts would always be lost."""
    resolve, answers, asked = socket.getaddrinfo, threading.Event(), []

    def getaddrinfo(host: Any, *args: Any, **kwargs: Any) -> list[Any]:
        asked.append(host)
        answers.wait()
        return resolve("127.0.0.1", *args, **kwargs)

    monkeypatch.setattr(names, "SLOW_S", 0.0)
    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.5):  # it is kept for as long
            await resolve_async("late.ring", 7401)
    lookup = next(thread for thread in threading.enumerate() if thread.name == "resolve late.ring")
    answers.set()
    lookup.join()
    assert (await resolve_async("late.ring", 7401))[0][4] == ("127.0.0.1", 7401)
    assert asked == ["late.ring"]
