"""Continuous backups: round by round in this process, or as the real command."""

import asyncio
import subprocess
import sys
import time
from contextlib import closing, contextmanager, suppress
from uuid import uuid4

import kvstore
from kvstore.backup.continuous.writer import Writer
from kvstore.backup.folders.opening import open_folder
from kvstore.backup.history import History
from kvstore.client.address import parse_url
from kvstore.errors import Unavailable
from tests.support.cluster_processes import plain_environment
from tests.support.waiting import WAIT_S, wait_for


class Rounds:
    def __init__(self, runner, url, folder, keep_s):
        self.run = runner.run
        self.url = url
        self.folder = folder
        self.said = []
        self.writer = Writer(parse_url(url, timeout=WAIT_S), folder, 10, keep_s, self.said.append)

    def take(self, *, waits=True):
        """Take a round, wait for its base, and return the newest point."""

        def succeeds():
            with suppress(Unavailable):  # a busy machine can miss a snapshot's deadline
                self.run(self.writer.run_round())
                return True

        wait_for(succeeds, "a round succeeds")
        if waits:
            self.run(self.writer.wait_for_base())
        return History(self.folder).points[-1]


@contextmanager
def taking_rounds(url, place, keep_s=None):
    with closing(open_folder(str(place))) as folder, folder.locked(), asyncio.Runner() as runner:
        rounds = Rounds(runner, url, folder, keep_s)
        try:
            yield rounds
        finally:
            runner.run(rounds.writer.close())


@contextmanager
def running_command(url, *arguments, log=None, **variables):
    environment = plain_environment() | {"KVSTORE_URL": url, **variables}
    command = [sys.executable, "-m", "kvstore", *map(str, arguments)]
    with subprocess.Popen(command, env=environment, stderr=log) as process:
        try:
            yield process
        finally:
            process.kill()


def history_of(place):
    with closing(open_folder(str(place))) as folder:
        return History(folder)


def content_at(place, at=None):
    with kvstore.open(place, read_only=True, at=at, timeout=WAIT_S) as db:
        return content_of(db)


def content_of(db):
    return {key: db.get(key) for key, _ in db.scan()}


def wait_until_saved(db, place, process):
    """Wait for a restorable point with all earlier writes, by writing the key ``saved``."""

    def is_saved():
        assert process.poll() is None
        points = History(folder).restorable
        if not any(point.taken_ms >= begun_ms for point in points):
            return False
        with kvstore.open(place, read_only=True, timeout=WAIT_S) as saved:
            return saved.get("saved") == token

    token = uuid4().hex
    begun_ms = int(1_000 * time.time())
    db.put("saved", token)
    with closing(open_folder(str(place))) as folder:
        wait_for(is_saved, "a point has the last write")
