"""The page of the metrics, from the objects that answer a scrape."""

from collections.abc import Iterator
from typing import Any, Final
from unittest.mock import MagicMock

from prometheus_client import Metric

from kvstore.common.traffic import Metrics, Traffic
from kvstore.http.exposition import (
    _cluster_metrics,
    _node_metrics,
    _port_metrics,
    _transaction_metrics,
)
from kvstore.serving.gateway.metrics import GatewayMetrics
from scripts.reference.markdown import escape, table

_HEADER: Final = ("metric", "type", "labels", "meaning")
_SUFFIXES: Final = {"counter": "_total", "info": "_info"}


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield "# Metrics"
    yield "[Monitoring](../operate/monitoring.md) has the set-up of Prometheus, and alert rules."
    yield "## Nodes"
    yield (
        "At `http://HOST:8401/metrics`, beside the usual `process_*` and `python_*`. The label "
        "`door` is the entry point: `client`, `http` or `peer` (another node)."
    )
    figures = MagicMock(id=0)  # only names and texts matter, and no optional figure is None
    transactions = _transaction_metrics(MagicMock(blocked=[figures]))
    families = [
        *_port_metrics(Metrics(), Traffic()),
        *_node_metrics(figures),
        *transactions,
        *_cluster_metrics(figures),
    ]
    yield table(_HEADER, (_row(each, each) for each in families))
    yield "## Model gateways"
    yield "At `/metrics` of [`kvstore models gateway`](../use/serving.md)."
    collectors = GatewayMetrics()._registry._collector_to_names
    yield table(_HEADER, (_row(each, one) for one in collectors for each in one.collect()))


def _row(family: Metric, owner: Any) -> tuple[str, ...]:
    # The library has no public way to the labels of a metric that has no samples yet.
    labels = getattr(owner, "_labelnames", ()) or (
        family.samples[0].labels if family.samples else ()
    )
    name = family.name + _SUFFIXES.get(family.type, "")
    return (
        f"`{name}`",
        family.type,
        ", ".join(f"`{label}`" for label in labels),
        escape(family.documentation),
    )
