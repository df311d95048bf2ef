"""The full table, and the short one of the manual."""

from typing import Final

from tests.bench.common.page import table
from tests.bench.features.measuring import Result
from tests.bench.features.stores import ALTERNATIVES, COMMAND, EMBEDDED, GATEWAY, PYTHON, REDIS

PUBLISHED: Final = {
    "get {} bytes": 100,
    "put {} bytes": 100,
    "put {} keys in a call": 10_000,
    "transaction on {} keys": 2,
    "get a dataclass with {} items": 10,
    "put a dataclass with {} items": 1_000,
    "get an array of {} bytes": 1_000_000,
    "scan {} keys": 100_000,
    "first 20 of {} sorted keys": 1_000,
    "list ten groups of {} keys": 100_000,
    "list ten groups of {} keys, with the index": 100_000,
    "count {} keys": 100_000,
    "write and watch {} changes": 1_000,
    "lock and unlock": 0,
    "rate limit": 0,
    "cache hit of {} bytes": 100,
    "cache miss of {} bytes": 100,
    "put, take and finish a job beside {}": 10_000,
    "add to a table of {} records": 10_000,
    "put {} records in a call": 10_000,
    "scan half of {} records": 10_000,
    "find one of {} records": 10_000,
    "build two indexes of {} records": 10_000,
    "write a value of {} MB": 100,
    "read a value of {} MB": 100,
    "read 4 KiB of {} MB": 100,
    "publish a model of {} MB": 100,
    "back up {} keys": 100_000,
    "DBSIZE of {} keys": 100_000,
    "pipeline of {} SETs": 1_000,
    "pipeline of {} SETs in a spread database": 1_000,
}
"""The features of the manual's table, each with the size that it shows."""


def full_table(results: list[Result]) -> str:
    """Format each of our rows, with the small and the large input side by side."""
    lines = []
    for result in results:
        if result.interface not in ALTERNATIVES or not result.costs:
            continue
        costs = [*result.costs.values()]
        other = _alternative(result, results)
        theirs = {size: cost.cpu_us for size, cost in other.costs.items()} if other else {}
        ratios = [
            cost.cpu_us / theirs[size] for size, cost in result.costs.items() if size in theirs
        ]
        lines.append(
            [
                result.feature.title.format(" / ".join(f"{size:,}" for size in result.costs)),
                result.interface.value,
                " / ".join(_duration(cost.cpu_us) for cost in costs),
                _number(costs[1].cpu_us / costs[0].cpu_us) if len(costs) == 2 else "",
                " / ".join(_duration(cost.elapsed_us) for cost in costs),
                other.interface.value if other else "",
                " / ".join(map(_duration, theirs.values())),
                " / ".join(map(_number, ratios)),
            ]
        )
    ours = ["feature", "interface", "CPU time", "growth", "elapsed"]
    return table([*ours, "alternative", "its CPU time", "ratio"], lines)


def short_table(results: list[Result]) -> str:
    """Format the published features. The results must be those of a full run."""
    lines = []
    for title, size in PUBLISHED.items():
        own = {result.interface: result for result in results if result.feature.title == title}
        local = next((own[other] for other in ALTERNATIVES[EMBEDDED] if other in own), None)
        cluster = own.get(PYTHON) or own.get(COMMAND)
        columns = [own.get(EMBEDDED), local, cluster, own.get(GATEWAY), own.get(REDIS)]
        cells = [_duration(result.costs[size].cpu_us) if result else "" for result in columns]
        if local is not None:
            cells[1] += f" ({local.interface.value})"
        lines.append([title.format(f"{size:,}"), *cells])
    headings = ["embedded", "local alternative", "three nodes", "their Redis gateway", "one Redis"]
    return table(["CPU time of one call", *headings], lines)


def _alternative(ours: Result, results: list[Result]) -> Result | None:
    same = {result.interface: result for result in results if result.feature is ours.feature}
    return next((same[other] for other in ALTERNATIVES[ours.interface] if other in same), None)


def _duration(us: float) -> str:
    if us < 1e3:
        return f"{_number(us)} µs"
    return f"{_number(us / 1e3)} ms" if us < 1e6 else f"{_number(us / 1e6)} s"


def _number(number: float) -> str:
    return f"{number:.1f}" if number < 10 else f"{number:,.0f}"
