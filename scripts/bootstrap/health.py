"""Ask the nodes over HTTP how they are, with nothing but Python's own library."""

import json
import ssl
import urllib.error
import urllib.request
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from kvstore.system.paths import exists
from scripts.bootstrap.options import Node

READY: Final = "200"
NO_ANSWER: Final = "no answer"
NOT_A_MEMBER: Final = "not a member"


class Health:
    """Asks nodes, with TLS if there are certificates."""

    def __init__(self, certs: Path | None) -> None:
        self.scheme = "https" if certs is not None else "http"
        self._certs = certs

    @cached_property
    def _opener(self) -> urllib.request.OpenerDirector:
        authority = self._certs / "ca.crt" if self._certs is not None else None
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=authority))
        return urllib.request.build_opener(urllib.request.ProxyHandler({}), https)

    def ask(self, nodes: Sequence[Node], question: str) -> list[str]:
        """Ask all nodes for /health/QUESTION at the same time; return `READY`, or each reason."""
        if self._certs is not None and not exists(self._certs / "ca.crt"):
            return ["no certificates yet"] * len(nodes)
        with ThreadPoolExecutor(32) as pool:
            urls = [f"{self.scheme}://{node.http_address}/health/{question}" for node in nodes]
            return list(pool.map(self._answer, urls))

    def cluster(self, node: Node) -> dict[str, Any]:
        """Return what an open node says of its cluster."""
        with self._opener.open(f"http://{node.http_address}/v1/cluster", timeout=5) as response:
            view: dict[str, Any] = json.load(response)
        return view

    def _answer(self, url: str) -> str:
        try:
            with self._opener.open(url, timeout=2) as response:
                return str(response.status)
        except urllib.error.HTTPError as error:
            try:
                return " ".join(str(json.load(error)["detail"]).split())
            except ValueError, KeyError, TypeError:
                return f"HTTP status {error.code}"
            finally:
                error.close()
        except OSError as error:
            return f"{NO_ANSWER}: {getattr(error, 'reason', error)}"
