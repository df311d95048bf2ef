"""A queue of Redis, served by a real gateway, while nodes are killed, frozen and started again."""

from __future__ import annotations

import signal
import threading
from itertools import count

import pytest
from redis import Redis

from tests.support.cluster_processes import kill
from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S, wait_for


@pytest.mark.long
def test_a_queue_loses_and_doubles_nothing_while_nodes_die(fresh):
    """As Celery does it: take a job and remember it, then acknowledge it in a transaction."""
    with gateway(fresh.url) as one, gateway(fresh.url) as other:
        done, errors, stopping = [], [], threading.Event()
        added = count()

        def produce(port):
            with Redis(port=port) as db:
                while not stopping.is_set():
                    db.lpush("jobs", next(added))

        def consume(port):
            with Redis(port=port) as db:
                while (taken := db.brpop(["jobs"], timeout=60)) and taken[1] != b"end":
                    with db.pipeline() as pipe:
                        pipe.zadd("unacked_index", {taken[1]: 1}).hset("unacked", taken[1], "job")
                        assert pipe.execute() == [1, 1]
                        pipe.zrem("unacked_index", taken[1]).hdel("unacked", taken[1])
                        assert pipe.execute() == [1, 1]
                    done.append(int(taken[1]))

        def run(work, port):
            try:
                work(port)
            except Exception as error:
                errors.append(error)
                stopping.set()

        places = [(produce, one), (produce, other), *[(consume, one), (consume, other)] * 2]
        threads = [threading.Thread(target=run, args=place) for place in places]
        for thread in threads:
            thread.start()
        for node in fresh.nodes:
            for fault in ("kill", "freeze"):
                before = len(done)
                if fault == "kill":
                    kill(node)
                else:
                    node.signal(signal.SIGSTOP)
                wait_for(lambda n=before: len(done) > n + 50 or errors, "jobs go on")
                if fault == "kill":
                    fresh.start_node(node)
                else:
                    node.signal(signal.SIGCONT)
                fresh.wait_ready(WAIT_S)
        stopping.set()
        for thread in threads[:2]:
            thread.join()
        with Redis(port=one) as db:
            wait_for(lambda: not db.exists("jobs") or errors, "all jobs are taken")
            db.lpush("jobs", *["end"] * 4)
            for thread in threads:
                thread.join()
            assert not errors
            assert db.exists("unacked", "unacked_index") == 0
        assert sorted(done) == list(range(next(added)))
