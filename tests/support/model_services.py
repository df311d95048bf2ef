"""Starts replicas and gateways as real processes, with a small engine."""

import json
import os
import re
import subprocess
import sys
from contextlib import contextmanager

import psutil

from tests.support.paths import PROGRAMS
from tests.support.waiting import WAIT_S, wait_for

ENGINE = (sys.executable, str(PROGRAMS / "toy_engine.py"), "{model}", "{port}")


class Part:
    """A replica or a gateway."""

    def __init__(self, process, log):
        self.process = process
        self.log = log
        wait_for(lambda: self.url or process.poll() is not None, "it listens")
        assert self.url, self.log.read_text()

    @property
    def url(self):
        found = re.search('"url": "(http[^"]*)"', self.log.read_text())
        return found and found[1]

    def has_logged(self, text):
        return text in self.log.read_text()

    def engine(self):
        """Return the process that computes for a replica."""
        replica = psutil.Process(self.process.pid)
        wait_for(lambda: len(replica.children()) == 1, "an engine that was replaced has ended")
        (guard,) = replica.children()
        (engine,) = guard.children()
        return engine

    def end(self):
        self.process.terminate()
        self.process.wait()

    def kill(self):
        self.process.kill()
        self.process.wait()


class Services:
    """Starts processes, and ends them all."""

    def __init__(self, url, folder):
        self.url = url
        self._folder = folder
        self._parts = []

    def replica(self, model, *options, engine=ENGINE, timeout_s=WAIT_S):
        part = self.start_replica(model, *options, engine=engine)
        wait_for(lambda: part.has_logged("revision served"), "it serves a revision", timeout_s)
        return part

    def start_replica(self, model, *options, engine=ENGINE):
        """Start a replica without waiting for its engine."""
        return self._start("serve", model, "--grace", "5s", *options, "--", *engine)

    def external(self, model, url, *options):
        """Start a replica for an engine that it does not start."""
        return self._start("serve", model, "--grace", "5s", "--engine-url", url, *options)

    def gateway(self, *options):
        return self._start("gateway", "--port", "0", "--grace", "5s", *options)

    def _start(self, *arguments):
        log = self._folder / f"{len(self._parts)}.log"
        command = [sys.executable, "-m", "kvstore", "models", *arguments]
        with log.open("wb") as out:
            environment = {"KVSTORE_URL": self.url, "XDG_CACHE_HOME": str(self._folder)}
            process = subprocess.Popen(
                command, stdout=out, stderr=out, env=os.environ | environment
            )
        self._parts.append(process)
        return Part(process, log)

    def close(self):
        for process in self._parts:
            process.terminate()
        for process in self._parts:
            process.wait()


@contextmanager
def services(url, folder):
    """Run replicas and gateways of a cluster."""
    found = Services(url, folder)
    try:
        yield found
    finally:
        found.close()


def files_of(facts, checks=()):
    """Return the files of a model for the small engine."""
    lines = "\n".join(map(json.dumps, checks))
    return {"facts.json": json.dumps(facts).encode(), "checks.jsonl": lines.encode()}


def publish(registry, name, **facts):
    """Publish and promote a model for the small engine; returns the number of the revision."""
    revision = registry.publish(name, files_of(facts))
    return registry.promote(name, revision.number).number
