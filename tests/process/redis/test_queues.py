"""BullMQ, Bull and arq keep working while a node and a gateway are killed.

These queues deliver at least once, on Redis too: a job whose lock expires by the real clock is
delivered again. Each run of a job therefore records how many redeliveries the queue has counted,
and only those excuse a second run. Each job has an id, so adding it again has no effect.
"""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.cluster_processes import kill
from tests.support.waiting import WAIT_S, wait_for

QUEUES = Path(sys.prefix) / "queues"
"""Where `make check PARTS=libraries` installs them."""

PROGRAMS = Path(__file__).with_name("queues")

pytestmark = [
    pytest.mark.libraries,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not (QUEUES / "python").exists(), reason="`make check PARTS=libraries` has them"
    ),
]


def start_gateway(url, port=0):
    """Start `kvstore redis`; returns the process and its port."""
    command = [sys.executable, "-m", "kvstore", "redis", "--url", url, "--port", str(port)]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    ready = process.stderr.readline()
    assert "is ready" in ready, ready
    return process, int(ready.split()[1].rpartition(":")[2])


class Program:
    """A program that adds jobs and works on them, with the files that its jobs write."""

    def __init__(self, name, port, folder, stack):
        self.name, self.folder = name, folder
        source = PROGRAMS / {"arq": "arq_jobs.py"}.get(name, f"{name}.js")
        runs = [sys.executable] if name == "arq" else ["node"]
        environment = {
            **os.environ,
            "NODE_PATH": str(QUEUES / "node_modules"),
            "PYTHONPATH": str(QUEUES / "python"),
        }
        self._printed = folder / f"{name}.out"
        self.errors = folder / f"{name}.err"
        self.process = subprocess.Popen(
            [*runs, str(source), str(port)],
            cwd=folder,
            env=environment,
            stdout=stack.enter_context(self._printed.open("w")),
            stderr=stack.enter_context(self.errors.open("w")),
        )

    @property
    def done(self):
        """How many jobs have returned their result."""
        assert self.process.poll() is None, self.errors.read_text()
        return int((self._printed.read_text().split() or ["0"])[-1])


@pytest.mark.parametrize("name", ["bullmq", "bull", "arq"])
def test_no_job_is_lost_or_duplicated(fresh, tmp_path, name):
    if name != "arq" and shutil.which("node") is None:
        pytest.skip("there is no node on PATH")
    gateway, port = start_gateway(fresh.url)
    with ExitStack() as stack:
        program = Program(name, port, tmp_path, stack)
        stack.callback(lambda: (program.process.kill(), program.process.wait()))

        def go_on(what):
            before = program.done
            wait_for(lambda: program.done > before + 4, what)

        try:
            go_on("jobs are done")
            kill(fresh.nodes[0])
            go_on("jobs are done without a node")
            fresh.start_node(fresh.nodes[0])
            fresh.wait_ready(WAIT_S)
            gateway.kill()
            gateway.communicate()
            gateway, _ = start_gateway(fresh.url, port)
            go_on("jobs are done behind a new gateway")
            done = program.done
        finally:
            gateway.kill()
            gateway.communicate()
    for number in range(done):
        redeliveries = [int(line) for line in (tmp_path / f"{name}-{number}").read_text().split()]
        assert 1 <= len(redeliveries) <= 1 + max(redeliveries), f"job {number}"
