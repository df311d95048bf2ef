"""Run the last release's tests, and the examples of its manual, against this checkout."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from scripts.common.earlier_release import CHECKOUT, LAST_RELEASE, unpack
from scripts.compatibility.pruning import Pruner

FILES: Final = {
    "tests/client/scanning/test_listings.py": 2,
    "tests/client/scanning/test_ordered.py": 9,
    "tests/client/scanning/test_ranges.py": 26,
    "tests/client/test_across_tags.py": 13,
    "tests/client/test_aio.py": 12,
    "tests/client/test_appending.py": 3,
    "tests/client/test_arguments.py": 1,
    "tests/client/test_both_clients.py": 48,
    "tests/client/test_copies.py": 2,
    "tests/client/test_granted_prefixes.py": 7,
    "tests/client/test_guide_loops.py": 2,
    "tests/client/test_large_values.py": 15,
    "tests/client/test_mapping.py": 6,
    "tests/client/test_migration_recipe.py": 2,
    "tests/client/test_nested_transactions.py": 55,
    "tests/client/test_open_values.py": 28,
    "tests/client/test_sync.py": 7,
    "tests/client/test_time_limits.py": 6,
    "tests/client/test_transaction_counters.py": 40,
    "tests/client/test_transaction_order.py": 2,
    "tests/client/test_transaction_scans.py": 37,
    "tests/client/test_transactions.py": 24,
    "tests/client/test_typed_values.py": 9,
    "tests/client/test_watch.py": 19,
    "tests/models/test_cache.py": 9,
    "tests/models/test_downloads.py": 16,
    "tests/models/test_interrupts.py": 3,
    "tests/models/test_parts.py": 24,
    "tests/models/test_publishing.py": 43,
    "tests/models/test_registry.py": 29,
    "tests/recipes/cache/test_cached.py": 20,
    "tests/recipes/cache/test_cached_exactly.py": 59,
    "tests/recipes/cache/test_cached_runs.py": 8,
    "tests/recipes/test_callbacks.py": 8,
    "tests/recipes/test_in_transactions.py": 10,
    "tests/recipes/test_job_ends.py": 21,
    "tests/recipes/test_job_transactions.py": 16,
    "tests/recipes/test_names.py": 29,
    "tests/recipes/test_queue.py": 17,
    "tests/recipes/test_recipes.py": 20,
    "tests/embedded/test_moved_clocks.py": 3,
    "tests/embedded/test_pages.py": 1,
    "tests/embedded/test_paths.py": 1,
    "tests/embedded/test_shared.py": 1,
    "tests/embedded/test_store.py": 18,
    "tests/values/typed/test_round_trips.py": 9,
    "tests/test_errors.py": 5,
    "tests/test_filesystem.py": 163,
    "tests/test_filesystem_listings.py": 7,
    "tests/test_hash_ring.py": 3,
    "tests/test_keys.py": 53,
    "tests/test_tracing.py": 16,
    "tests/process/cli/test_models.py": 3,
    "tests/process/manual/test_docs.py::test_every_block_runs": 7,
    "tests/process/manual/test_examples.py": 3,
    "tests/process/manual/test_fastapi_page.py": 2,
    "tests/process/serving/test_serving.py": 19,
    "tests/process/models/test_aio.py": 1,
    "tests/process/recipes/test_cached.py": 2,
    "tests/process/recipes/test_pickling.py": 5,
    "tests/process/recipes/test_programs.py": 4,
    "tests/process/recipes/test_recipes.py": 11,
    "tests/process/client/test_pytest_plugin.py": 4,
}
"""What runs, by its path in the last release, and how many of its tests pass without a browser.

The numbers include the tests in `CORRECTED`.
"""

CORRECTED: Final[dict[str, str]] = {}
"""Beginnings of the ids of tests that expect a wrong result, each with that result.

Nothing else excuses a failure.
"""


def check_old_tests(directory: Path, *, only_changed: bool) -> list[str]:
    """Return one line for each test that fails, and one if too few have run."""
    tree = unpack(LAST_RELEASE, directory / "tests", ".")
    names = [name for name in FILES if not (only_changed and is_duplicate(name, tree, CHECKOUT))]
    pruner = Pruner(tree)
    for name in names:
        pruner.prune(tree / name.partition("::")[0])
    left_out = [f"--deselect={test}" for test in CORRECTED]
    # The files keep their order: some share a cluster, and expect that later ones have not used it.
    arguments = [*names, *left_out, "-n", "2", "--dist", "loadfile", "--no-loadscope-reorder"]
    return run_tests(tree, arguments, sum(FILES[name] for name in names) - len(CORRECTED))


def is_duplicate(name: str, release: Path, checkout: Path) -> bool:
    """Return whether the checkout's own tests cover this entry of `FILES`.

    They do if the file is unchanged, unless it reads the release's manual or examples. The file may
    have moved into a subfolder, where the same `conftest.py` files apply.
    """
    path = Path(name.partition("::")[0])
    source = (release / path).read_bytes()
    candidates = (checkout / path.parent).rglob(path.name)
    is_unchanged = any(file.read_bytes() == source for file in candidates)
    return is_unchanged and b"ROOT" not in source


def run_tests(tree: Path, arguments: list[str], passed_min: int) -> list[str]:
    """Delete the packages of the release in this folder, and run its tests with today's."""
    for package in ("kvstore", "cluster"):
        shutil.rmtree(tree / package)
    for folder in ("tests", "scripts"):  # otherwise Python merges them with today's
        (tree / folder / "__init__.py").touch()
    shutil.copy(Path(__file__).with_name("root_conftest.py"), tree / "conftest.py")

    outcomes = _pytest(tree, arguments)
    passed = list(outcomes.values()).count("passed")
    lines = [f"{test}: fails" for test, outcome in outcomes.items() if outcome == "failed"]
    if passed + len(lines) < passed_min:
        lines.append(f"only {passed} tests passed; at least {passed_min} are expected")
    return lines


def _pytest(tree: Path, arguments: list[str]) -> dict[str, str]:
    """Run pytest; return "passed", "skipped" or "failed" for each test."""
    report = tree / "report.xml"
    options = ["-q", "--tb=short", "-m", "not libraries and not machines", f"--junitxml={report}"]
    inherited = {n: v for n, v in os.environ.items() if not n.startswith(("KVSTORE_", "PYTEST_"))}
    subprocess.run(
        [sys.executable, "-m", "pytest", *options, *arguments],
        cwd=tree,
        env=inherited | {"RINGKV_CHECKOUT": str(CHECKOUT), "PYTHONPATH": ""},
        check=False,
    )
    outcomes = {}
    for case in ElementTree.parse(report).iter("testcase") if report.exists() else ():
        name = f"{case.get('classname')}.{case.get('name')}".lstrip(".")
        tags = {child.tag for child in case}
        if tags & {"failure", "error"}:
            outcomes[name] = "failed"
        else:
            outcomes.setdefault(name, "skipped" if "skipped" in tags else "passed")
    return outcomes
