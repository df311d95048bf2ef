"""Upload and download one large value: the part `large` of `make bench`.

All stores run in one session, one after the other, beside what the machine itself can do: three
files that are written and synced, and a stream over loopback. Redis Cluster has no values of this
size, so its client splits the content into pieces of 1 MiB, sends them in pipelines, and waits for
one replica with WAIT. Each piece of 8 MiB has other bytes, because equal ones would flatter.

Memory is the most that a process had at any time. Afterwards a node of ringkv is killed in the
middle of an upload, and again in the middle of a download.
"""

import json
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import kvstore
from kvstore.client.large_values.files import ValueReader, ValueWriter
from tests.bench.compare.large_client import (
    MIB,
    PIECE_MIB,
    TIMEOUT_S,
    peak_mib,
    pieces,
    seconds,
)
from tests.bench.compare.processes import stopping
from tests.bench.compare.redis_cluster import RedisCluster
from tests.bench.compare.ringkv import RingKV
from tests.bench.compare.store import Missing
from tests.bench.compare.uploads import write_copies

HOST: Final = "127.0.0.1"
KILLED_MIB_MAX: Final = 512
"""The size of the value during whose transfers a node is killed."""
WAIT_MS: Final = 60_000


def measure(directory: Path, mib: int) -> Iterator[str]:
    """Yield the lines of a table, and a sentence on what a killed node changes."""
    speeds = "upload, MiB/s | download, MiB/s"
    yield f"| a value of {mib:,} MiB | {speeds} | a node, MiB | the client, MiB |"
    yield "| --- | --- | --- | --- | --- |"
    written = mib / write_copies(directory, mib)
    streamed = mib / seconds(lambda: _stream(mib))
    yield f"| the machine | {written:,.0f} | {streamed:,.0f} | | |"
    notes = []
    for name, make, run in (
        ("ringkv", RingKV, _with_memory),
        ("redis", RedisCluster, _redis_seconds),
    ):
        place = directory / name
        place.mkdir()
        try:
            store: Any = make(place)
        except Missing as missing:
            notes.append(f"{name}: not compared. {missing}")
            continue
        with stopping(store):
            store.start()
            upload_s, download_s, *client_mib = run(store, mib)
            memory = f"{max(map(peak_mib, store.pids)):,.0f} | "
            memory += f"{client_mib[0]:,.0f}" if client_mib else ""
            yield f"| {name} | {mib / upload_s:,.0f} | {mib / download_s:,.0f} | {memory} |"
            if isinstance(store, RingKV):
                notes.append(_with_kills(store, min(mib, KILLED_MIB_MAX)))
        shutil.rmtree(place)  # has gigabytes
    yield ""
    yield from notes


def _stream(mib: int) -> None:
    """Send so much over a loopback connection."""
    with socket.create_server((HOST, 0)) as server:
        sender = socket.create_connection(server.getsockname())
        receiver, _ = server.accept()

        def send() -> None:
            with sender:
                for piece in pieces(mib):
                    sender.sendall(piece)

        thread = threading.Thread(target=send)
        thread.start()
        buffer = bytearray(MIB)
        with receiver:
            while receiver.recv_into(buffer):
                pass
        thread.join()


def _with_memory(store: RingKV, mib: int) -> tuple[float, float, float]:
    """Upload and download in a separate process; return both times and its peak memory."""
    command = [
        sys.executable,
        "-m",
        "tests.bench.compare.large_client",
        store.cluster.url,
        str(mib),
    ]
    upload_s, download_s, client_mib = json.loads(subprocess.check_output(command))
    return upload_s, download_s, client_mib


def _with_kills(store: RingKV, mib: int) -> str:
    """Kill a node in the middle of an upload and of a download; say how long nothing went on."""
    node, middle = store.cluster.nodes[-1], mib // PIECE_MIB // 2
    sent, received = sha256(), sha256()

    def write(target: ValueWriter) -> Iterator[float]:
        for piece in pieces(mib):
            sent.update(piece)
            yield seconds(partial(target.write, piece))

    def read(source: ValueReader) -> Iterator[float]:
        buffer = bytearray(PIECE_MIB * MIB)
        while source.tell() < mib * MIB:
            yield seconds(lambda: source.readinto(buffer))
            received.update(buffer)

    def longest_s(steps: Iterator[float]) -> float:
        for _ in range(middle):
            next(steps)
        node.signal(signal.SIGKILL)
        return max(steps)

    with kvstore.connect(store.cluster.url, timeout=TIMEOUT_S) as client:
        with client.open("killed", "wb") as target:
            upload_s = longest_s(write(target))
        store.cluster.start_node(node)
        store.cluster.wait_ready(TIMEOUT_S)
        with client.open("killed") as source:
            download_s = longest_s(read(source))
    assert sent.digest() == received.digest(), "the content is another one"
    return (
        f"After `kill -9` of a node, {PIECE_MIB} MiB took at most {upload_s:.2f} s in an upload and"
        f" {download_s:.2f} s in a download of {mib} MiB. The SHA-256 is right."
    )


def _redis_seconds(store: RedisCluster, mib: int) -> tuple[float, float]:
    """Write pieces of 1 MiB in pipelines, then WAIT on each master; read them in pipelines."""
    client = store.client

    def write() -> None:
        for at, piece in enumerate(pieces(mib)):
            pipeline = client.pipeline()
            for part in range(PIECE_MIB):
                pipeline.set(f"large:{at}:{part}", piece[part * MIB : (part + 1) * MIB])
            pipeline.execute()
            for node in client.get_primaries():
                client.wait(1, WAIT_MS, target_nodes=node)

    def read() -> None:
        for at in range(mib // PIECE_MIB):
            pipeline = client.pipeline()
            for part in range(PIECE_MIB):
                pipeline.get(f"large:{at}:{part}")
            assert all(pipeline.execute())

    return seconds(write), seconds(read)
