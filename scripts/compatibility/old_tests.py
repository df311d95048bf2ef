"""Run the last release's tests, and the examples of its manual, against this checkout."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from scripts.common.earlier_release import CHECKOUT, RELEASES, unpack
from scripts.compatibility.pruning import Pruner

FILES: Final = (
    "tests/kvstore/test_appending.py",
    "tests/kvstore/test_client_aio.py",
    "tests/kvstore/test_client_mapping.py",
    "tests/kvstore/test_client_sync.py",
    "tests/kvstore/test_embedded.py",
    "tests/kvstore/test_errors.py",
    "tests/kvstore/test_filesystem.py",
    "tests/kvstore/test_hash_ring.py",
    "tests/kvstore/test_large_values.py",
    "tests/kvstore/test_model_downloads.py",
    "tests/kvstore/test_model_parts.py",
    "tests/kvstore/test_models.py",
    "tests/kvstore/test_open_values.py",
    "tests/kvstore/test_recipe_queue.py",
    "tests/kvstore/test_recipes.py",
    "tests/kvstore/test_time_limits.py",
    "tests/kvstore/test_watch.py",
    "tests/process/test_cli_models.py",
    "tests/process/test_docs.py::test_every_block_runs",
    "tests/process/test_examples.py",
    "tests/process/test_fastapi_page.py",
    "tests/process/test_model_serving.py",
    "tests/process/test_models_aio.py",
    "tests/process/test_recipe_programs.py",
    "tests/process/test_recipes.py",
)
"""What runs, by its path in the last release."""

PASSED_MIN: Final = 445
"""How many of these tests pass without a browser, those in `CORRECTED` included."""

CORRECTED: Final[dict[str, str]] = {
    "tests/kvstore/test_models.py::test_promote_and_rollback": 'revision "3" was not revision 3',
    "tests/process/test_model_serving.py::test_limits_and_use": "--tokens lifted the other limit",
    "tests/kvstore/test_watch.py::test_a_token_that_is_too_old": "a reset after 400 changes",
}
"""Tests that expect a wrong result, each with that result. Nothing else excuses a failure."""


def check_old_tests(directory: Path) -> list[str]:
    """Return one line for each test that fails, and one if too few have run."""
    tree = unpack(RELEASES[-1], directory / "tests", ".")
    pruner = Pruner(tree)
    files = [tree / name.partition("::")[0] for name in FILES]
    for file in [*files, *tree.glob("tests/**/conftest.py")]:
        pruner.prune(file)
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
    if "failed" in outcomes.values():
        # A released test cannot be mended, and some have time limits that a busy machine exceeds.
        outcomes |= _pytest(tree, [*arguments, "--last-failed", "-n", "0"])
    passed = list(outcomes.values()).count("passed")
    lines = [f"{test}: fails" for test, outcome in outcomes.items() if outcome == "failed"]
    if passed + len(lines) < passed_min:
        lines.append(f"only {passed} tests passed; at least {passed_min} are expected")
    return lines


def _pytest(tree: Path, arguments: list[str]) -> dict[str, str]:
    """Run pytest; return "passed", "skipped" or "failed" for each test."""
    report = tree / "report.xml"
    report.unlink(missing_ok=True)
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
