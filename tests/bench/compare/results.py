"""The results of a comparison, which are saved after each part."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import click
import msgspec

from tests.bench.common.machine import Machine, measured_with
from tests.bench.compare.bulk import BulkRow
from tests.bench.compare.latency import LatencyRow
from tests.bench.compare.rounds import Sample

RESULTS: Final = "results.json"


@dataclass
class Comparison:
    """All results of one run."""

    machine: Machine
    origin: str = field(default_factory=measured_with)
    versions: dict[str, str] = field(default_factory=dict)
    promises: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The guarantees and the client of each entrant."""
    settings: dict[str, str] = field(default_factory=dict)
    """How each table was measured."""
    samples: list[Sample] = field(default_factory=list)
    latency: list[LatencyRow] = field(default_factory=list)
    bulk: list[BulkRow] = field(default_factory=list)
    large: list[str] = field(default_factory=list)
    """The section on large values, line by line."""
    notes: list[str] = field(default_factory=list)
    """What is not installed."""
    errors: dict[str, list[str]] = field(default_factory=dict)
    """What went wrong in each part."""


def save(comparison: Comparison, out: Path) -> None:
    """Write the results into a directory."""
    (out / RESULTS).write_bytes(msgspec.json.encode(comparison))


def load(out: Path) -> Comparison:
    """Read the results of the last run, which must be of this commit and machine."""
    file = out / RESULTS
    if not file.exists():
        raise click.UsageError(f"{file} does not exist. Run without --keep.")
    found = msgspec.json.decode(file.read_bytes(), type=Comparison)
    if found.origin != measured_with():
        raise click.UsageError(
            f"{file} is of another commit or machine. {found.origin} Run without --keep."
        )
    return found
