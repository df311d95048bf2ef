"""PyTorch jobs that meet and save through real nodes."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from datetime import timedelta

import psutil
import pytest

import kvstore
from tests.support.paths import PROGRAMS
from tests.support.waiting import wait_for

JOB = PROGRAMS / "torch_job.py"

pytestmark = [pytest.mark.libraries, pytest.mark.timeout(400)]


def kill(agent):
    """Kill torchrun with its workers, as when their machine dies."""
    parent = psutil.Process(agent.pid)
    for each in (parent, *parent.children(recursive=True)):
        each.kill()
    agent.wait()


@contextmanager
def agent(cluster, log, name="torch-job"):
    """Run torchrun as on one machine of a job."""
    meeting = [f"--rdzv-endpoint={cluster.url.removeprefix('kv://')}", "--rdzv-backend=kvstore"]
    conf = "--rdzv-conf=last_call_timeout=5,keep_alive_interval=1,keep_alive_max_attempt=5"
    options = [*meeting, conf, f"--rdzv-id={name}", "--local-addr=127.0.0.1", "--max-restarts=9"]
    with log.open("wb") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", "torch.distributed.run", "--nnodes=1:2", *options, JOB, name],
            env={**os.environ, "KVSTORE_URL": cluster.url},
            stdout=output,
            stderr=output,
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            kill(process)


def test_a_job_survives_the_machine_that_leads_it(cluster, tmp_path):
    logs = [tmp_path / "first", tmp_path / "second"]
    with ExitStack() as stack:
        agents = [stack.enter_context(agent(cluster, log)) for log in logs]
        wait_for(lambda: all("step 3\n" in log.read_text() for log in logs), "both work", 120)
        leader, other = (0, 1) if "rank 0" in logs[0].read_text() else (1, 0)
        kill(agents[leader])
        wait_for(lambda: " of 1, from" in logs[other].read_text(), "it is alone", 120)
        with kvstore.connect(cluster.url) as db:
            db.put("torch-job/end", True)
        assert agents[other].wait(timeout=240) == 0, logs[other].read_text()
    said = logs[other].read_text()
    assert "rank 1 of 2, from step 0\n" in said
    assert "rank 0 of 1, from step " in said
    assert "rank 0 of 1, from step 0\n" not in said
    assert said.endswith("done\n")


def test_a_job_that_grows_and_shrinks_draws_no_batch_twice(cluster, tmp_path):
    """One process begins, a second joins, and the first goes away."""
    logs = [tmp_path / "first", tmp_path / "second"]
    with agent(cluster, logs[0], "grows") as first:
        wait_for(lambda: "step 3\n" in logs[0].read_text(), "it works alone", 120)
        with agent(cluster, logs[1], "grows") as second:
            wait_for(lambda: logs[1].read_text().count("drew") > 3, "both work", 120)
            kill(first)
            wait_for(lambda: " of 1, from" in logs[1].read_text(), "it is alone", 120)
            with kvstore.connect(cluster.url) as db:
                db.put("grows/end", True)
            assert second.wait(timeout=120) == 0, logs[1].read_text()
    said = "".join(log.read_text() for log in logs)
    assert said.count("from step 0\n") == 1
    drawn = set(re.findall(r"rank (\d) drew (\d+) for step (\d+)", said))
    assert {rank for rank, _, _ in drawn} == {"0", "1"}
    assert len({batch for _, batch, _ in drawn}) == len(drawn)


def test_the_store_of_a_job_behaves_as_that_of_pytorch(cluster):
    from torch.distributed import HashStore, PrefixStore

    from kvstore.torch.rendezvous_backend import JobStore

    with kvstore.connect(cluster.url) as db:
        ours = JobStore(db, "store")
        for store in (HashStore(), PrefixStore("job", ours)):
            store.set_timeout(timedelta(seconds=1))
            store.set("text", "a")
            assert store.get("text") == b"a"
            assert [store.add("number", 2) for _ in range(3)] == [2, 4, 6]
            assert store.get("number") == b"6"
            assert store.check(["text", "number"])
            assert not store.check(["text", "missing"])
            assert store.compare_set("text", "b", "c") == b"a"
            assert store.compare_set("text", "a", "c") == b"c"
            assert store.compare_set("new", "", "first") == b"first"
            assert store.delete_key("text")
            assert not store.delete_key("text")
            with pytest.raises((LookupError, RuntimeError)):
                store.wait(["text"], timedelta(seconds=0.1))
