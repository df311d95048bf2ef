"""The HAProxy configuration and the import from Redis, as `docs/use/redis.md` shows them."""

import os
import re
import shutil
import signal
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from redis import Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

PAGE = Path(__file__).parents[3] / "docs" / "use" / "redis.md"


def needs(program):
    return pytest.mark.skipif(not shutil.which(program), reason=f"there is no {program} on PATH")


def block_with(text):
    blocks = re.findall(r"```text\n(.*?)```", PAGE.read_text(), re.DOTALL)
    (block,) = [block for block in blocks if text in block]
    return block


def client(port, **options):
    no_retry = Retry(NoBackoff(), 0)
    return Redis("127.0.0.1", port, socket_timeout=WAIT_S, retry=no_retry, **options)


def info_of(db):
    """Return the server's INFO; nothing if the connection fails."""
    try:
        return db.info()
    except RedisError:
        return {}


@contextmanager
def running(*command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@needs("haproxy")
def test_haproxy_moves_all_clients_to_the_standby_and_back(fresh, tmp_path):
    with ExitStack() as stack:
        ports = [stack.enter_context(gateway(fresh.url, kill=True)) for _ in range(2)]
        active, standby = [stack.enter_context(client(port)).info()["process_id"] for port in ports]
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        configuration = (
            block_with("listen redis")
            .replace("127.0.0.1:6379", f"fd@{listener.fileno()}")
            .replace("gateway1:6379", f"127.0.0.1:{ports[0]}")
            .replace("gateway2:6379", f"127.0.0.1:{ports[1]}")
        )
        (tmp_path / "haproxy.cfg").write_text(configuration)
        command = "haproxy", "-db", "-f", tmp_path / "haproxy.cfg"
        stack.enter_context(running(*command, pass_fds=[listener.fileno()]))
        db = stack.enter_context(client(listener.getsockname()[1]))
        with client(ports[0]) as direct:
            direct.rpush("jobs", "job")

        def jobs_at(pid):
            try:
                info, jobs = db.pipeline(transaction=False).info().llen("jobs").execute()
            except RedisError:
                return None
            return info["process_id"] == pid and jobs

        assert wait_for(lambda: jobs_at(active), "the active gateway serves") == 1
        for fault, pid in (
            (signal.SIGSTOP, standby),
            (signal.SIGCONT, active),
            (signal.SIGKILL, standby),
        ):
            os.kill(active, fault)
            assert wait_for(lambda pid=pid: jobs_at(pid), f"clients move after {fault.name}") == 1


def fill(db):
    db.set("string", b"\xff" * 2_000_000)
    db.set("expiring", 1, ex=100_000)
    db.rpush("list", *range(500))
    db.hset("hash", mapping=dict.fromkeys(range(500), "value"))
    db.sadd("set", *range(500))
    db.zadd("sorted", {str(number): number / 7 for number in range(500)})
    for number in range(5):
        db.xadd("stream", {"number": number})
    db.xgroup_create("stream", "group", 0)
    db.xreadgroup("group", "consumer", {"stream": ">"}, count=2)


def contents(db):
    return [
        sorted(db.keys()),
        db.mget("string", "expiring"),
        db.pexpiretime("expiring"),
        db.lrange("list", 0, -1),
        db.hgetall("hash"),
        db.smembers("set"),
        db.zrange("sorted", 0, -1, withscores=True),
        db.xrange("stream"),
        db.xpending("stream", "group"),
    ]


@needs("redis-server")
@needs("redis-cli")
def test_an_append_only_file_brings_all_data_in(fresh, tmp_path_factory):
    folder = tmp_path_factory.mktemp("r")
    path = str(folder / "s")
    server = "redis-server", "--port", "0", "--unixsocket", path, "--save", ""

    def shell(lines):
        return subprocess.run(
            lines, shell=True, cwd=folder, capture_output=True, text=True, check=True
        )

    with ExitStack() as stack:
        stack.enter_context(running(*server, cwd=folder, stdout=subprocess.DEVNULL))
        old = [
            stack.enter_context(Redis(unix_socket_path=path, db=n, socket_timeout=WAIT_S))
            for n in (0, 3)
        ]
        version = wait_for(lambda: info_of(old[0]), "Redis answers")["redis_version"]
        if int(version.split(".")[0]) < 7:
            pytest.skip("the manual describes Redis 7")
        for db in old:
            fill(db)
        shell(block_with("BGREWRITEAOF").replace("-h old", f"-s {path}"))

        def is_written():
            info = old[0].info("persistence")
            return info["aof_rewrite_in_progress"] == info["aof_rewrite_scheduled"] == 0

        wait_for(is_written, "the file is written")
        port = stack.enter_context(gateway(f"{fresh.url}/?timeout={WAIT_S}"))
        sent = shell(block_with("--pipe").replace("-h gateway1", f"-h 127.0.0.1 -p {port}"))
        assert "errors: 0," in sent.stdout.splitlines()[-1]
        for number, db in zip((0, 3), old, strict=True):
            assert contents(stack.enter_context(client(port, db=number))) == contents(db)
