"""`kvstore up`: run a cluster on this machine, to try the store and its behaviour in faults.

On a terminal this shows a live view (`local.dashboard`). Elsewhere, such as in a script or a
container, it prints the nodes' addresses and waits for a signal.

The nodes are started first. The modules that only this process needs are imported while the nodes
read their data.
"""

import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, nullcontext
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Final

import click

from kvstore.cli.help_layout import Command
from kvstore.cli.local.control_server import ControlServer
from kvstore.cli.local.keyboard import can_press_keys
from kvstore.cli.local.local_cluster import NODES_MAX, LocalCluster, nodes_in, program
from kvstore.cli.output import ExitStatus, stderr_console
from kvstore.cluster.limits import REPLICAS_MAX
from kvstore.common.setting_values import check_not_url
from kvstore.common.units import counted
from kvstore.server.settings import CONTROL_VARIABLE
from kvstore.system.signals import STOP_SIGNALS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rich.console import Console

    from kvstore.cli.local.controls import Controls

READY_TIMEOUT_S: Final = 180.0
"""Timeout for the nodes to become ready. It is ample even on a slow, busy machine."""
CHECK_INTERVAL_S: Final = 0.25
NODES_DEFAULT: Final = 3


def _parse_directory(_ctx: click.Context, _option: click.Parameter, given: str | Path) -> Path:
    try:
        check_not_url(given, "n*/IDENTITY")
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return Path(given)


@click.command(cls=Command, examples=["kvstore up", "kvstore up --nodes 5 --demo"])
@click.option(
    "--nodes",
    type=click.IntRange(1, NODES_MAX),
    metavar="COUNT",
    help=f"Number of nodes.  [default: as many as last time, or {NODES_DEFAULT}]",
)
@click.option(
    "--copies",
    type=click.IntRange(1, REPLICAS_MAX),
    metavar="COUNT",
    help="For a new cluster: copies of each key.  [default: 3]",
)
@click.option(
    "--zones",
    metavar="NAME,...",
    default="",
    help="For a new cluster: zones, assigned to the nodes round-robin. Copies are spread across "
    "the zones.",
)
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False),
    callback=_parse_directory,
    default=Path("var"),
    show_default=True,
    help="Directory for the data, which is kept between runs.",
)
@click.option(
    "--port",
    default=7401,
    metavar="PORT",
    show_default=True,
    help="Port of the first node; the others use the next ones.",
)
@click.option(
    "--http-port",
    default=8401,
    metavar="PORT",
    show_default=True,
    help="HTTP port of the first node; the others use the next ones.",
)
@click.option("--demo", is_flag=True, help="Load the cities of the world as sample data.")
@click.option(
    "--load/--no-load",
    default=None,
    help="Run a small steady load and show its pauses.  [default: on a terminal]",
)
@click.option(
    "--durability",
    type=click.Choice(["disk", "os"]),
    default="disk",
    show_default=True,
    help="With os, a power failure can lose the last writes, and leave a transaction partly "
    "applied.",
)
@click.option(
    "--redis",
    "redis_port",
    is_flag=False,
    flag_value=6379,
    type=click.IntRange(1, 65_535),
    metavar="[PORT]",
    help="Also run a Redis-compatible gateway, by default on port 6379.",
)
def up(
    nodes: int | None,
    copies: int | None,
    zones: str,
    directory: Path,
    port: int,
    http_port: int,
    demo: bool,
    load: bool | None,
    durability: str,
    redis_port: int | None,
) -> int:
    """Run a cluster on this machine. Ctrl-C or q stops it; its data is kept for the next run."""
    stopping = _stop_event()
    if demo:
        from kvstore.cli.local.demo import check_demo

        check_demo()
    server = ControlServer(click.get_current_context())
    os.environ[CONTROL_VARIABLE] = server.url  # the nodes inherit it
    nodes = nodes or nodes_in(directory) or NODES_DEFAULT
    cluster = LocalCluster(directory, nodes, port, http_port, ["--durability", durability])
    cluster.copies = copies
    cluster.zones = [zone for zone in zones.split(",") if zone]
    console = stderr_console()
    cluster.start()
    try:
        with nullcontext() if redis_port is None else _redis_gateway(cluster.url, redis_port):
            _run(cluster, server, stopping, demo=demo, load=load)
    finally:
        try:
            console.print("stopping ...")
        finally:  # stderr may be closed, as in `up 2>&1 | tee log`; still, the nodes must stop
            cluster.stop()
    console.print(f"stopped; the data is in {directory}/ for next time")
    return ExitStatus.OK


@contextmanager
def _redis_gateway(url: str, port: int) -> Iterator[None]:
    """Run `kvstore redis` as a subprocess during the block. It prints its own startup errors."""
    command = [*program(), "redis", "--url", url, "--port", str(port)]
    with subprocess.Popen(command) as gateway:
        try:
            yield
        finally:
            gateway.terminate()


def _run(
    cluster: LocalCluster,
    server: ControlServer,
    stopping: threading.Event,
    *,
    demo: bool,
    load: bool | None,
) -> None:
    """Wait until the newly started nodes are ready, then show their status until ``stopping``.

    ``demo`` first loads the demo data. ``load`` says whether to run a background write load. If it
    is None, the load runs only on an interactive terminal.
    """
    begun = time.monotonic()
    from kvstore.cli.local.controls import Controls
    from kvstore.cli.local.demo import load_cities
    from kvstore.cli.local.steady_load import SteadyLoad
    from kvstore.client import connect

    console = stderr_console()
    starting = f"starting {counted(len(cluster.nodes), 'node')} ..."
    if not console.is_terminal:
        console.print(starting)
    with console.status(starting) as status:

        def show(waiting: list[str]) -> None:
            status.update(f"{starting} waiting for {', '.join(waiting)}")

        cluster.wait_ready(READY_TIMEOUT_S, stopping, show)
        if not stopping.is_set():
            _replace_lost_nodes(cluster, stopping, console)
    if stopping.is_set():
        return
    ready = sum(node.state == "running" for node in cluster.nodes)
    # Scripts wait for these words, so they stay the same for one node.
    console.print(f"{ready} nodes ready in {time.monotonic() - begun:.1f} s")
    cities = 0
    if demo:
        with connect(cluster.url, timeout=30) as client:
            cities = load_cities(client, console, stopping)
        if stopping.is_set():
            return
    print_welcome(cluster, cities)
    on_terminal = can_press_keys()
    runs_load = on_terminal if load is None else load
    steady = SteadyLoad(cluster.url) if runs_load else None
    controls = Controls(cluster, steady)
    with server.serving(controls), steady or nullcontext():
        _watch(controls, stopping, console, on_terminal=on_terminal)


def _stop_event() -> threading.Event:
    """Return an event that is set when a stop signal arrives.

    A thread sets it, because a signal handler may interrupt code that holds the event's lock.
    `SimpleQueue.put` is reentrant.
    """
    stopping = threading.Event()
    signals: SimpleQueue[int] = SimpleQueue()

    def wait() -> None:
        signals.get()
        stopping.set()

    for number in STOP_SIGNALS:
        signal.signal(number, lambda received, _: signals.put(received))
    threading.Thread(target=wait, name="stop signals", daemon=True).start()
    return stopping


def _replace_lost_nodes(cluster: LocalCluster, stopping: threading.Event, console: Console) -> None:
    """Restart the nodes whose data was deleted, and print which nodes have left the cluster."""
    members = cluster.members()
    absent = [node for node in cluster.nodes if node.state == "no member"]
    for node in absent:
        if node.name in members:
            console.print(f"{node.name} has lost its data; the other nodes send it a copy")
            cluster.start_node(node)
        else:
            console.print(f"{node.name} has left the cluster and is not started")
    if absent:
        cluster.wait_ready(READY_TIMEOUT_S, stopping)


def print_welcome(cluster: LocalCluster, cities: int) -> None:
    """Print the addresses of the running nodes, and five commands to try.

    ``cities`` is the number of cities in the demo data; 0 if that data was not loaded.
    """
    running = [node for node in cluster.nodes if node.state == "running"]
    first = running[0]
    program = _program()
    url = "" if first.port == 7401 else f" --url kv://{first.address}"
    key = "city:2950159" if cities else "greeting"
    click.echo()
    for node in running:
        click.echo(f"  {node.name}  kv://{node.address}  http://127.0.0.1:{node.http_port}")
    click.echo(f"\n  dashboard: http://127.0.0.1:{first.http_port}/")
    if cities:
        click.echo(f"\n  {cities:,} cities under city:<id>  (GeoNames, CC BY 4.0)")
    click.echo("\nTry these commands in another terminal:")
    tries = [
        f"{program} get{url} {key}" if cities else f"{program} put{url} {key} hello",
        f"{program} incr{url} visits",
        f"{program} scan{url} city: --limit 5" if cities else f"{program} scan{url} --limit 5",
        f"curl http://127.0.0.1:{first.http_port}/v1/kv/{key}",
        f"{program} status{url}",
    ]
    for line in tries:
        click.echo(f"  {line}")
    click.echo()
    sys.stdout.flush()


def _program() -> str:
    """Return the program name for example commands: the path by which `kvstore` was started."""
    called = Path(sys.argv[0])
    if called.name != "kvstore":
        return "kvstore"
    try:
        return str(called.resolve().relative_to(Path.cwd()))
    except ValueError:
        return str(called)


def _watch(
    controls: Controls, stopping: threading.Event, console: Console, *, on_terminal: bool
) -> None:
    """Show the live dashboard until ``stopping`` is set; without a terminal, report node exits."""
    from kvstore.cli.local.dashboard import Dashboard, load_line

    if on_terminal:
        Dashboard(controls, stopping).run()
        return
    reported: set[str] = set()
    while not stopping.wait(CHECK_INTERVAL_S):
        for node in controls.cluster.nodes:
            if node.state in ("running", "frozen"):
                reported.discard(node.name)  # somebody has started it again
            elif node.state != "no member" and node.name not in reported:
                reported.add(node.name)
                console.print(f"node {node.name}: {node.state}; its log is {node.log_path}")
                if node.state != "killed":
                    console.print(node.log_tail())
    if controls.load is not None:
        console.print(load_line(controls.load))
        if controls.load.last_error:
            console.print(f"last error: {controls.load.last_error}")
