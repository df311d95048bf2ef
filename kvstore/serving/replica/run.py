"""Assemble and run a replica: `kvstore models serve`."""

from typing import Any

import kvstore
from kvstore.common.log import get_logger
from kvstore.serving.ports import Port, background, listening
from kvstore.serving.program import http_client, name_of, until_signal
from kvstore.serving.replica.engine import EngineSettings
from kvstore.serving.replica.port import replica_app
from kvstore.serving.replica.replica import Replica

log = get_logger(__name__)


async def run_replica(
    cluster: str,
    timeout: float,
    port: Port,
    model: str,
    settings: EngineSettings,
    **options: Any,
) -> None:
    """Run a model replica until SIGTERM or Ctrl-C. ``options`` are passed to `Replica`."""
    # uvicorn and llama.cpp close idle connections after 5 s, which can race with a new request.
    async with (
        http_client(5, keepalive_timeout=3) as http,
        kvstore.connect_async(cluster, timeout=timeout) as db,
    ):
        replica = Replica(db, http, model, settings, grace_s=port.grace_s, **options)
        app = replica_app(replica)
        async with (
            listening(app, port) as url,
            background(replica.follow()) as following,
            background(replica.run(url, name_of(url))) as running,
        ):
            log.info("replica runs", model=model, url=url)
            await until_signal(following, running)  # a failure of either ends the replica
            log.info("replica ends", model=model, url=url)
