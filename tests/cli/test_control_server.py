"""The port on which `kvstore up` accepts commands from its nodes' dashboards."""

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.cli.local.control_server import ControlServer
from kvstore.cli.local.controls import Controls
from kvstore.cli.local.local_cluster import LocalCluster

PAGE = "http://127.0.0.1:3"  # the first node's HTTP port


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    server = ControlServer()
    with server.serving(Controls(LocalCluster(tmp_path, 2, 1, 3), None)):
        yield server.url


def ask(url: str, origin: str = PAGE, order: Any = None) -> Any:
    body = None if order is None else json.dumps(order).encode()
    request = urllib.request.Request(url, body, {"Origin": origin})
    with urllib.request.urlopen(request, timeout=100) as answer:
        assert answer.headers["Access-Control-Allow-Origin"] == origin
        return json.load(answer)


def refusal(url: str, origin: str = PAGE, order: Any = None) -> int:
    with pytest.raises(urllib.error.HTTPError) as refused:
        ask(url, origin, order)
    refused.value.close()
    return refused.value.code


def test_a_page_of_a_node_sees_the_processes_and_gives_orders(url: str) -> None:
    stopped = [{"name": name, "state": "stopped"} for name in ("n1", "n2")]
    assert ask(url) == {"nodes": stopped, "load": None}
    assert ask(url, order={"action": "kill", "node": "n2"}) == {"note": "n2: killed (SIGKILL)"}


@pytest.mark.parametrize("origin", ["https://elsewhere.example", "http://127.0.0.1:5", "null", ""])
def test_other_pages_are_refused(url: str, origin: str) -> None:
    assert refusal(url, origin) == 403


def test_another_path_is_unknown(url: str) -> None:
    assert refusal(f"{url}x") == 404


@pytest.mark.parametrize(
    "order", [{"action": "kill", "node": "n9"}, {"action": "?", "node": "n1"}, {}, []]
)
def test_an_order_that_makes_no_sense_is_refused(url: str, order: Any) -> None:
    assert refusal(url, order=order) == 400
