"""`kvstore models serve` and `gateway`: language models as a service."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli.output import Duration, cluster_options

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from kvstore.serving.ports import Port


def _port_options(port: int) -> Callable[[Any], Any]:
    """Add the options that say where others connect."""

    def add(command: Any) -> Any:
        for option in (
            click.option(
                "--grace",
                "grace_s",
                type=Duration(),
                default="2m",
                show_default=True,
                help="Time for the last answers, when this process ends.",
            ),
            click.option(
                "--insecure",
                is_flag=True,
                help="Listen without TLS where other machines can connect.",
            ),
            click.option(
                "--certs",
                type=click.Path(file_okay=False, path_type=Path),
                metavar="DIR",
                help="Serve TLS with the certificate in this folder, from `kvstore certs node`.",
            ),
            click.option(
                "--port",
                type=click.IntRange(0, 65_535),
                default=port,
                show_default=True,
                help="Port to listen on; 0 takes any free one.",
            ),
            click.option(
                "--host", default="127.0.0.1", show_default=True, help="Address to listen on."
            ),
        ):
            command = option(command)
        return command

    return add


def _port(options: dict[str, Any]) -> Port:
    """Take the options of `_port_options` out of all options.

    Raises:
        SetupError: others could read along.
    """
    from kvstore.serving.ports import Port, check_open

    port = Port(*(options.pop(name) for name in ("host", "port", "certs", "grace_s")))
    check_open(port, insecure=options.pop("insecure"))
    return port


@click.command()
@cluster_options
@click.argument("name")
@click.argument("engine", nargs=-1, required=True, metavar="-- ENGINE...")
@_port_options(0)
@click.option("--alias", default="", help="Serve the revision with this alias, such as canary.")
@click.option(
    "--room",
    type=click.IntRange(1, 2),
    default=1,
    show_default=True,
    help="For how many models there is memory. With 2, a new revision starts beside the old one.",
)
@click.option(
    "--start",
    "start_s",
    type=Duration(),
    default="10m",
    show_default=True,
    help="Time for an engine to start.",
)
@click.option(
    "--silence",
    "silence_s",
    type=Duration(),
    default="5m",
    show_default=True,
    help="After this time without a word, an engine must answer a prompt, or is started again.",
)
def serve(
    url: str,
    timeout: float,
    name: str,
    engine: tuple[str, ...],
    **options: Any,
) -> None:
    """Serve a model on this machine: run an engine with its current revision.

    ENGINE is the command of any server with OpenAI's interface. In it, {model} stands for the
    folder with the files, and {port} for the port to listen on:

    kvstore models serve chat -- vllm serve {model} --host 127.0.0.1 --port {port}

    Clients do not connect here, but to `kvstore models gateway`.
    """
    from kvstore.serving.run import run_replica

    port = _port(options)
    _run(run_replica(url, timeout, port, name, engine, **options))


@click.command()
@cluster_options
@_port_options(8000)
@click.option(
    "--cors-origin",
    "origins",
    multiple=True,
    metavar="ORIGIN",
    help="Answer pages of this site, too, such as https://app.example.com.",
)
@click.option("--grpc-port", type=click.IntRange(0, 65_535), help="Answer over gRPC, too.")
@click.option(
    "--requests",
    type=click.IntRange(1),
    help="Requests that a key may send in a minute, unless `limit` says otherwise.",
)
@click.option(
    "--tokens",
    type=click.IntRange(1),
    help="Tokens of text that a key may use in a minute, unless `limit` says otherwise.",
)
@click.option(
    "--first-text",
    type=Duration(),
    default="2m",
    show_default=True,
    help="Time for a replica to begin its answer. Then another one is asked.",
)
@click.option(
    "--silence",
    type=Duration(),
    default="1m",
    show_default=True,
    help="Time between two pieces of an answer.",
)
@click.option(
    "--wait",
    "wait_s",
    type=Duration(),
    default="60s",
    show_default=True,
    help="Time to wait for a free replica.",
)
def gateway(
    url: str,
    timeout: float,
    requests: int | None,
    tokens: int | None,
    first_text: float,
    silence: float,
    **options: Any,
) -> None:
    """Answer requests for all models that are served, with OpenAI's interface.

    Run as many gateways as you like. Clients get the address http://HOST:PORT/v1.
    """
    from kvstore.serving.records import Limits
    from kvstore.serving.replies import TimeLimits
    from kvstore.serving.run import run_gateway
    from kvstore.system import raise_open_files

    raise_open_files()  # each request takes two connections, and each valid key one
    port = _port(options)
    limits = Limits(requests, tokens)
    times = TimeLimits(first_text=first_text, silence=silence)
    _run(run_gateway(url, timeout, port, limits, times, **options))


def _run(work: Coroutine[Any, Any, None]) -> None:
    from kvstore.log import configure_logging
    from kvstore.system import gateway_event_loop

    configure_logging()
    with asyncio.Runner(loop_factory=gateway_event_loop) as runner:
        runner.run(work)
