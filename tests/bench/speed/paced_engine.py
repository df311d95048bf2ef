"""An engine for `tests.bench.speed.gateway`: it streams ``max_tokens`` chunks at the pace of a GPU.

Run as ``python paced_engine.py PORT``. It writes its HTTP itself, to leave the CPU to the others.
"""

import asyncio
import json
import sys
from contextlib import closing, suppress
from typing import Any, Final

GAP_S: Final = 0.02


def _framed(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


def _event(choices: list[dict[str, Any]], **more: Any) -> bytes:
    about = {"id": f"chatcmpl-{0:032}", "object": "chat.completion.chunk", "created": 1_700_000_000}
    event = {**about, "model": "/models/chat", "choices": choices, **more}
    return _framed(b"data: %b\n\n" % json.dumps(event, separators=(",", ":")).encode())


def _chunk(finish_reason: str | None = None, **delta: str) -> bytes:
    return _event([{"index": 0, "delta": delta, "logprobs": None, "finish_reason": finish_reason}])


_HEAD: Final = b"HTTP/1.1 200 OK\r\nContent-Type: %b\r\nTransfer-Encoding: chunked\r\n\r\n"
_WORD: Final = _chunk(content=" word")
_WHOLE: Final = {"choices": [{"message": {"content": "word"}, "finish_reason": "stop"}]}


async def _answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            size = int(head.partition(b"content-length:")[2].partition(b"\r")[0] or 0)
            body = json.loads(await reader.readexactly(size) or "{}")
            if not body.get("stream"):
                whole = _framed(json.dumps(_WHOLE).encode())
                writer.write(_HEAD % b"application/json" + whole + _framed(b""))
                continue
            count = body.get("max_tokens", 1)
            writer.write(_HEAD % b"text/event-stream" + _chunk(role="assistant") + _WORD)
            for _ in range(count - 1):
                await asyncio.sleep(GAP_S)
                writer.write(_WORD)
            usage = _event([], usage={"prompt_tokens": 9, "completion_tokens": count})
            writer.write(_chunk("stop") + usage + _framed(b"data: [DONE]\n\n") + _framed(b""))


async def _serve(port: int) -> None:
    server = await asyncio.start_server(_answer, "127.0.0.1", port, backlog=1_024)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_serve(int(sys.argv[1])))
