"""A block of the manual fails on an HTTP error that its page does not show."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.doc_blocks import in_bash


async def test_each_http_error_must_be_shown():
    async def answer(request):
        return web.Response(status=int(request.path[1:]))

    def run(*statuses, shown=""):
        lines = [f"curl {server.make_url(f'/{status}')} | cat" for status in statuses]
        return asyncio.to_thread(in_bash, "\n".join(lines), shown)

    async with RawTestServer(answer) as server:
        await run(200, 412, shown='"status": 412')
        with pytest.raises(AssertionError, match="HTTP errors"):
            await run(500, 200)
        with pytest.raises(AssertionError, match="HTTP errors"):
            await run(412, 412, shown='"status": 412')
