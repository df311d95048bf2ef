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

FILES: Final = (
    "tests/client/scanning/test_listings.py",
    "tests/client/scanning/test_ordered.py",
    "tests/client/scanning/test_ranges.py",
    "tests/client/test_across_tags.py",
    "tests/client/test_aio.py",
    "tests/client/test_appending.py",
    "tests/client/test_arguments.py",
    "tests/client/test_both_clients.py",
    "tests/client/test_copies.py",
    "tests/client/test_granted_prefixes.py",
    "tests/client/test_guide_loops.py",
    "tests/client/test_large_values.py",
    "tests/client/test_mapping.py",
    "tests/client/test_migration_recipe.py",
    "tests/client/test_nested_transactions.py",
    "tests/client/test_open_values.py",
    "tests/client/test_sync.py",
    "tests/client/test_time_limits.py",
    "tests/client/test_transaction_counters.py",
    "tests/client/test_transaction_order.py",
    "tests/client/test_transaction_outages.py",
    "tests/client/test_transaction_scans.py",
    "tests/client/test_transactions.py",
    "tests/client/test_typed_values.py",
    "tests/client/test_watch.py",
    "tests/models/test_cache.py",
    "tests/models/test_downloads.py",
    "tests/models/test_interrupts.py",
    "tests/models/test_parts.py",
    "tests/models/test_publishing.py",
    "tests/models/test_registry.py",
    "tests/recipes/cache/test_cached.py",
    "tests/recipes/cache/test_cached_exactly.py",
    "tests/recipes/cache/test_cached_runs.py",
    "tests/recipes/test_callbacks.py",
    "tests/recipes/test_in_transactions.py",
    "tests/recipes/test_job_ends.py",
    "tests/recipes/test_job_transactions.py",
    "tests/recipes/test_names.py",
    "tests/recipes/test_queue.py",
    "tests/recipes/test_recipes.py",
    "tests/embedded/test_moved_clocks.py",
    "tests/embedded/test_pages.py",
    "tests/embedded/test_paths.py",
    "tests/embedded/test_shared.py",
    "tests/embedded/test_store.py",
    "tests/values/typed/test_hooks.py",
    "tests/values/typed/test_round_trips.py",
    "tests/test_errors.py",
    "tests/test_filesystem.py",
    "tests/test_filesystem_listings.py",
    "tests/test_hash_ring.py",
    "tests/test_keys.py",
    "tests/test_tracing.py",
    "tests/process/cli/test_models.py",
    "tests/process/test_docs.py::test_every_block_runs",
    "tests/process/test_examples.py",
    "tests/process/test_fastapi_page.py",
    "tests/process/serving/test_serving.py",
    "tests/process/models/test_aio.py",
    "tests/process/recipes/test_cached.py",
    "tests/process/recipes/test_pickling.py",
    "tests/process/recipes/test_programs.py",
    "tests/process/recipes/test_recipes.py",
    "tests/process/test_pytest_plugin.py",
)
"""What runs, by its path in the last release."""

PASSED_MIN: Final = 1_040
"""How many of these tests pass without a browser, those in `CORRECTED` included."""

CORRECTED: Final[dict[str, str]] = {}
"""Beginnings of the ids of tests that expect a wrong result, each with that result.

Nothing else excuses a failure.
"""


def check_old_tests(directory: Path) -> list[str]:
    """Return one line for each test that fails, and one if too few have run."""
    tree = unpack(LAST_RELEASE, directory / "tests", ".")
    pruner = Pruner(tree)
    for name in FILES:
        pruner.prune(tree / name.partition("::")[0])
    left_out = [f"--deselect={test}" for test in CORRECTED]
    # The files keep their order: some share a cluster, and expect that later ones have not used it.
    arguments = [*FILES, *left_out, "-n", "2", "--dist", "loadfile", "--no-loadscope-reorder"]
    return run_tests(tree, arguments, PASSED_MIN - len(CORRECTED))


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
