"""The CPU time of gateway and replica, beside nginx: `make bench NAME=gateway`.

All stand in front of the same kind of engine, and get the same loads in turn. A request has a
prompt of 2 KB and an answer of one chunk. A chunk is one of the others in a long answer. A figure
is the median of all rounds, less what the process uses when idle. It needs Linux.
"""

import asyncio
import os
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import aiohttp
import click

import kvstore
from kvstore.models import Registry
from tests.bench.common.page import page_option, publish, table
from tests.bench.common.runner import measuring
from tests.bench.speed import paced_engine
from tests.support.earlier_release import number_of, running_from, source_of
from tests.support.local_clusters import free_ports, new_cluster, running

CHUNKS: Final = 100
START_S: Final = 120.0
ENGINE: Final = (sys.executable, paced_engine.__file__)

NGINX: Final = """
daemon off; master_process off; pid nginx.pid; events {{ worker_connections 4096; }}
http {{
    access_log off; client_body_temp_path .; proxy_temp_path .;
    fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    upstream engine {{ server 127.0.0.1:{engine}; keepalive 64; }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://engine; proxy_http_version 1.1;
            proxy_set_header Connection ""; proxy_buffering off;
        }}
    }}
}}
"""


class Candidate(NamedTuple):
    """Where to ask for which model, and the processes that answer, by their rows in the table."""

    port: int
    model: str
    pids: dict[str, int]


@click.command()
@click.argument("release", required=False)
@click.option("--rounds", type=click.IntRange(1), default=11, show_default=True)
@click.option(
    "--streams", type=click.IntRange(1), multiple=True, default=(32, 256), show_default=True
)
@page_option
def main(release: str | None, rounds: int, streams: tuple[int, ...], page: Path | None) -> None:
    """Compare with any nginx on the PATH, and with the commit RELEASE if it is given."""
    with measuring() as directory, ExitStack() as stack:
        cluster = stack.enter_context(running(new_cluster(directory / "store", nodes=1)))
        candidates = _start(stack, directory, cluster.url, release)
        figures = asyncio.run(_compare(candidates, rounds, streams))
    rows = [
        [name, *(f"{1e6 * median(column):,.0f}" for column in zip(*results, strict=True))]
        for name, results in figures.items()
    ]
    headings = ["CPU time in µs", *(f"a chunk, {count} streams" for count in streams), "a request"]
    settings = f"Medians of {rounds} rounds."
    publish(None if release else page, "gateway", table(headings, rows), settings)


def _start(stack: ExitStack, directory: Path, url: str, release: str | None) -> list[Candidate]:
    log = stack.enter_context((directory / "log").open("wb"))
    environment = os.environ | {"KVSTORE_URL": url, "XDG_CACHE_HOME": str(directory)}

    def start(*command: object) -> int:
        process = subprocess.Popen(list(map(str, command)), env=environment, stdout=log, stderr=log)
        stack.callback(stack.enter_context(process).terminate)
        return process.pid

    candidates = []
    versions: list[tuple[str, str, list[str]]] = [("current", "", [])]
    if release:
        source = source_of(release, directory / "source")
        versions.append(("earlier", f" of {number_of(source)}", running_from(source)))
    for name, suffix, prefix in versions:
        with kvstore.connect(url) as db:
            models = Registry(db)
            models.promote(name, models.publish(name, {"weights": b"none"}).number)
        command, port = [*prefix, sys.executable, "-m", "kvstore", "models"], free_ports(1)
        gateway = start(*command, "gateway", "--port", port)
        replica = start(*command, "serve", name, "--", *ENGINE, "{port}")
        pids = {f"gateway{suffix}": gateway, f"replica{suffix}": replica}
        candidates.append(Candidate(port, name, pids))
    if nginx := shutil.which("nginx"):
        port = free_ports(2)
        start(*ENGINE, port + 1)
        (directory / "nginx.conf").write_text(NGINX.format(port=port, engine=port + 1))
        pid = start(nginx, "-e", "stderr", "-p", directory, "-c", "nginx.conf")
        candidates.append(Candidate(port, "any", {"nginx": pid}))
    return candidates


async def _compare(
    candidates: list[Candidate], rounds: int, streams: tuple[int, ...]
) -> dict[str, list[list[float]]]:
    """Return the CPU seconds of each process in each round.

    A round has the time of a chunk for each number of streams, and then the time of a request.
    """
    figures = defaultdict(list)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        for candidate in candidates:
            await _wait_until_ready(http, candidate)
            await _cost(http, candidate, max(streams), 1, 3)  # opens the connections
        for candidate in candidates * rounds:
            request = await _cost(http, candidate, 4, 100, 1)
            answers = [await _cost(http, candidate, count, 1, CHUNKS) for count in streams]
            for name in candidate.pids:
                chunks = [(answer[name] - request[name]) / (CHUNKS - 1) for answer in answers]
                figures[name].append([*chunks, request[name]])
    return figures


async def _wait_until_ready(http: aiohttp.ClientSession, candidate: Candidate) -> None:
    async with asyncio.timeout(START_S):
        while True:
            try:
                return await _ask(http, candidate, 1)
            except aiohttp.ClientError:
                await asyncio.sleep(1)


async def _cost(
    http: aiohttp.ClientSession, candidate: Candidate, callers: int, each: int, chunks: int
) -> dict[str, float]:
    """Return the CPU seconds of each process for one answer."""

    async def caller(number: int) -> None:
        await asyncio.sleep(paced_engine.GAP_S * number / callers)
        for _ in range(each):
            await _ask(http, candidate, chunks)

    async def spent(*work: asyncio.Future[None]) -> tuple[dict[str, float], float]:
        before, begun = {n: _cpu_s(pid) for n, pid in candidate.pids.items()}, time.monotonic()
        await asyncio.gather(*work)
        used = {name: _cpu_s(pid) - before[name] for name, pid in candidate.pids.items()}
        return used, time.monotonic() - begun

    idle, idle_s = await spent(asyncio.create_task(asyncio.sleep(1)))
    used, busy_s = await spent(*(asyncio.create_task(caller(n)) for n in range(callers)))
    return {name: (used[name] - idle[name] * busy_s / idle_s) / (callers * each) for name in used}


async def _ask(http: aiohttp.ClientSession, candidate: Candidate, chunks: int) -> None:
    messages = [{"role": "user", "content": f"{time.monotonic()} {'text ' * 400}"}]
    body = {"model": candidate.model, "messages": messages, "stream": True, "max_tokens": chunks}
    url = f"http://127.0.0.1:{candidate.port}/v1/chat/completions"
    async with http.post(url, json=body) as response:
        text = await response.read()
    if text.count(b" word") != chunks:
        raise aiohttp.ClientError(f"{url} answered {response.status}: {text[:300]!r}")


def _cpu_s(pid: int) -> float:
    """Return the CPU time of a process. This file has nanoseconds, where psutil has 10 ms."""
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


if __name__ == "__main__":
    main()
