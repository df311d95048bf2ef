"""The HTTP server through which the nodes' dashboards send actions to `kvstore up`.

A node cannot start itself, so the page in the browser talks to the process that started the nodes.
Only pages of these nodes may do so: the URL has a random secret path, and the ``Origin`` header
must be the address of one of the nodes.
"""

import asyncio
import json
import secrets
import socket
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from kvstore.cli.local.local_cluster import HOST

if TYPE_CHECKING:
    from collections.abc import Iterator

    import click
    from aiohttp import web

    from kvstore.cli.local.controls import Controls

BODY_BYTES_MAX = 1_024


class ControlServer:
    """The HTTP server through which the nodes' web dashboards send actions to `kvstore up`.

    The socket is bound at once, so that ``url`` can be passed to the nodes when they start.
    Requests are answered only inside `serving`.

    Args:
        command: The click context of the running command. The socket is closed when this context
            closes, even if `serving` was never called.
    """

    def __init__(self, command: click.Context | None = None) -> None:
        self._socket = socket.create_server((HOST, 0))
        if command is not None:
            command.call_on_close(self._socket.close)
        port = self._socket.getsockname()[1]
        self._path = f"/kvstore-up/{secrets.token_urlsafe(16)}"  # see `http.dashboard._file`
        self.url = f"http://{HOST}:{port}{self._path}"

    @contextmanager
    def serving(self, controls: Controls) -> Iterator[None]:
        """Serve requests in a background thread. On exit, wait for any running action."""
        loop = asyncio.new_event_loop()
        stopping = asyncio.Event()
        thread = threading.Thread(
            target=self._run, args=(loop, controls, stopping), name="control server", daemon=True
        )
        thread.start()
        try:
            yield
        finally:
            loop.call_soon_threadsafe(stopping.set)
            thread.join()

    def _run(
        self, loop: asyncio.AbstractEventLoop, controls: Controls, stopping: asyncio.Event
    ) -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(self._serve(controls, stopping))

    async def _serve(self, controls: Controls, stopping: asyncio.Event) -> None:
        from aiohttp import web  # imported here because the nodes are started first

        async def answer(request: web.Request) -> web.Response:
            origin = request.headers.get("Origin", "")
            if origin not in _origins(controls):
                raise web.HTTPForbidden(
                    text="Only the dashboards of these nodes may send this request."
                )
            headers = {"Access-Control-Allow-Origin": origin, "Vary": "Origin"}
            if request.method == "GET":
                return web.json_response(describe(controls), headers=headers)
            try:
                order = json.loads(await request.read())
                note = await asyncio.to_thread(
                    _run_action, controls, order["action"], order["node"]
                )
            except ValueError, TypeError, KeyError, RecursionError:
                text = "There is no such action or node."
                return web.json_response({"note": text}, status=400, headers=headers)
            return web.json_response({"note": note}, headers=headers)

        app = web.Application(client_max_size=BODY_BYTES_MAX)
        app.router.add_get(self._path, answer)
        app.router.add_post(self._path, answer)
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        await web.SockSite(runner, self._socket).start()
        await stopping.wait()
        await runner.cleanup()


def describe(controls: Controls) -> dict[str, Any]:
    """Return the state of each node process and the load generator's statistics, for JSON."""
    load = controls.load
    nodes = [{"name": node.name, "state": node.state} for node in controls.cluster.nodes]
    figures = load and {
        "rate": load.rate,
        "pause_ms": 1_000 * load.pause_longest_s(),
        "lost": load.lost,
    }
    return {"nodes": nodes, "load": figures}


def _run_action(controls: Controls, action: str, node: str) -> str:
    return controls.add() if action == "add" else controls.act(action, node)


def _origins(controls: Controls) -> set[str]:
    ports = [node.http_port for node in controls.cluster.nodes]
    return {f"http://{host}:{port}" for host in (HOST, "localhost") for port in ports}
