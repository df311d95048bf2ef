"""Run the selected rows of a subject."""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from tests.bench.common.loops import PhaseFailed
from tests.bench.compare.processes import new_folder
from tests.bench.features.stores import Interface, Stores
from tests.bench.features.subject import Feature, Subject
from tests.bench.features.trial import Cost, Trial


@dataclass(frozen=True)
class Result:
    """The costs of a feature through one interface, by the size of the input."""

    feature: Feature
    interface: Interface
    costs: dict[int, Cost] = field(default_factory=dict)


def measure(
    subject: Subject,
    directory: Path,
    *,
    only: str,
    growth: int,
    seconds: float,
    on_failure: Callable[[str], object],
) -> list[Result]:
    """Measure the rows for which the pattern ``only`` is found in ``SUBJECT: TITLE: INTERFACE``.

    All small inputs come first, so that they meet small stores. A row that fails gets no cost.
    """
    results = [
        Result(feature, interface)
        for feature in subject.features
        for interface in Interface
        if interface in feature.rows
        and re.search(only, f"{subject.name}: {feature.title}: {interface.value}")
    ]
    trials = [(result, result.feature.small) for result in results]
    trials += [(result, small * growth) for result, small in trials if small * growth > small]
    names = (f"trial{number:04}" for number in count())
    with new_folder(directory) as home, Stores(home) as stores:
        for result, size in trials:
            access = stores.access(result.interface)
            with new_folder(home) as folder:
                trial = Trial(access, size, next(names), folder, seconds)
                try:
                    result.feature.rows[result.interface](access.client, trial)
                    if trial.cost is None or not trial.is_checked:
                        raise PhaseFailed("a row must time a call, and check its result")
                    result.costs[size] = trial.cost
                except Exception as error:  # of any store's library
                    title = result.feature.title.format(size)
                    on_failure(f"{title}: {result.interface.value}: {error!r}")
    return results
