"""`kvstore doctor`: find problems, and say how to solve them.

There are two groups of checks. The cluster checks list the problems in the cluster report
(`status.diagnosis`), and test whether this machine reaches each node. The machine checks measure
the resources available to a node with its data in ``--dir``, so they are useful even before there
is a cluster.

A check ends as ok, advice, warn or bad. "bad" costs availability or safety now; "warn" will do so
when something else fails; with "advice" nothing is wrong yet. Every check that is not ok says what
to do.

The limits are round figures, each with its reason beside the constant.
"""

import asyncio
import os
import ssl
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal, NamedTuple, cast

import click

from kvstore.cli.admin import ASK_TIMEOUT_S, NoRoutes, ask_report, ask_routes
from kvstore.cli.help_layout import Command
from kvstore.cli.output import (
    cluster_options,
    output_option,
    print_columns,
    print_json,
)
from kvstore.client.address import parse_url
from kvstore.client.transport.dialling import dial_async
from kvstore.common.units import human_bytes
from kvstore.errors import SetupError, Unavailable, system_reason
from kvstore.node.status.cluster_report import ClusterReport, NodeRow
from kvstore.security.expiry import days_until
from kvstore.security.tls import client_context
from kvstore.storage.installed import why_no_engine
from kvstore.system.files import sync_file
from kvstore.system.paths import exists
from kvstore.system.resources import PLAIN_BUILD, disk_usage, open_files_limits, python_build
from kvstore.wire.protocol import Routes

State = Literal["ok", "advice", "warn", "bad"]

FSYNC_SAMPLES: Final = 32
FSYNC_BYTES: Final = 4_096
FSYNC_MS_WARN: Final = 10.0
"""Median fsync latency above which `doctor` warns.

A write waits for one fsync on two nodes. From 10 ms on, the disk takes most of a write's time.
"""
FSYNC_MS_BAD: Final = 50.0

OPEN_FILES_WARN: Final = 4_096
"""Open file limit below which `doctor` warns.

This is enough for the engine's files and a connection per client, with room for both to grow.
"""

DISK_FREE_SHARE_WARN: Final = 0.05
DISK_FREE_BYTES_WARN: Final = 2**30
"""Free disk space below which `doctor` warns.

Compaction needs free space: it writes new files before it deletes the old ones.
"""

MEMORY_BYTES_WARN: Final = 512 * 2**20
"""Available memory below which `doctor` warns. A node with 10 million keys needs less."""

NODES_MIN: Final = 3
"""The smallest cluster that survives the loss of one node."""


SECURITY: Final = "docs/operate/security.md has the certificates and tokens"
"""The advice shown when a node cannot be reached because of a certificate or token."""


class Check(NamedTuple):
    """The result of one check of `kvstore doctor`. ``advice`` is empty if ``state`` is "ok"."""

    name: str
    state: State
    found: str
    advice: str = ""
    steps: tuple[str, ...] = ()
    """The sentences of ``advice``, if it is a list of steps."""


@click.command(cls=Command, examples=["kvstore doctor --dir ./data"])
@cluster_options
@output_option
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path),
    default=Path(),
    show_default="the current directory",
    help="Data directory of a node on this machine.",
)
def doctor(url: str, timeout: float, output: str, directory: Path) -> int:
    """Check the cluster and this machine, and suggest how to fix any problems.

    -o name lists only the checks that warn or are bad. The exit status is 1 if a check is bad.
    Other formats also show advice, as checks with the state "advice".

    The command waits for the cluster's report as long as `kvstore status` does. It then checks each
    node's port, with a timeout of two seconds.
    """
    groups = {
        "cluster": asyncio.run(_cluster(url, timeout)),
        "machine": [*_own_certificates(parse_url(url).credentials.certs), *machine(directory)],
    }
    results = [*groups["cluster"], *groups["machine"]]
    if output == "json":
        print_json(
            [{"group": name} | one._asdict() for name, checks in groups.items() for one in checks]
        )
    elif output == "name":
        for one in results:
            if one.state in ("warn", "bad"):
                click.echo(one.name)
    else:
        rows = [(one.state, one.name, one.found) for one in results]
        print_columns(["state", "check", "found"], rows)
        advice = [one for one in results if one.advice]
        if advice:
            click.echo()
        for one in advice:
            click.echo(f"{one.name}:" if one.steps else f"{one.name}: {one.advice}")
            for step in one.steps:
                click.echo(f"  - {step}")
    return int(any(one.state == "bad" for one in results))


async def _cluster(url: str, timeout: float) -> list[Check]:
    try:
        report = await ask_report(url, timeout)
    except Unavailable as error:
        advice = "start the nodes, or name the right ones with --url"
        return [Check("cluster", "bad", str(error), SECURITY if error.of_credentials else advice)]
    tables = await ask_routes([node.address for node in report.nodes], timeout)
    checks = [*cluster_checks(report), *_reachable(report.nodes, tables)]
    credentials = parse_url(url).credentials
    if credentials.uses_tls:
        context = client_context(credentials.certs, as_admin=credentials.shows_admin_certificate)
        checks += await _certificates(report.nodes, context, timeout)
    return checks


def cluster_checks(report: ClusterReport) -> Iterator[Check]:
    """Convert the cluster report's problems and advice to checks; "ok" if it has no problems."""
    if not report.diagnosis:
        yield Check("cluster", "ok", report.headline)
    states: dict[str, State] = {"problem": "bad", "advice": "advice"}
    advised = [finding for finding in report.advice if finding.kind != "one-copy"]  # see "copies"
    for finding in [*report.diagnosis, *advised]:
        state = states.get(finding.level, "warn")
        yield Check(finding.kind, state, finding.statement, finding.remedy, tuple(finding.steps))
    if len(report.nodes) < NODES_MIN:
        advice = (
            "add nodes (kvstore join): with fewer than three, the loss of one node stops the store "
            "or loses data"
        )
        yield Check("copies", "warn", f"{len(report.nodes)} node(s)", advice)
    elif report.replicas < NODES_MIN:
        found = f"{report.replicas} of each key"
        yield Check("copies", "warn", found, "keep more copies: kvstore rebalance --replicas 3")


def _reachable(nodes: list[NodeRow], tables: list[Routes | NoRoutes]) -> Iterator[Check]:
    """Check that this machine reaches each node's client port.

    ``tables`` has each node's answer to a request for its routing table, or the failure. Also
    report a node that answers this machine although the other nodes consider it dead.
    """
    for node, table in zip(nodes, tables, strict=True):
        name = f"{node.name} reachable"
        if isinstance(table, NoRoutes):
            if node.state == "alive":
                advice = f"it is running: can this machine connect to {node.address}?"
                yield Check(name, "bad", table.detail, SECURITY if table.of_credentials else advice)
        elif node.state == "dead":
            found = f"{node.name} is running, but the other nodes cannot reach it"
            advice = "check the network between them, and do not replace or remove it"
            yield Check(name, "bad", found, advice)
        else:
            yield Check(name, "ok", node.address)


async def _certificates(
    nodes: list[NodeRow], context: ssl.SSLContext, timeout: float
) -> list[Check]:
    """Check the nodes' certificates as strictly as clients do."""
    refused: defaultdict[str, list[str]] = defaultdict(list)

    async def connect(node: NodeRow) -> None:
        with suppress(OSError):  # other checks report a node that is not reached
            try:
                async with asyncio.timeout(min(timeout, ASK_TIMEOUT_S)):
                    transport, _ = await dial_async(node.address, asyncio.Protocol, context)
            except ssl.SSLCertVerificationError as error:
                refused[system_reason(error)].append(node.name)
            else:
                cast("asyncio.Transport", transport).abort()

    await asyncio.gather(*map(connect, nodes))
    return [
        Check("certificates", "warn", f"clients may refuse {', '.join(sorted(names))}", why)
        for why, names in refused.items()
    ]


def _own_certificates(folder: Path | None) -> Iterator[Check]:
    """Check the expiry of the administrator certificate in ``folder``.

    The nodes do not have this certificate, so they cannot warn of its expiry.
    """
    if folder is not None and exists(folder / "admin.key"):
        from kvstore.security.certificates import read_expiry  # takes long to load

        with suppress(SetupError):  # OpenSSL accepts some formats that `cryptography` rejects
            expiry = read_expiry(folder / "admin.crt")
            state: State = "advice" if days_until(expiry.earliest) > 0 else "warn"
            for warning in expiry.warnings("the administrator's"):
                found, _, advice = warning.rpartition(": ")
                yield Check("admin.crt", state, found, advice)


_SLOW_DISK: Final = (
    "every write waits for the disk: use a local SSD, not a network or overlay file system, and "
    "do not share it with other write-heavy programs"
)


def machine(directory: Path) -> Iterator[Check]:
    """Check this machine's resources for running a node with its data in ``directory``."""
    yield fsync_check(directory)
    yield open_files_check(_open_files(directory))
    yield disk_check(directory)
    yield python_check(python_build())
    with suppress(ImportError):  # psutil does not know every system
        import psutil

        yield memory_check(psutil.virtual_memory().available)


def fsync_check(directory: Path) -> Check:
    """Measure the median time of a small durable write."""
    try:
        median_ms = _fsync_ms_median(_existing(directory))
    except OSError as error:
        reason = system_reason(error)
        advice = "give a directory with --dir that the node's user can write to"
        return Check("fsync", "bad", f"cannot write in {directory}: {reason}", advice)
    found = (
        f"{median_ms:.1f} ms for {FSYNC_BYTES} bytes (median of {FSYNC_SAMPLES}) on this machine"
    )
    if median_ms > FSYNC_MS_WARN:
        return Check("fsync", "bad" if median_ms > FSYNC_MS_BAD else "warn", found, _SLOW_DISK)
    return Check("fsync", "ok", found)


def open_files_check(limit: int) -> Check:
    """Check how many files a node can open, and so how many connections it can have."""
    from kvstore.server.process import connection_limit_for  # here, because it takes long to import

    found = (
        f"at most {limit}, which is enough for {connection_limit_for(limit):,} connections per port"
    )
    if limit < OPEN_FILES_WARN:
        advice = "raise it before the node starts: ulimit -n 65536, or LimitNOFILE= in systemd"
        return Check("open files", "warn", found, advice)
    return Check("open files", "ok", found)


def disk_check(directory: Path) -> Check:
    """Check the free disk space for the data."""
    try:
        size, free = disk_usage(_existing(directory))
    except OSError as error:
        reason = system_reason(error)
        advice = "give another directory with --dir"
        return Check("disk", "bad", f"cannot read {directory}: {reason}", advice)
    share = free / size if size else 0.0
    found = f"{human_bytes(free)} free of {human_bytes(size)} ({100 * share:.0f}%)"
    if share < DISK_FREE_SHARE_WARN or free < DISK_FREE_BYTES_WARN:
        advice = (
            "free some space, or move the data: the node refuses writes when less than "
            "--disk-reserve-bytes is free"
        )
        return Check("disk", "warn", found, advice)
    return Check("disk", "ok", found)


def memory_check(available_bytes: int) -> Check:
    """Check the memory that is available now."""
    found = f"{human_bytes(available_bytes)} available"
    if available_bytes < MEMORY_BYTES_WARN:
        advice = (
            "free some memory or lower --cache-bytes: a node that swaps is slow, and the other "
            "nodes may consider it dead"
        )
        return Check("memory", "warn", found, advice)
    return Check("memory", "ok", found)


def python_check(build: str) -> Check:
    """Check that the running Python installation can run a node.

    ``build`` is the description from `python_build`. If it says that Python was compiled without
    optimisations, the result is still "ok", but recommends a faster build.
    """
    if reason := why_no_engine():
        return Check("python", "warn", f"{build} cannot run a node", reason)
    if build.endswith(PLAIN_BUILD):
        build += ": nodes need 15 % less CPU time with the Python from your distribution or from uv"
    return Check("python", "ok", build)


def _open_files(directory: Path) -> int:
    """Return the limit on open files for the node whose data directory is ``directory``.

    If the node is not running, or its limit cannot be read, return the limit that a node would get
    if it were started now.
    """
    with suppress(OSError, ValueError):
        soft_limit, _ = open_files_limits(int((directory / "PID").read_text()))
        return soft_limit
    _, hard_limit = open_files_limits()  # a node raises its soft limit when it starts
    return hard_limit


def _existing(directory: Path) -> Path:
    """Return the directory, or its nearest parent that exists."""
    directory = directory.absolute()
    while not exists(directory) and directory != directory.parent:
        directory = directory.parent
    return directory


def _fsync_ms_median(directory: Path) -> float:
    times_ms = []
    with tempfile.TemporaryFile(dir=directory, prefix=".kvstore-doctor-", buffering=0) as file:
        block = os.urandom(FSYNC_BYTES)
        for _ in range(FSYNC_SAMPLES):
            begin = time.perf_counter()
            file.write(block)
            sync_file(file.fileno())
            times_ms.append(1_000 * (time.perf_counter() - begin))
    return statistics.median(times_ms)
