"""The verdicts of `make check PARTS=mutants`, for a project of one function."""

import shutil

import click
import pytest

from tests.mutants import plugin
from tests.mutants.runner import Mutant, Runner

pytestmark = [pytest.mark.long, pytest.mark.longest]

SOURCE = "def double(x):\n    return x * 2\n"
TEST = "from core.numbers import double\ndef test_double():\n    assert double(2) == 4\n"


def measured_project(folder, source):
    checkout = folder / "checkout"
    (checkout / "tests/mutants").mkdir(parents=True)
    shutil.copy(plugin.__file__, checkout / "tests/mutants")
    (checkout / "tests/test_numbers.py").write_text(TEST)
    (checkout / "pytest.ini").write_text(
        "[pytest]\naddopts = --disable-plugin-autoload -p pytest_timeout\n"
    )
    (checkout / "numbers.py").write_text(source)
    (checkout / "core").mkdir()
    (checkout / "core/numbers.py").symlink_to(checkout / "numbers.py")
    runner = Runner(folder / "copy")
    runner.copy(checkout, ["core", "tests", "pytest.ini"])
    runner.measure(["core"], ["tests"])
    return runner


@pytest.fixture(scope="module")
def runner(tmp_path_factory):
    return measured_project(tmp_path_factory.mktemp("mutants"), SOURCE)


@pytest.mark.parametrize(
    ("body", "is_killed"),
    [
        pytest.param("return x * 3", True, id="wrong result"),
        pytest.param("return x + 2", False, id="same result"),
        pytest.param("while True: pass", True, id="endless loop"),
        pytest.param("import time; time.sleep(0.6); return 4", False, id="waits without CPU time"),
        pytest.param(
            "import os; return 4 if os.path.exists('failed') else os.mkdir('failed')",
            False,
            id="fails only once",
        ),
    ],
)
def test_only_a_repeatable_failure_is_a_kill(runner, monkeypatch, body, is_killed):
    monkeypatch.setattr("tests.mutants.runner.EXTRA_CPU_S", 0.4)
    mutant = Mutant("core/numbers.py", [2], SOURCE, SOURCE.replace("return x * 2", body))
    killer = runner.find_killer(mutant)
    assert killer == ("tests/test_numbers.py::test_double" if is_killed else None)


def test_the_copy_has_no_link_into_the_checkout(runner):
    assert (runner.folder / "core/numbers.py").resolve().is_relative_to(runner.folder)


def test_a_failure_without_a_mutant_ends_the_run(tmp_path):
    with pytest.raises(click.ClickException, match="fail without a mutant"):
        measured_project(tmp_path, SOURCE.replace("2", "3"))
