"""Watches resume after restarts and at other nodes, without lost or doubled events.

`test_failover` has watches during the failure of a node.
"""

import http.client
import json
import os
import signal
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from kvstore.client import Client
from tests.support.cluster_processes import command, kill, kill_and_start_all
from tests.support.counter_watches import Counts, ThreadWatch
from tests.support.waiting import WAIT_S


@pytest.mark.long
def test_a_token_goes_on_after_everything_was_restarted(fresh: LocalCluster) -> None:
    counts = Counts()
    with kvstore.connect(fresh.url, timeout=60) as db:
        with db.watch("r:") as watch:
            db.incr("r:1")
            event = watch.poll(60)
            assert event is not None
            counts.add(event)
            token = event.token
        for _ in range(3):
            db.incr("r:1")
            db.incr("r:2")
        kill_and_start_all(fresh)
        db.incr("r:2")
        with db.watch("r:", resume=token) as watch:
            while counts.newest != {"r:1": 4, "r:2": 4}:
                event = watch.poll(60)
                assert event is not None
                counts.add(event)
            assert watch.poll(0.1) is None
    counts.check()


class Events:
    """A stream of server-sent events from one node."""

    def __init__(self, cluster: LocalCluster, node: int, token: str | None = None) -> None:
        port = cluster.nodes[node].http_port
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        headers = {"Last-Event-ID": token} if token else {}
        self._connection.request("GET", "/v1/watch?prefix=e:", headers=headers)
        self._response = self._connection.getresponse()
        assert self._response.status == 200, self._response.read()
        self.token = token or ""

    def changes(self) -> list[dict[str, Any]]:
        """Return the changes in the next message."""
        fields: dict[str, str] = {}
        while line := self._response.readline().decode().rstrip("\n"):
            name, _, value = line.partition(": ")
            fields[name] = value
        if "data" not in fields:
            return []
        self.token = fields.get("id", self.token)
        found = json.loads(fields["data"])
        return found if isinstance(found, list) else []

    def close(self) -> None:
        self._response.close()
        self._connection.close()


@pytest.mark.long
def test_server_sent_events_go_on_at_another_node(fresh: LocalCluster) -> None:
    counts: defaultdict[str, list[int | None]] = defaultdict(list)
    with kvstore.connect(fresh.url, timeout=60) as db:

        def count_up(events: Events, last: int) -> None:
            for _ in range(5):
                for key in range(30):
                    db.incr(f"e:{key}")
            while [len(values) for values in counts.values()] != [last] * 30:
                for change in events.changes():
                    assert change["type"] in ("put", "superseded")
                    counts[change["key"]].append(change.get("value"))

        events = Events(fresh, 0)
        count_up(events, 5)
        kill(fresh.nodes[1])  # the stream goes on
        count_up(events, 10)
        fresh.start_node(fresh.nodes[1])
        fresh.wait_ready(WAIT_S)
        fresh.nodes[0].signal(signal.SIGKILL)  # the stream ends with its node
        events.close()
        again = Events(fresh, 2, events.token)
        count_up(again, 15)
        again.close()
    for values in counts.values():
        assert all(value in (number, None) for number, value in enumerate(values, 1)), values
        assert values[-1] == 15


@pytest.mark.long
def test_the_command_line_prints_and_resumes(
    cluster: LocalCluster, db: Client, tmp_path: Path
) -> None:
    place = tmp_path / "place"
    arguments = ["watch", "c:", "-o", "json", "--limit", "2", "--resume", str(place)]
    with subprocess.Popen(
        [sys.executable, "-m", "kvstore", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "KVSTORE_URL": cluster.url},
    ) as process:
        assert process.stderr is not None
        assert process.stderr.readline() == b"kvstore: watching 'c:'\n"
        version = db.put("c:1", {"x": 1})
        db.delete("c:1")
        lines = process.communicate()[0].splitlines()
    assert process.returncode == 0
    first, second = map(json.loads, lines)
    assert first == {"type": "put", "key": "c:1", "version": version, "value": {"x": 1}}
    assert (second["type"], second["key"]) == ("delete", "c:1")
    db.put("c:2", "two")
    again = command(*arguments[:2], "--limit", "1", "--resume", str(place), url=cluster.url)
    assert (again.returncode, again.stdout) == (0, "put         c:2  two\n")
    wrong = command("watch", "d:", "--resume", str(place), url=cluster.url)
    assert (wrong.returncode, "belongs to another prefix" in wrong.stderr) == (2, True)


@pytest.mark.long
def test_a_slow_watch_is_closed_while_another_continues(cluster, db):
    value = b"x" * 65_536
    with db.watch("s:") as fast, db.watch("s:") as slow:
        reading = ThreadWatch(fast)
        reading.counts.add = lambda event: None
        for number in range(400):  # 25 MiB, several times what a node keeps for a watch
            db.put(f"s:{number % 100}", value)
        with pytest.raises(kvstore.SlowWatcher, match="continue from the last token"):
            for _ in slow:
                pass
        reading.stop()
    with db.watch("s:", resume=slow.token) as again:
        assert again.poll(60) is not None
