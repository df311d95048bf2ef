"""Write the README's table.

Its figures are copied from the pages that `make bench` writes, so the two cannot disagree. A row or
column is left out if these pages lack its figures. `python -m scripts.compare.summary` writes the
table again without measuring.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from scripts.common.page import table, write_markdown

PAGES: Final = Path("docs/benchmarks")
COMPARISON: Final = "comparison.md"
FAULTS: Final = "faults.md"
MARK: Final = "summary"

README_STORES: Final = {
    "ringkv": "ringkv",
    "postgres": "PostgreSQL",
    "etcd": "etcd",
    "redis": "Redis Cluster",
}
README_ROWS: Final = {
    "put / get: one at a time": ("put", "get"),
    "put / get: 100 keys in a call": ("put_many-100", "get_many-100"),
    "put / get: 64 asyncio tasks": ("put-64-tasks", "get-64-tasks"),
    "sorted scans of 100 keys: with / without a tag": (
        "sorted-page-100-one-tag",
        "sorted-page-100",
    ),
    "transactions on two random keys: one at a time / 32 tasks": ("transfer", "transfer-32-tasks"),
}
ONE_SLOT: Final = "redis MSET/MGET"
"""Redis's fastest batches, which need all keys in one slot."""


def cells(page: str, heading: str) -> dict[tuple[str, str], str]:
    r"""Return the column with this heading from all tables, by the first two cells of each row.

    >>> cells("| a | b | c |\n| --- | --- | --- |\n| put | etcd | 3 |", "c")
    {('put', 'etcd'): '3'}
    """
    found: dict[tuple[str, str], str] = {}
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
    """Format the median rates, with the highest in bold, and the longest wait after a kill."""
    rates = {key: cell.split()[0] for key, cell in cells(comparison, "per second").items()}
    measured = {store for _, store in rates}
    stores = {store: title for store, title in README_STORES.items() if store in measured}

    def rate(workload: str, store: str) -> str:
        figures = [rates.get((workload, each), "0") for each in (*README_STORES, ONE_SLOT)]
        best = max(figures, key=lambda figure: int(figure.replace(",", "")))
        figure = rates.get((workload, store), "-")
        return f"**{figure}**" if figure == best else figure

    rows = []
    for title, workloads in README_ROWS.items():
        if (workloads[0], "ringkv") not in rates:
            continue
        row = [" / ".join(rate(each, store) for each in workloads) for store in stores]
        if (workloads[0], ONE_SLOT) in rates:
            row[-1] += f" ({' / '.join(rate(each, ONE_SLOT) for each in workloads)} in one slot)"
        rows.append([title, *row])
    caption = f"Measured with {origin(comparison)}."
    if origin(faults) == origin(comparison):  # figures of another release or machine do not fit in
        waits = {key: f"{cell} s" for key, cell in cells(faults, "longest wait s").items()}
        row = [waits.get(("kill -9", store), "-") for store in stores]
        if "redis" in stores and (tuned := waits.get(("kill -9", "redis, node timeout 1 s"))):
            row[-1] += f" ({tuned} with a node timeout of 1 s)"
        rows.append(["longest wait of a write after `kill -9`", *row])
    return f"{table(['', *stores.values()], rows)}\n{caption}"


def summary(root: Path) -> str:
    """Return the README's table for the pages of this checkout."""
    comparison, faults = ((root / PAGES / name).read_text() for name in (COMPARISON, FAULTS))
    return readme_table(comparison, faults)


def write_summary() -> None:
    """Write the table into the README of the current directory."""
    write_markdown(Path("README.md"), MARK, summary(Path()))


if __name__ == "__main__":
    write_summary()
