"""llama.cpp closes a connection after a stream, so a replica must not use one twice."""

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from kvstore.serving.engine_api import EngineApi


@pytest.mark.parametrize(("server", "connections"), [("llama.cpp", 3), ("uvicorn", 1)])
async def test_connections_are_used_again_where_that_is_safe(server, connections):
    seen = []

    async def answer(request):
        seen.append(request.protocol)
        return web.json_response({}, headers={"Server": server})

    app = web.Application()
    app.router.add_post("/v1/completions", answer)
    async with Server(app) as engine, aiohttp.ClientSession() as http:
        api = EngineApi(http, f"http://127.0.0.1:{engine.port}", "")
        for _ in range(4):
            await api.ask("completions", {}, "chat")
    assert len(set(seen[1:])) == connections
