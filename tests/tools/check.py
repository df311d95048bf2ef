"""Run the checks that take too long for CI: ``make check PARTS=...``.

Without a list of parts, it runs those of a release, and prints one table. A part that fails does
not stop the others. A part that cannot run on this machine counts as failed: its tests would only
be skipped. Each run takes new seeds, and keeps its logs in a folder of its own under ``var/check``.
"""

import argparse
import random
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from tests.support import network_namespaces, systemd_machines
from tests.support.paths import ROOT
from tests.vms import disk

SEED: Final = random.randrange(10**6, 10**9)


class Need(NamedTuple):
    """What a part needs of the machine."""

    what: str
    is_met: Callable[[], bool]


class Part(NamedTuple):
    """One check."""

    command: str
    """A line for the shell, to which the user's arguments are appended."""
    need: Need | None = None
    is_good: Callable[[str], bool] = lambda _: True
    """Judges the output of a command whose exit status does not tell."""
    installs: str = ""
    """The Makefile's groups of packages that it needs."""


REDIS_FAILURES_KNOWN: Final = {"redis": 114, "celery": 5}
"""Tests of others that fail, for the reasons in `docs/reference/redis.md`."""


def only_known_failures(output: str) -> bool:
    """Whether every suite of `make test-redis` ran, with no more failures than are known."""
    suites = re.findall(r"^([\w-]+)==\S+ +(.*) \(.*\.log\)$", output, re.MULTILINE)
    for name, counts in suites:
        failures = sum(map(int, re.findall(r"(\d+) (?:failed|error)", counts)))
        has_run = "passed" in counts or counts.startswith("OK")
        if not has_run or failures > REDIS_FAILURES_KNOWN.get(name.lower(), 0):
            return False
    return bool(suites)


NETWORKS: Final = Need("root and iproute2", network_namespaces.available)
MACHINES: Final = Need("root, iproute2 and systemd", systemd_machines.available)
GUESTS: Final = Need(disk.NEEDS, disk.available)
BROWSER: Final = Need("chromium", lambda: any(map(shutil.which, ("chromium", "chromium-browser"))))
LLAMA: Final = Need(
    "chromium, and llama-server of llama.cpp",
    lambda: BROWSER.is_met() and bool(shutil.which("llama-server")),
)
S3_SERVERS: Final = Need(
    "seaweedfs, minio-server and garage from conda-forge",
    lambda: all(map(shutil.which, ("weed", "minio", "garage"))),
)
FIREWALL: Final = Need(
    "root, iproute2, nftables and seaweedfs",
    lambda: network_namespaces.available() and all(map(shutil.which, ("nft", "weed"))),
)

PYTHON: Final = ".venv/bin/python -m"
PYTEST: Final = f"{PYTHON} pytest -q -p tests.support.file_times --dist loadgroup"
LONG: Final = f"{PYTEST} -n 4 -p tests.support.listed_skips --hypothesis-profile thorough"
NEMESIS: Final = f"{PYTHON} tests.nemesis.nemesis --seed {SEED}"

OF_A_RELEASE: Final = {
    "newest": Part(
        ".ci/newest -n 2 tests/values tests/wire tests/recipes tests/client"
        " --ignore tests/client/scanning"
    ),
    "lowest": Part(".ci/lowest -p tests.support.listed_skips"),
    "libraries": Part(
        f"{PYTEST} -n 2 -p tests.support.listed_skips -m libraries",
        installs="torch libraries queues time-machine-2 typescript",
    ),
    "fuzz": Part(f"{PYTHON} tests.fuzz.fuzz --seed {SEED}"),
    "fuzz-http": Part(
        f'PYTHONPATH="$PWD/.venv/schemathesis" {PYTHON} tests.fuzz.http_api --seed {SEED}',
        installs="schemathesis",
    ),
    "nemesis": Part(f"{PYTHON} tests.nemesis.redis_reads && {NEMESIS} --seconds 300"),
    "nemesis-haproxy": Part(f"{NEMESIS} --seconds 120 --load-balancer haproxy"),
    "nemesis-nginx": Part(f"{NEMESIS} --seconds 120 --load-balancer nginx"),
    "simulate": Part(f"{PYTHON} tests.simulation.simulate {SEED}:{SEED + 1_000}"),
    "long": Part(f"{LONG} -m 'long and not longest and not libraries'"),
    "longest": Part(f"{LONG} -m longest -k 'not minio and not garage'"),
    "s3-servers": Part(f"{LONG} -m longest -k 'minio or garage'", S3_SERVERS),
    "properties": Part(
        f"{PYTEST} -n 4 -m hypothesis --hypothesis-profile search --hypothesis-seed {SEED}"
    ),
    "plants": Part(f"{PYTHON} tests.simulation.plants"),
    "mixtures": Part(
        f"{PYTHON} tests.bench.overload --part mixtures --results var/bench-mixtures.json",
        installs="bench",
    ),
    "stalls": Part(f"{PYTHON} tests.stalls.stalls", FIREWALL),
    "stalls-plants": Part(f"{PYTHON} tests.stalls.stalls --plants", FIREWALL),
    "redis": Part(f"{PYTHON} tests.bench.redis_gateway.suites", is_good=only_known_failures),
    "redis-jobs": Part(
        f"REDIS_JOBS=${{JOBS:-10000}} {PYTEST} -m libraries tests/process/redis/test_many_jobs.py",
        installs="libraries queues",
    ),
    "routines": Part(f"{PYTHON} tests.bench.faults.routines", NETWORKS),
    "machines": Part(f"{PYTEST} -m machines", MACHINES),
    "vms": Part(f"{PYTHON} tests.vms check", GUESTS),
    "models": Part(f"{PYTHON} examples.model_service.run", installs="torch"),
    "engine": Part(
        'GGUF_MODELS="$PWD/.venv/gguf" PYTHONPATH="$PWD/.venv/engine"'
        f" {PYTEST} -m engine tests/process/serving/test_real_engine.py",
        LLAMA,
        installs="engine",
    ),
    "screenshot": Part(f"{PYTHON} tests.tools.screenshot", BROWSER),
}

PARTS: Final = OF_A_RELEASE | {
    # These two measure the tests.
    "coverage": Part(f"{PYTHON} tests.tools.line_coverage"),
    "mutants": Part(
        f'PYTHONPATH="$PWD/.venv/mutmut" {PYTHON} tests.mutants.mutants', installs="mutmut"
    ),
}

PASSED: Final = "passed"


def run(part: Part, arguments: Sequence[str], log: Path, *, shows_output: bool) -> str:
    """Run a part with its output in ``log``, and return its result."""
    if part.need and not part.need.is_met():
        return f"not run: needs {part.need.what}"
    command = f"{part.command} {shlex.join(arguments)}"
    if stamps := " ".join(f".venv/installed-{group}" for group in part.installs.split()):
        command = f"make --silent {stamps} && {command}"
    output: list[str] = []
    with (
        log.open("w", buffering=1) as file,
        subprocess.Popen(
            command,
            shell=True,
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        ) as process,
    ):
        assert process.stdout is not None
        for line in chain([f"$ {command}\n"], process.stdout):
            output.append(line)
            file.write(line)
            if shows_output:
                print(line, end="", flush=True)
    return PASSED if process.returncode == 0 and part.is_good("".join(output)) else "FAILED"


def check(parts: Mapping[str, Part], arguments: Sequence[str], logs: Path) -> bool:
    """Run the parts, print the table, and return whether all passed."""
    logs.mkdir(parents=True, exist_ok=True)
    rows = [("part", "result", "time")]
    for name, part in parts.items():
        log = logs / f"{name}.log"
        print(f"{name}: {log}", file=sys.stderr, flush=True)
        begun = time.monotonic()
        result = run(part, arguments, log, shows_output=len(parts) == 1)
        rows.append((name, result, f"{time.monotonic() - begun:.0f} s"))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(str.ljust, row, widths)).rstrip())
    return all(result == PASSED for _, result, _ in rows[1:])


def main() -> None:
    """Run the parts that the command line names, or those of a release."""
    parser = argparse.ArgumentParser(description="Run rare checks.")
    parser.add_argument("parts", help="names, separated by spaces or commas")
    parser.add_argument("arguments", nargs="*", help="for the command of each part")
    given = parser.parse_args()
    names = given.parts.replace(",", " ").split() or list(OF_A_RELEASE)
    if not set(names) <= set(PARTS):
        print(f"make check PARTS=... takes any of: {' '.join(PARTS)}")
        sys.exit(names != ["list"])
    logs = ROOT / "var" / "check" / time.strftime("%Y-%m-%d-%H%M%S")
    sys.exit(not check({name: PARTS[name] for name in names}, given.arguments, logs))


if __name__ == "__main__":
    main()
