"""Run the test suites of other projects, unchanged, against `kvstore redis`: ``make test-redis``.

Each suite comes from the source package of its project in the package registry, and is unpacked in
``var/redis-suites``. The suites run one after the other, because some delete all keys of all
databases. They expect a server at the usual ports, so everything runs in a network namespace of its
own: no other server can be reached from there. This needs Linux.

Redis's own suite runs as well if the source of Redis 7.0.15 is unpacked in
``var/redis-suites/redis-7.0.15`` and there is a ``tclsh``. ``make test-redis ARGS=units`` runs
only that, and ``ARGS='type/list scan'`` only some parts of it.
"""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from redis import Redis
from redis.exceptions import RedisError

ROOT: Final = Path("var/redis-suites").absolute()
PYTHON: Final = ROOT / "venv/bin/python"
UNITS_FOLDER: Final = ROOT / "redis-7.0.15"
KVSTORE: Final = Path(sys.executable).with_name("kvstore")
# A normal exit would wait for ever for a worker process that a failed test has left behind.
PYTEST_MAIN: Final = "import os, pytest; os._exit(pytest.console_main())"
PYTEST_OPTIONS: Final = ("-q", "--tb=line", "--timeout=300")
PYTEST: Final = ("-c", PYTEST_MAIN, *PYTEST_OPTIONS)
# Three tests of RQ give a worker 0.5 s to start. Without `fork`, they fail on Redis too.
USE_FORK: Final = "import multiprocessing; multiprocessing.set_start_method('fork')"
PLUGINS: Final = ("asyncio", "timeout", "xprocess", "rerunfailures", "celery")
TOOLS: Final = (
    "pytest",
    *[f"pytest-{one}" for one in PLUGINS],
    "psutil",
    "numpy",
    "pydantic",
    "redis==8.2.1",
)

DJANGO_SETTINGS: Final = """
DATABASES = {name: {"ENGINE": "django.db.backends.sqlite3"} for name in ("default", "other")}
SECRET_KEY = "of a test"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
USE_TZ = False
BACKEND = "django.core.cache.backends.redis.RedisCache"
CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": "redis://127.0.0.1:6379"}}
"""


NO_REDIS: Final = ("backend", "cache_backend", "database_backend", "security", "upgrade")
"""Celery's tests of other things."""


UNITS: Final = (
    *[f"type/{one}" for one in ("string", "incr", "list", "set", "zset", "hash")],
    *("type/stream", "type/stream-cgroups", "expire", "keyspace", "multi", "scan", "pubsub"),
)
"""The parts of Redis's own suite that are about commands of the gateway."""

UNITS_WITHOUT: Final = [
    *[f"-needs:{one}" for one in ("debug", "repl", "reset", "save", "config-maxmemory")],
    *("-external:skip", "-slow"),
]
"""Tests of servers that only Redis itself can be."""

UNITS_SKIPPED: Final = "|".join(
    (
        *("fuzz", "[Ss]tress", "[Cc]rash", "corrupt", "count overflow", "leak"),
        *("LCS", "SORT", "dump", "ziplist of various"),  # commands that the gateway does not have
        *("Keyspace notifications", "script timeout"),  # nor has it these
        "issue #4906",  # 60,000 writes, one after the other
    )
)
"""Names of tests that are left out: those that attack a server, and those of other features."""

UNITS_MAIN: Final = """
# Run Redis's suite. What it calls only to prepare a server is answered here.
proc is_preparation {words} {
    set words [string tolower [lrange $words 0 1]]
    expr {[lindex $words 0] in {function memory} || $words eq {config set}}
}
set file [open tests/test_helper.tcl]
set code [read $file]
close $file
set begin "proc r {args} \\{"
eval [string map [list $begin "$begin\n if {\\[is_preparation \\$args\\]} {return 128}"] $code]
"""


class Suite(NamedTuple):
    """A test suite.

    Attributes:
        package: The source package, with the version that the table of the docs is about.
        folder: Where to run it, within the package.
        command: The arguments of Python.
    """

    package: str
    folder: str
    command: tuple[str, ...]


SUITES: Final = (
    Suite(
        "redis==8.2.1",
        ".",
        (
            *PYTEST,
            *("-m", "not redismod and not onlycluster and not ssl"),
            *("-k", "not acl and not module and not bgsave and not slowlog"),
            *[f"tests/test_{name}.py" for name in ("commands", "pipeline", "lock", "scripting")],
            *[f"tests/test_{name}.py" for name in ("pubsub", "encoding")],
        ),
    ),
    Suite("rq==3.1.0", ".", ("-c", f"{USE_FORK}; {PYTEST_MAIN}", *PYTEST_OPTIONS, "tests")),
    Suite("kombu==5.7.0", ".", (*PYTEST, "t/integration/test_redis.py")),
    Suite("cachelib==0.17.2", "tests", (*PYTEST, "-p", "no:asyncio", "test_redis_cache.py")),
    Suite(
        "celery==5.7.0",
        ".",
        (
            *PYTEST,
            *("-p", "no:asyncio", "t/integration"),
            *[f"--ignore=t/integration/test_{name}.py" for name in NO_REDIS],
        ),
    ),
    Suite("huey==3.5.5", ".", ("-m", "huey.tests")),
    Suite(
        "django==5.2.20",
        "tests",
        (
            *("runtests.py", "--settings=settings_of_kvstore", "--parallel=1"),
            *("cache.tests.RedisCacheTests", "sessions_tests"),
        ),
    ),
)


def main() -> None:
    """Run the suites and print the results."""
    cluster = "up", "--dir", str(ROOT / "data"), "--port=17411", "--http-port=18411", "--no-load"
    gateway = KVSTORE, "redis", "--url", "kv://127.0.0.1:17411", "--port"
    if suites := _chosen():
        with running([KVSTORE, *cluster]), running([*gateway, "6379"]), running([*gateway, "6360"]):
            for port in (6379, 6360):
                wait_until_ready(port)
            for suite in suites:
                print(f"{suite.package:20} {_run(suite)}", flush=True)
    if UNITS_FOLDER.exists():
        everything = not sys.argv[1:] or "units" in sys.argv
        for unit in UNITS if everything else [one for one in UNITS if one in sys.argv]:
            print(f"{unit:20} {_run_unit(unit)}", flush=True)


def _chosen() -> list[Suite]:
    names = sys.argv[1:]
    return [one for one in SUITES if not names or one.package.split("==")[0] in names]


def _unpack() -> None:
    """Get the sources of the suites."""
    for package in [one.package for one in _chosen()]:
        folder = ROOT / package.replace("==", "-")
        if not folder.exists():
            source = f"--no-binary={package.split('==')[0]}"  # of this one, not of what builds it
            pip("download", "--no-deps", source, "-d", str(ROOT), package)
            unpack = "tar", "--no-same-owner", "-xzf", f"{folder}.tar.gz", "-C", str(ROOT)
            subprocess.run(unpack, check=True)


def pip(*arguments: str) -> None:
    """Run pip in the environment of the suites."""
    if not PYTHON.exists():
        subprocess.run([sys.executable, "-m", "venv", str(ROOT / "venv")], check=True)
    command = [str(PYTHON), "-m", "pip", "--disable-pip-version-check", "-q", *arguments]
    subprocess.run(command, check=True)


def is_alone() -> bool:
    """Whether this process is in a network namespace of its own, after `run_alone`."""
    return "IS_ALONE" in os.environ


def run_alone(module: str) -> None:
    """Run this program again, in a network namespace with nothing but its own loopback."""
    inside = 'ip link set lo up && exec "$@"', "sh", sys.executable, "-m", module, *sys.argv[1:]
    command = "unshare", "--map-root-user", "--net", "sh", "-c", *inside
    sys.exit(subprocess.run(command, env={**os.environ, "IS_ALONE": "1"}, check=False).returncode)


@contextmanager
def running(command: Sequence[str | Path], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program in the background; it logs to ``servers.log``."""
    with (ROOT / "servers.log").open("ab") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, **options)
        try:
            yield process
        finally:
            process.terminate()
            process.wait()


def wait_until_ready(port: int) -> None:
    """Wait until a server takes a write."""
    deadline = time.monotonic() + 120
    while True:
        try:
            with Redis(port=port) as client:
                client.set("ready", 1)
                return
        except RedisError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


def _run(suite: Suite) -> str:
    """Run a suite; returns the line in which its test runner counts."""
    name = suite.package.replace("==", "-")
    folder = ROOT / name / suite.folder
    if name.startswith("django"):
        (folder / "settings_of_kvstore.py").write_text(DJANGO_SETTINGS)
    environment = {
        **os.environ,
        "CI": "true",  # cachelib then uses the server that runs on port 6360
        "PATH": f"{PYTHON.parent}:{os.environ['PATH']}",  # RQ's tests start its programs
        "PYTHONPATH": str(ROOT / name),
        "PYTHONWARNINGS": "ignore",
        "TEST_BROKER": "redis://",  # of Celery
        "WORKER_LOGLEVEL": "INFO",  # two tests of Celery read what its worker logs
    }
    with (ROOT / f"{name}.log").open("w+") as log:
        command = [str(PYTHON), *suite.command]
        with subprocess.Popen(
            command, cwd=folder, env=environment, stdout=log, stderr=log, start_new_session=True
        ) as runner:
            try:
                runner.wait()
            finally:  # workers that are left would take the jobs of the next suite
                with suppress(ProcessLookupError):
                    os.killpg(runner.pid, signal.SIGKILL)
        log.seek(0)
        text = log.read()
    counts = re.findall(r"^=* ?(\d+ (?:passed|failed).*?)(?: =*)?$", text, re.MULTILINE)
    counts += re.findall(r"^(?:OK|FAILED \().*$", text, re.MULTILINE)
    return f"{counts[-1] if counts else 'did not run'} ({ROOT / name}.log)"


def _run_unit(unit: str) -> str:
    """Run a part of Redis's own suite; returns how many tests have passed and failed.

    It has a server of its own, which is fast: the suite sends one command after the other.
    """
    (UNITS_FOLDER / "main.tcl").write_text(UNITS_MAIN)
    options = "--singledb", "--durable", "--ignore-encoding", "--ignore-digest"
    server = "--host", "127.0.0.1", "--port", "6379"
    tests = "--tags", " ".join(UNITS_WITHOUT), "--skiptest", f"/{UNITS_SKIPPED}"
    name = ROOT / f"redis-{unit.replace('/', '-')}.log"
    with name.open("wb") as log:
        command = ["tclsh", "main.tcl", *server, *options, *tests]
        command += "--clients", "1", "--single", f"unit/{unit}"
        cluster = "up", "--nodes=1", "--copies=1", "--durability=os", "--no-load", "--redis=6379"
        data = f"--dir={ROOT / 'data-of-units'}"
        with running([KVSTORE, *cluster, data]), suppress(subprocess.TimeoutExpired):
            wait_until_ready(6379)
            subprocess.run(
                command, cwd=UNITS_FOLDER, stdout=log, stderr=log, timeout=600, check=False
            )
    text = name.read_bytes().partition(b"\n*** ")[0]
    passed, failed = [len(re.findall(rb"\[\S*%b\S*\]: " % one, text)) for one in (b"ok", b"err")]
    return f"{passed} passed, {failed} failed ({name})"


if __name__ == "__main__":
    if is_alone():
        main()
    else:
        if suites := _chosen():
            pip("install", *TOOLS, *[one.package for one in suites])
            _unpack()
        run_alone("tests.bench.redis_gateway.suites")
