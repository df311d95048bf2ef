"""Style that needs no review: assertions stay on, and nothing is left for later."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


def test_the_source_has_no_stubs() -> None:
    """Ruff refuses comments that leave work for later, but has no rule for this."""
    folders = ("cluster", "kvstore", "scripts", "examples", "tests/bench")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    assert files
    assert [path for path in files if b"raise NotImplementedError" in path.read_bytes()] == []


@pytest.mark.long
def test_a_node_refuses_to_run_without_assertions() -> None:
    done = subprocess.run(
        [sys.executable, "-O", "-m", "kvstore", "serve", "--port", "1", "--http-port", "2"],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 2
    assert "assertions" in done.stderr


def make_help() -> str:
    command = ["make", "--no-print-directory", "help"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout


def test_the_commands_of_the_makefile_are_described() -> None:
    makefile = (ROOT / "Makefile").read_text()
    described = set(re.findall(r"^([a-z-]+)[ :].*## ", makefile, re.MULTILINE))
    assert set(re.findall(r"^  make (\S+) +\S", make_help(), re.MULTILINE)) == described


def test_the_help_of_the_makefile_fits_on_a_screen() -> None:
    lines = make_help().splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert {"run", "test", "lint", "bench"} <= {line.split()[1] for line in lines if " " in line}


def test_the_architecture_page_names_code_that_exists() -> None:
    page = ROOT / "docs/internals/architecture.md"
    rows = [row for row in page.read_text().splitlines() if row.startswith("|") and ".py)" in row]
    assert rows
    for row in rows:
        *cells, _ = row.split("](")
        source = (page.parent / row.partition("](")[2].partition(")")[0]).read_text()
        for name in re.findall(r"`(\w+)`", cells[0]):
            assert re.search(rf"^ *(class|def|async def) {name}\b", source, re.MULTILINE), row
