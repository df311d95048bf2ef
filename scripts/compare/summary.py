"""Write the README's table.

Its figures are copied from the pages that `make bench` writes, so the two cannot disagree. A row or
column is left out if these pages lack its figures. `python -m scripts.compare.summary` writes the
table again without measuring.
"""

from __future__ import annotations

import re
from pathlib import Path
from textwrap import fill
from typing import Final

from scripts.common.page import table, write_markdown
from scripts.compare.cases import SORTED_PAGE
from scripts.compare.ratios import LEVEL, OURS, OURS_ONE_SLOT

PAGES: Final = Path("docs/benchmarks")
COMPARISON: Final = "comparison.md"
FAULTS: Final = "faults.md"
MARK: Final = "summary"
LINE_WIDTH: Final = 120

README_STORES: Final = {
    OURS: "ringkv, 256 slots",
    OURS_ONE_SLOT: "ringkv, one slot",
    "postgres": "PostgreSQL",
    "mongodb": "MongoDB",
    "etcd": "etcd",
    "redis": "Redis Cluster",
}
BATCHES: Final = "put_many-100"
README_ROWS: Final = {
    "gets, one caller": "get",
    "gets, 64 callers": "get-64-tasks",
    "puts in batches of 100": BATCHES,
    "sorted scans of 100 keys": SORTED_PAGE,
    "two-key transactions, one caller": "transfer",
    "two-key transactions, 32 callers": "transfer-32-tasks",
    "transactions with a scan, 32 callers": "booking-32-tasks",
}
REDIS_MSET: Final = "redis MSET/MGET"
"""Redis's fastest batches, which need all keys in one slot."""
README_FAULTS: Final = {
    "kill -9": "slowest write when a node is killed (s)",
    "freeze": "slowest write when a node hangs (s)",
}
FAST_FAILOVER: Final = {
    "mongodb": "mongodb, election timeout 1 s",
    "redis": "redis, node timeout 1 s",
}

Cells = dict[tuple[str, str], str]


def cells(page: str, heading: str) -> Cells:
    r"""Return the column with this heading from all tables, by the first two cells of each row.

    >>> cells("| a | b | c |\n| --- | --- | --- |\n| put | etcd | 3 |", "c")
    {('put', 'etcd'): '3'}
    """
    found: Cells = {}
    for text in re.findall(r"(?:^\|.*\|\n?)+", page, re.MULTILINE):
        headings, _, *rows = (
            [cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines()
        )
        if heading in headings:
            found |= {(row[0], row[1]): row[headings.index(heading)] for row in rows}
    return found


def origin(page: str) -> str:
    """Return the release, the Python and the machine that a page names."""
    patterns = r"(ringkv \d[\w.+]*)", r"(Python \d[^,]*),", r"CPU {2,}(.*), \d+ logical"
    release, python, cpu = (re.findall(pattern, page)[0] for pattern in patterns)
    return f"{release} and {python} on {cpu}"


def readme_table(comparison: str, faults: str) -> str:
    """Format the median rates, with the highest in bold, a p99, and the waits after faults."""
    rates = {key: cell.split()[0] for key, cell in cells(comparison, "per second").items()}
    measured = {store for _, store in rates}
    stores = {store: title for store, title in README_STORES.items() if store in measured}
    tuning = []
    ratios = cells(comparison, "ringkv is")
    if mset := rates.get((BATCHES, REDIS_MSET)):
        rates[BATCHES, "redis"] = mset
        ratios[BATCHES, "redis"] = ratios[BATCHES, REDIS_MSET]
        tuning.append("The keys of a Redis batch share a slot.")
    rows = [
        [title, *rates_row([(workload, store) for store in stores], rates, ratios)]
        for title, workload in README_ROWS.items()
        if (workload, OURS) in rates
    ]
    if p99 := {key: cell.split()[0] for key, cell in cells(comparison, "p99").items() if cell}:
        rows.append(["put, p99 (ms)", *(p99.get(("put", store), "-") for store in stores)])
    if origin(faults) == origin(comparison):  # figures of another release or machine do not fit in
        waits = cells(faults, "longest wait s")
        names = [FAST_FAILOVER.get(store, store) for store in stores]
        for fault, title in README_FAULTS.items():
            rows.append([title, *(waits.get((fault, name), "-") for name in names)])
        if tuned := [title for store, title in stores.items() if store in FAST_FAILOVER]:
            tuning.append(f"The failover timeout of {' and '.join(tuned)} is lowered to 1 s.")
    notes = [
        "The highest median is bold, and ≈ marks a rate that differs from that of 256 slots only by"
        " noise.",
        *tuning,
    ]
    if "mongodb" in stores:
        notes.append("MongoDB is much faster if its reads may return old values.")
    notes.append(f"Measured with {origin(comparison)}.")
    return f"{table(['', *stores.values()], rows)}\n{fill(' '.join(notes), LINE_WIDTH)}"


def rates_row(keys: list[tuple[str, str]], rates: Cells, ratios: Cells) -> list[str]:
    """Format the rates of one workload, and mark those that are level with ringkv's."""
    figures = highest_in_bold([rates.get(key, "-") for key in keys])
    return [
        f"≈{figure}" if ratios.get(key, "").startswith(LEVEL) else figure
        for key, figure in zip(keys, figures, strict=True)
    ]


def highest_in_bold(figures: list[str]) -> list[str]:
    """Mark the highest rate of a row.

    >>> highest_in_bold(["900", "1,200", "-"])
    ['900', '**1,200**', '-']
    """
    best = max(set(figures) - {"-"}, key=lambda figure: int(figure.replace(",", "")))
    return [f"**{figure}**" if figure == best else figure for figure in figures]


def summary(root: Path) -> str:
    """Return the README's table for the pages of this checkout."""
    comparison, faults = ((root / PAGES / name).read_text() for name in (COMPARISON, FAULTS))
    return readme_table(comparison, faults)


def write_summary() -> None:
    """Write the table into the README of the current directory."""
    write_markdown(Path("README.md"), MARK, summary(Path()))


if __name__ == "__main__":
    write_summary()
