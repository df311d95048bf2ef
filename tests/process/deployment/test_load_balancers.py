"""nginx and HAProxy with the configurations of `deploy/`, in front of three nodes with TLS."""

import asyncio
import http.client
import json
import os
import re
import signal
import subprocess
import threading
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from multiprocessing import get_context

import aiohttp
import psutil
import pytest

from kvstore.security.tls import client_context
from tests.bench.overload.cpu_limit import CpuLimit
from tests.support import secure_cluster
from tests.support.cluster_processes import can_stop, command_here, kill, make_cluster
from tests.support.load_balancer import FILES, are_installed, load_balancer
from tests.support.processes import pid_of
from tests.support.waiting import WAIT_S, wait_for

HOST = "127.0.0.1"
NO_ANSWER = 0
UNKNOWN = {NO_ANSWER, 502, 504}

pytestmark = [
    pytest.mark.long,
    pytest.mark.longest,
    pytest.mark.skipif(not are_installed(), reason="nginx or haproxy is not installed"),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    options = ["--slot-count", "8", "--stop-delay-s", "5"]
    cluster = make_cluster(tmp_path_factory.mktemp("balanced"), extra=options)
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.callback(kill, node)
        secure_cluster.start(cluster, tls=True, more_hosts=["db1.example.com"])
        yield cluster


class Caller(http.client.HTTPSConnection):
    """A keep-alive connection to a proxy. It never repeats a request."""

    def __init__(self, cluster, port):
        folder = cluster.directory / "certs/client"
        super().__init__(HOST, port, timeout=WAIT_S, context=client_context(folder))
        self.login = {"Authorization": f"Bearer {(folder / 'token').read_text().strip()}"}

    def ask(self, method, target, body=None, **headers):
        self.request(method, target, body, self.login | headers)
        answer = self.getresponse()
        assert answer.status < 300, answer.read()
        return answer

    def attempt(self, method, target, body=None, headers=None):
        """Return the status, body and ETag of a request that may fail."""
        try:
            self.request(method, f"{target}?timeout=60", body, self.login | (headers or {}))
            answer = self.getresponse()
            return answer.status, answer.read(), answer.headers["ETag"]
        except OSError, http.client.HTTPException:
            self.close()
            return NO_ANSWER, b"", None


def in_one_chunk(body):
    """Return the arguments for a chunked body that arrives in one piece."""
    return b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body), {"Transfer-Encoding": "chunked"}


@pytest.fixture
def ports(cluster):
    with ExitStack() as stack:
        yield {name: stack.enter_context(load_balancer(name, cluster)) for name in FILES}


@contextmanager
def calling(cluster, ports, work, callers):
    """Let callers of each proxy repeat ``work(caller, name, round)``.

    Yields a function that waits until each caller has done another whole round.
    """
    done = threading.Event()
    rounds = {f"{proxy}{number}": 0 for proxy in ports for number in range(callers)}

    def repeat(name):
        with closing(Caller(cluster, ports[name.rstrip("0123456789")])) as caller:
            while not done.is_set():
                work(caller, name, rounds[name])
                rounds[name] += 1

    def wait_for_rounds():
        before = dict(rounds)

        def have_advanced():
            for ended in (each for each in running if each.done()):
                ended.result()
            return all(rounds[name] > before[name] + 1 for name in rounds)

        wait_for(have_advanced, "each caller has done another round")

    with ThreadPoolExecutor(len(rounds)) as pool:
        running = [pool.submit(repeat, name) for name in rounds]
        try:
            wait_for_rounds()
            yield wait_for_rounds
        finally:
            done.set()
    for each in running:
        each.result()


def restart_each(cluster, stop, after_each):
    for node in cluster.nodes:
        wait_for(partial(can_stop, cluster, node.name), f"{node.name} can stop")
        stop(node)
        after_each()
        cluster.start_node(node)
        cluster.wait_ready(WAIT_S)
    after_each()


@pytest.mark.parametrize("name", FILES)
def test_keys_watches_and_large_values_stay_intact(cluster, ports, db, name):
    large = os.urandom(3_000_000)
    with closing(Caller(cluster, ports[name])) as caller:
        for path, key in {"https://x": "https://x", "%2F" * 4_000: "/" * 4_000}.items():
            caller.ask("PUT", f"/v1/kv/{name}{path}?timeout=60", b"value").read()
            assert db.get(name + key) == b"value"
            caller.ask("DELETE", f"/v1/kv/{name}{path}?timeout=60").read()
            assert db.get(name + key) is None
        caller.ask("PUT", f"/v1/kv/{name}?timeout=60", large).read()
        assert caller.ask("GET", f"/v1/kv/{name}?timeout=60").read() == large
        with caller.ask("GET", "/v1/watch?prefix=watched", Long="x" * 40_000) as events:
            assert any(b"started" in line for line in events)
            db.put("watched", 1)
            assert any(b"watched" in line for line in events)


@pytest.mark.parametrize("name", FILES)
def test_curl_uploads_from_a_pipe_at_any_size(cluster, ports, db, name):
    certs = cluster.directory / "certs/client"
    command = ["curl", "-f", "--cacert", certs / "ca.crt", "-T", "-"]
    command += ["--oauth2-bearer", (certs / "token").read_text().strip()]
    command += [f"https://{HOST}:{ports[name]}/v1/kv/piped?timeout=60"]
    for value in map(os.urandom, (0, 100, 3_000_000)):
        subprocess.run(command, input=value, capture_output=True, check=True, timeout=WAIT_S)
        assert db.get("piped") == value


def edited(name, folder, old, new):
    """Return a proxy's file with one change."""
    text = FILES[name].read_text()
    assert old in text
    file = folder / FILES[name].name
    file.write_text(text.replace(old, new, 1))
    return file


@pytest.mark.parametrize(
    ("rule", "statuses"),
    [
        ("deny all;", [403, 403, 403, 403]),
        ("auth_basic store; auth_basic_user_file /dev/null;", [401, 401, 401, 401]),
        ("limit_except GET { deny all; }", [200, 403, 403, 403]),
    ],
)
def test_an_access_rule_of_nginx_covers_all_methods(cluster, db, tmp_path, rule, statuses):
    db.put("guarded", b"kept")
    file = edited("nginx", tmp_path, "location / {", "location / { " + rule)
    with load_balancer("nginx", cluster, file) as port, closing(Caller(cluster, port)) as caller:
        methods = "GET", "POST", "PUT", "DELETE"
        assert [caller.attempt(method, "/v1/kv/guarded")[0] for method in methods] == statuses
    assert db.get("guarded") == b"kept"


def test_nginx_logs_no_keys_of_requests_that_it_serves(cluster):
    with load_balancer("nginx", cluster) as port, closing(Caller(cluster, port)) as caller:
        for method in "PUT", "GET", "HEAD", "DELETE":
            caller.ask(method, "/v1/kv/private?timeout=60").read()
    folder = cluster.directory / f"nginx-{port}"
    assert "private" not in (folder / "access.log").read_text() + (folder / "log").read_text()


@pytest.mark.parametrize("name", FILES)
def test_callers_use_a_name_that_no_node_has(cluster, name, tmp_path):
    file = FILES[name]
    if name == "haproxy":  # the default from 3.3 on, which our own setting must override
        default = "default-server sni req.hdr(host),field(1,:)\n"
        file = edited(name, tmp_path, "default-server ", default + "default-server ")
    with load_balancer(name, cluster, file) as port, closing(Caller(cluster, port)) as caller:
        host = {"Host": "store.example.org"}
        assert caller.attempt("PUT", f"/v1/kv/named-{name}", b"x", host)[0] == 201
        assert caller.attempt("GET", f"/v1/kv/named-{name}", None, host)[:2] == (200, b"x")


def test_a_rolling_restart_fails_no_request_and_repeats_none(cluster, ports):
    def write(caller, name, number):
        key = f"/v1/kv/rolling-{name}"
        body, chunked = in_one_chunk(b"mine")
        assert caller.attempt("PUT", key, body, chunked | {"If-None-Match": "*"})[0] == 201
        assert caller.attempt("DELETE", key)[0] == 204
        assert caller.attempt("POST", f"{key}-count/incr")[:2] == (200, b"%d" % (number + 1))
        threading.Event().wait(0.02)  # leaves CPU time to the restart

    with calling(cluster, ports, write, callers=2) as wait_for_rounds:
        restart_each(cluster, lambda node: node.stop(WAIT_S), wait_for_rounds)


def test_a_reload_of_nginx_fails_no_write(cluster, ports):
    master = int((cluster.directory / f"nginx-{ports['nginx']}/pid").read_text())

    def workers():
        return set(psutil.Process(master).children())

    def write(caller, name, number):
        caller.close()  # a reload closes idle connections, which is no fault
        assert caller.attempt("PUT", f"/v1/kv/reloaded-{name}", b"x")[0] in (200, 201)

    with calling(cluster, {"nginx": ports["nginx"]}, write, callers=8) as wait_for_rounds:
        for _ in range(20):
            old = workers()
            os.kill(master, signal.SIGHUP)
            wait_for(lambda old=old: not old & workers(), "the old workers have ended")
            wait_for_rounds()


def test_a_kill_repeats_no_write(cluster, ports):
    def write(caller, name, number):
        """Nobody else writes these keys, so only a repetition can find them changed."""
        key = f"/v1/kv/killed-{name}-{number}"
        body, headers = in_one_chunk(b"mine") if number % 2 else (b"mine", {})
        status, _, _ = caller.attempt("PUT", key, body, headers | {"If-None-Match": "*"})
        assert status in {201, 429, 503, *UNKNOWN}, name
        if status == 201:
            assert caller.attempt("DELETE", key)[0] in {204, 429, 503, *UNKNOWN}, name

    with calling(cluster, ports, write, callers=24) as wait_for_rounds:
        restart_each(cluster, kill, wait_for_rounds)


@contextmanager
def frozen(nodes):
    for node in nodes:
        node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for node in nodes:
            node.signal(signal.SIGCONT)


def lowered(name, folder):
    """Return a proxy's file with limits of four writes, eight reads and eight uploads."""
    limits = iter((" 4", " 8"))
    limit = r"(?:(?<=int gt)|(?<=ringkv_writes)|(?<=ringkv_other)) \d+"
    text, count = re.subn(limit, lambda _: next(limits), FILES[name].read_text())
    assert count == 2
    file = folder / FILES[name].name
    file.write_text(text)
    return file


@pytest.mark.parametrize("name", FILES)
def test_only_the_excess_is_refused_and_transfers_do_not_count(cluster, db, name, tmp_path):
    db.put("download", os.urandom(20_000_000))
    with ExitStack() as stack:
        port = stack.enter_context(load_balancer(name, cluster, lowered(name, tmp_path)))

        def connect():
            return stack.enter_context(closing(Caller(cluster, port)))

        uploads = [connect() for _ in range(6)]
        for number, upload in enumerate(uploads):
            empty = {"Content-Length": "0"}  # as Java's HttpClient sends it
            stack.enter_context(connect().ask("GET", "/v1/watch?prefix=none", **empty))
            stack.enter_context(connect().ask("GET", "/v1/kv/download?timeout=60"))
            length = {"Content-Length": "200000"}
            upload.request("PUT", f"/v1/kv/up{number}?timeout=60", b"x", upload.login | length)
        connect().ask("PUT", "/v1/kv/small?timeout=60", b"small").read()
        for upload in uploads:
            upload.send(bytes(199_999))
            assert upload.getresponse().status in (200, 201)

        callers = [connect() for _ in range(40)]
        pool = stack.enter_context(ThreadPoolExecutor(len(callers)))
        with frozen(cluster.nodes):
            keys = {
                pool.submit(caller.attempt, "PUT", f"/v1/kv/{name}-flood{n}", b"x"): n
                for n, caller in enumerate(callers)
            }
            wait_for(lambda: any(each.done() for each in keys), "the proxy refuses a request")
            watchers = [connect() for _ in range(20)]
            for watcher in watchers:
                watcher.request("GET", "/v1/watch?prefix=none", headers=watcher.login)
        assert {stack.enter_context(each.getresponse()).status for each in watchers} == {200}
        answers = {f"{name}-flood{n}": each.result() for each, n in keys.items()}
        refused = {key: body for key, (status, body, _) in answers.items() if status == 429}
        assert {json.loads(body)["type"] for body in refused.values()} == {"/problems/overloaded"}
        assert db.get_many(refused) == {}
        assert len(refused) <= len(callers) - 4
        wait_for(lambda: connect().attempt("PUT", "/v1/kv/small", b"x")[0] == 200, "it serves")


class Counters:
    """Counters that two callers each increment by compare-and-swap, and what the callers were told.

    A counter also records each caller's last attempt. So a caller learns from its next read whether
    an attempt without a clear answer was applied, and notices one that was refused and yet applied.
    """

    def __init__(self):
        self.applied = {}
        self._unknown = set()

    def increment(self, caller, name, number):
        proxy = name.rstrip("0123456789")
        key = f"counter-{proxy}-{int(name.removeprefix(proxy)) // 2}"
        status, body, etag = caller.attempt("GET", f"/v1/kv/{key}")
        if status not in (200, 404):
            return
        counter = json.loads(body) if status == 200 else {"count": 0}
        self.check(key, counter, name)
        headers = {"If-Match": etag} if status == 200 else {"If-None-Match": "*"}
        body = json.dumps(counter | {"count": counter["count"] + 1, name: number}).encode()
        body, chunked = in_one_chunk(body) if number % 2 else (body, {})
        headers |= chunked | {"Content-Type": "application/json"}
        status, _, _ = caller.attempt("PUT", f"/v1/kv/{key}", body, headers)
        if status in (200, 201):
            self.applied.setdefault(key, set()).add((name, number))
        elif status in UNKNOWN:
            self._unknown.add((name, number))
        else:
            assert status in (412, 429, 503)

    def check(self, key, counter, name):
        """Check that the caller's last attempt in a counter was not reported as refused."""
        applied = self.applied.setdefault(key, set())
        if (last := (name, counter.get(name))) in self._unknown:
            applied.add(last)
        assert name not in counter or last in applied


@pytest.mark.parametrize("name", FILES)
def test_counters_stay_exact_through_kills_a_restart_and_an_overload(cluster, ports, db, name):
    counters = Counters()
    with calling(cluster, {name: ports[name]}, counters.increment, callers=24) as wait_for_rounds:
        restart_each(cluster, kill, wait_for_rounds)
        restart_each(cluster, lambda node: node.stop(WAIT_S), wait_for_rounds)
        overload(cluster, ports[name])
        wait_for_rounds()
    for key, counter in db.get_many(counters.applied).items():
        for caller in counter.keys() - {"count"}:
            counters.check(key, counter, caller)
        assert counter["count"] == len(counters.applied[key])


def overload(cluster, port):
    """Flood a proxy while each node has a twentieth of a core."""
    limits = [CpuLimit(pid_of(node), 0.05) for node in cluster.nodes]
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        flooding = pool.submit(flood, port, cluster.directory / "certs/client")
        while not flooding.done():
            wait([flooding], min(limit.enforce() for limit in limits))
    for node in cluster.nodes:
        node.signal(signal.SIGCONT)
    flooding.result()


def flood(port, certs):
    """Let 800 callers write without a pause, until 1,000 were served and 5,000 refused."""
    statuses = Counter()
    token = (certs / "token").read_text().strip()

    async def write(session):
        while statuses[429] < 5_000 or statuses[200] + statuses[201] < 1_000:
            with suppress(aiohttp.ClientError):
                async with session.put(f"/v1/kv/flood{statuses.total()}", data=b"x") as answer:
                    await answer.read()
                    statuses[answer.status] += 1

    async def run():
        connector = aiohttp.TCPConnector(limit=0, ssl=client_context(certs))
        login = {"Authorization": f"Bearer {token}"}
        url = f"https://{HOST}:{port}"
        async with aiohttp.ClientSession(url, connector=connector, headers=login) as session:
            await asyncio.wait_for(asyncio.gather(*(write(session) for _ in range(800))), WAIT_S)

    asyncio.run(run())


def test_can_stop_does_not_count_on_a_node_in_its_stop_delay(tmp_path):
    cluster = make_cluster(tmp_path, extra=["--slot-count", "8", "--stop-delay-s", "300"])
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.callback(kill, node)
        secure_cluster.start(cluster, tls=False)
        ask = partial(command_here, "can-stop", url=cluster.url)
        wait_for(partial(can_stop, cluster, "n3"), "n3 can stop")
        cluster.nodes[0].process.terminate()
        wait_for(lambda: "n1 is stopping" in ask("n3").stdout, "n3 must stay")
        losses = json.loads(ask("-o", "json").stdout)
        assert [row["loss"] for row in losses if row["slots_lost"]] == ["n2", "n3"]
        cluster.nodes[1].process.terminate()
        wait_for(lambda: "n1 and n2 are stopping" in ask("n3").stdout, "n3 must still stay")
