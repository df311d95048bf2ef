"""`kvstore redis` as a real process, also while nodes are killed, frozen and started again."""

import signal
import threading
import time
from itertools import count

import pytest
from redis import Redis

from tests.support.cluster_processes import kill
from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S, wait_for


def client(port):
    return Redis(host="127.0.0.1", port=port, socket_timeout=WAIT_S, socket_connect_timeout=WAIT_S)


def test_gateways_share_their_keys_which_outlive_them(fresh):
    url = f"{fresh.url}/?timeout={WAIT_S}"
    with gateway(url) as port, client(port) as db:
        with gateway(url, kill=True) as other_port, client(other_port) as other:
            assert other.lpush("jobs", "first", "second") == 2
            assert other.pipeline().set("done", 0).incr("done").execute() == [True, 1]
        assert db.brpop(["jobs"])[1] == b"first"
        assert db.eval("return redis.call('RPOP', KEYS[1])", 1, "jobs") == b"second"
        assert db.get("done") == b"1"


@pytest.mark.long
def test_a_blocking_command_never_times_out_early(fresh):
    timeout_s = 0.0104  # uvloop rounds it down
    with gateway(f"{fresh.url}/?timeout={WAIT_S}") as port, client(port) as db:
        for _ in range(100):
            began = time.perf_counter()
            assert db.blpop(["no jobs"], timeout=timeout_s) is None
            assert time.perf_counter() - began >= timeout_s


@pytest.mark.long
def test_a_queue_loses_and_doubles_nothing_while_nodes_die(fresh):
    """As Celery does it: take a job and remember it, then acknowledge it in a transaction."""
    with gateway(fresh.url) as one, gateway(fresh.url) as other:
        done, errors, stopping = [], [], threading.Event()
        added = count()

        def produce(port):
            with client(port) as db:
                while not stopping.is_set():
                    db.lpush("jobs", next(added))

        def consume(port):
            with client(port) as db:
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
        with client(one) as db:
            wait_for(lambda: not db.exists("jobs") or errors, "all jobs are taken")
            db.lpush("jobs", *["end"] * 4)
            for thread in threads:
                thread.join()
            assert not errors
            assert db.exists("unacked", "unacked_index") == 0
        assert sorted(done) == list(range(next(added)))
