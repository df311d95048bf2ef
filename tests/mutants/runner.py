"""Runs tests against mutants, in a copy of the checkout.

A first run without a mutant records the lines and the CPU time of each test. A mutant then gets
the tests that cover its statement, the cheapest first, until one fails. That failure is a kill only
if the test, run alone, passes without the mutant and fails with it again.
"""

import difflib
import json
import os
import shutil
import signal
import subprocess
import sys
from importlib.util import cache_from_source
from pathlib import Path
from typing import NamedTuple

import click
import coverage

from tests.mutants.plugin import COSTS, CURRENT, PLAN

SEEDS = "tests/mutants/seeds.py"

SLOWDOWN_MAX = 5
EXTRA_CPU_S = 5.0
"""A test may use `SLOWDOWN_MAX` times its usual CPU time, plus this for imports and fixtures."""

FAILURES = (1, 2, 4, -signal.SIGPROF)
"""Exit statuses: a test failed, a test file or conftest.py raised, or the CPU time ran out."""


class Mutant(NamedTuple):
    file: str
    lines: list[int]
    """A test covers the mutant if it runs one of these lines."""
    original: str
    mutated: str

    def diff(self):
        before, after = self.original.splitlines(True), self.mutated.splitlines(True)
        return "".join(difflib.unified_diff(before, after, self.file, self.file, n=1))


class Runner:
    """The copy of the checkout in ``folder``."""

    def __init__(self, folder):
        self.folder = folder.resolve()
        self.log = self.folder / "pytest.log"
        self.baseline = self.folder / "baseline.json"

    def copy(self, checkout, names):
        """Replace the copy. Links are followed, so that none leads back into the checkout."""
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(parents=True)
        without_bytecode = shutil.ignore_patterns("__pycache__")
        for name in names:
            if (checkout / name).is_dir():
                shutil.copytree(checkout / name, self.folder / name, ignore=without_bytecode)
            else:
                shutil.copy(checkout / name, self.folder)

    def measure(self, packages, tests):
        """Record the lines and the CPU time of each test. Fail unless all tests pass."""
        options = [
            "-m",
            "coverage",
            "run",
            f"--rcfile={os.devnull}",
            "--source",
            ",".join(packages),
        ]
        if self._pytest(tests, python_options=options) != 0:
            raise click.ClickException(f"the tests fail without a mutant: see {self.log}")
        (self.folder / COSTS).rename(self.baseline)

    def find_killer(self, mutant):
        """Return the name of the first test that kills ``mutant``, or None if it survives."""
        plan = self._plan(mutant)
        while plan and self._run(plan, mutant) != 0:
            failed = (self.folder / CURRENT).read_text()
            suspects = {failed: plan[failed]} if failed else plan
            if self._run(suspects) != 0:
                raise click.ClickException(f"the tests fail without a mutant: see {self.log}")
            if self._run(suspects, mutant) in FAILURES:
                return failed or "the import of the tests"
            if not failed:
                raise click.ClickException(f"pytest could not start the tests: see {self.log}")
            click.echo(f"not counted: {failed} is blocked, or has failed only once")
            plan = dict(list(plan.items())[list(plan).index(failed) + 1 :])
        return None

    def write(self, file, source):
        """Replace a module. Its bytecode must go: Python may miss a change within one second."""
        (self.folder / file).write_text(source)
        Path(cache_from_source(self.folder / file)).unlink(missing_ok=True)

    def _plan(self, mutant):
        """Return the tests that cover ``mutant`` in order, each with its limit in CPU seconds."""
        costs = json.loads(self.baseline.read_text())
        measured = coverage.CoverageData(self.folder / ".coverage")
        measured.read()
        by_line = measured.contexts_by_lineno(str(self.folder / mutant.file))
        measured.close()
        covering = {test for line in mutant.lines for test in by_line.get(line, ()) if test}
        ordered = sorted(covering, key=lambda test: (test.startswith(SEEDS), costs[test]))
        return {test: SLOWDOWN_MAX * costs[test] + EXTRA_CPU_S for test in ordered}

    def _run(self, plan, mutant=None):
        (self.folder / PLAN).write_text(json.dumps(plan))
        try:
            if mutant:
                self.write(mutant.file, mutant.mutated)
            return self._pytest(sorted({test.partition("::")[0] for test in plan}))
        finally:
            if mutant:
                self.write(mutant.file, mutant.original)

    def _pytest(self, files, python_options=()):
        (self.folder / CURRENT).write_text("")
        options = ["-qx", "--tb=short", "--timeout=0", "-p", "tests.mutants.plugin"]
        with self.log.open("w") as log:
            return subprocess.call(
                [sys.executable, *python_options, "-m", "pytest", *options, *files],
                cwd=self.folder,
                env=os.environ | {"PYTHONPATH": str(self.folder), "PYTHONHASHSEED": "0"},
                stdout=log,
                stderr=log,
            )
