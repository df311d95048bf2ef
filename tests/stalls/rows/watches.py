"""Rows of programs that follow changes. They make progress when all keys have become newer."""

import asyncio
import json
import os
import time
import urllib.request
from contextlib import suppress
from http.client import HTTPException

import kvstore
from kvstore import recipes
from tests.stalls.cells import Row, seconds_since_fault
from tests.stalls.network import PORT_MAPPING, Machine
from tests.stalls.rows.clients import KEYS, write_keys
from tests.stalls.site import PLAIN, SECURE

LONG_VALUE_BYTES = 900_000
"""Nearly the longest value that a watch delivers in one frame."""

TWO_PINGS_S = 12


def write_long_value(cell, db):
    """Like `write_keys`, and soon after the fault one long value, into the slot of a small one."""
    has_written = f"has-written:{cell.name}"
    if seconds_since_fault() > 3 and not db.get(has_written):
        db.put(f"{cell.name}:{{0}}long", os.urandom(LONG_VALUE_BYTES))
        db.put(has_written, True)
    write_keys(cell, db)


def watch(cell, url=None):
    with kvstore.connect(url or cell.url).watch(f"{cell.name}:") as events:
        for event in events:
            if event.type == "put" and isinstance(event.value, float):
                cell.progress_of(event.key, among=KEYS, as_of=event.value)


def relayed_watch(cell):
    """n1 relays the changes of the other nodes, which the client cannot reach."""
    watch(cell, f"kv://{PORT_MAPPING}:{PLAIN.port}")


def check_copy(cell, copy):
    for key, written_at in copy.items():
        cell.progress_of(key, among=KEYS, as_of=written_at)


def live_copy(cell):
    with recipes.live_copy(kvstore.connect(cell.url), f"{cell.name}:") as copy:
        while True:
            check_copy(cell, copy)
            time.sleep(0.5)


def asyncio_live_copy(cell):
    async def main():
        async with (
            kvstore.connect_async(cell.url) as db,
            recipes.live_copy(db, f"{cell.name}:") as copy,
        ):
            while True:
                check_copy(cell, copy)
                await asyncio.sleep(0.5)

    asyncio.run(main())


def server_sent_events(cell):
    """Follow n1's stream. Reconnect as a browser does, and also if two pings are missing."""
    url = f"http://{Machine.N1.host}:{PLAIN.http_port}/v1/watch?prefix={cell.name}:"
    headers = {}
    while True:
        request = urllib.request.Request(url, headers=headers)
        with (
            suppress(OSError, HTTPException, json.JSONDecodeError),
            urllib.request.urlopen(request, timeout=TWO_PINGS_S) as stream,
        ):
            for line in stream:
                if line.startswith(b"id: "):
                    headers["Last-Event-ID"] = line.removeprefix(b"id: ").strip().decode()
                elif line.startswith(b"data: ["):
                    for change in json.loads(line.removeprefix(b"data: ")):
                        if change["type"] == "put":
                            cell.progress_of(change["key"], among=KEYS, as_of=change["value"])
        time.sleep(1)


LONG_VALUE = Row(
    "watch, long value", watch, write_long_value, can_be_idle=False, also_hides=("slow user",)
)

ROWS = [
    Row("watch", watch, write_keys),
    LONG_VALUE,
    LONG_VALUE._replace(name="watch, long value, TLS", cluster=SECURE),
    Row("watch, relayed", relayed_watch, write_keys, machine=Machine.OUTSIDE),
    Row("live_copy", live_copy, write_keys),
    Row("live_copy, asyncio", asyncio_live_copy, write_keys),
    Row("server-sent events", server_sent_events, write_keys),
]
