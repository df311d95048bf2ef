"""Values that take long to decode or encode do not block the event loop."""

import json
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

import pytest

from kvstore.http import forms, keys
from kvstore.http.context import OFFLOAD_BYTES_MIN
from tests.support.http_harness import Harness, serving

pytestmark = pytest.mark.virtual_time

JSON: Final = "application/json"
LARGE: Final = json.dumps([{"a": 1}] * (OFFLOAD_BYTES_MIN // 4)).encode()


@pytest.fixture
async def http() -> AsyncIterator[Harness]:
    async with serving() as harness:
        yield harness


@pytest.fixture
def on_the_loop(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Record for each value whether it was decoded or encoded on the event loop."""
    found: list[bool] = []
    loop_thread = threading.current_thread()

    def recording(function: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def call(value: Any) -> Any:
            found.append(threading.current_thread() is loop_thread)
            return function(value)

        return call

    for module, name in ((forms, "load_json"), (forms, "dump_json"), (keys, "dump_json")):
        monkeypatch.setattr(module, name, recording(getattr(module, name)))
    return found


@pytest.mark.long
async def test_large_values_are_decoded_and_encoded_in_a_thread(
    http: Harness, on_the_loop: list[bool]
) -> None:
    assert (await http.ask("PUT", "/v1/kv/k", LARGE, Content_Type=JSON)).status == 201
    assert (await http.ask("GET", "/v1/kv/k")).body == LARGE.replace(b" ", b"")
    operations = b'[{"op": "get", "key": "k"}, {"op": "put", "key": "l", "value": %b}]' % LARGE
    answer = await http.ask("POST", "/v1/batch", operations, Content_Type=JSON)
    assert answer.json["results"][0]["value"] == json.loads(LARGE)
    assert len((await http.ask("GET", "/v1/kv?prefix=&values=1")).json["entries"]) == 2
    assert on_the_loop == [False] * 5


async def test_small_values_are_decoded_and_encoded_on_the_event_loop(
    http: Harness, on_the_loop: list[bool]
) -> None:
    await http.ask("PUT", "/v1/kv/k", b"[1]", Content_Type=JSON)
    assert (await http.ask("GET", "/v1/kv/k")).json == [1]
    assert on_the_loop == [True, True]
