"""Check that no cell in the table of mixtures is clearly worse than in the last release.

Runs vary widely. So the check compares the median of this checkout with the worst run of the
release, and adds a margin.
"""

from collections.abc import Iterator
from statistics import median
from typing import Final

from tests.bench.overload.cases import Run
from tests.bench.overload.light_callers import CALLS_PER_S

FAILED_PERCENT_MARGIN: Final = 5
P99_FACTOR: Final = 2
P99_MARGIN_S: Final = 1
HEAVY_FACTOR: Final = 2


def clearly_worse(runs: list[Run], baseline: list[Run]) -> Iterator[str]:
    """Describe each cell of one column that is clearly worse than in the baseline."""
    for caller in CALLS_PER_S:
        failed = median(run.light[caller].failed_percent for run in runs)
        failed_before = max(run.light[caller].failed_percent for run in baseline)
        if failed > failed_before + FAILED_PERCENT_MARGIN:
            yield f"{caller}: {failed:.0f} % of the calls failed, against {failed_before:.0f} %"
        p99_s = median(run.light[caller].p99_s for run in runs)
        p99_before_s = max(run.light[caller].p99_s for run in baseline)
        if p99_s > P99_FACTOR * p99_before_s + P99_MARGIN_S:
            yield f"{caller}: the p99 is {p99_s:.1f} s, against {p99_before_s:.1f} s"
    rate = median(run.figures.successes_per_s for run in runs)
    rate_before = min(run.figures.successes_per_s for run in baseline)
    if rate < rate_before / HEAVY_FACTOR:
        yield f"heavy load: {rate:,.0f} successes a second, against {rate_before:,.0f}"
