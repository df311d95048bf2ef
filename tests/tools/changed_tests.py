"""Run the tests of the files that differ from a commit: ``make test-changed``.

A changed test file runs with its long tests. Any other changed file selects the quick tests of its
package, and of each test file that imports or names it, directly or through a helper of the tests.
Tests that reach the file only through other source files are left to ``make test``.
"""

import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Final

from tests.support.paths import ROOT

WITH_LONG_TESTS: Final = "not longest and not libraries and not machines and not engine"
NO_TESTS_STATUS: Final = 5
"""The exit status of pytest if it has selected no test."""


def changed_files(base: str) -> list[str]:
    """Return the files that differ from this commit, new and deleted ones included."""
    changed = ["diff", "--name-only", "--no-renames", "--relative", "-z", base, "--"]
    new = ["ls-files", "--others", "--exclude-standard", "-z"]
    names = []
    for command in (changed, new):
        try:
            done = subprocess.run(["git", *command], cwd=ROOT, capture_output=True, check=True)
        except FileNotFoundError:
            sys.exit("git is not installed: run `make test` instead")
        except subprocess.CalledProcessError as error:
            reason = error.stderr.decode().partition("\n")[0]
            sys.exit(f"cannot tell which files differ from {base} ({reason}): run `make test`")
        names += done.stdout.decode().split("\0")[:-1]
    return names


def tests_of(changed: Iterable[str], sources: Mapping[str, str]) -> list[str]:
    """Return the test files for these changes; ``sources`` has the text of all under ``tests/``."""
    reached = set(changed)
    pending = list(reached)
    while pending:
        file = PurePosixPath(pending.pop())
        prefixes, mention = _test_prefixes(file), _mention(file)
        for name, text in sources.items():
            is_of_package = _is_test(name) and name.startswith(prefixes)
            if name not in reached and (is_of_package or mention.search(text)):
                reached.add(name)
                if not _is_test(name):
                    pending.append(name)
    return sorted(name for name in reached if _is_test(name) and name in sources)


def _is_test(name: str) -> bool:
    return name.startswith("tests/") and PurePosixPath(name).match("test_*.py")


def _test_prefixes(file: PurePosixPath) -> tuple[str, ...]:
    """Return how the paths of the tests of a file's package begin."""
    match file.parts:
        case ("tests", *_, "conftest.py"):
            return (f"{file.parent}/",)
        case ("tests", package, _, *_) if file.suffix != ".py":  # data that tests read
            return (f"tests/{package}/",)
        case ("cluster", *_):
            return ("tests/cluster/", "tests/simulation/")
        case ("kvstore", "http", "ui", *_):
            return ("tests/http/", "tests/process/monitoring/test_dashboard.py")
        case ("kvstore", "values", "typed", *_):
            return ("tests/values/", "tests/client/test_typed_")
        case ("kvstore", package, _, *_):
            return (f"tests/{package}/", f"tests/process/{package}/")
        case ("kvstore", _):
            return (f"tests/test_{file.stem}",)
        case ("scripts", *_):
            return ("tests/scripts/", "tests/process/scripts/")
        case ("docs", *_) | ("README.md",):
            return ("tests/test_manual.py",)
        case ("examples", *_):
            return ("tests/process/manual/test_examples.py",)
        case _:
            return ()


def _mention(file: PurePosixPath) -> re.Pattern[str]:
    """Return a pattern for an import of this file, or for its name in a string."""
    ways = [rf"[\"/]{re.escape(file.name)}\""]
    if file.suffix == ".py":
        module = file.parent if file.stem == "__init__" else file.with_suffix("")
        package, name = re.escape(".".join(module.parent.parts)), re.escape(module.name)
        ways.append(rf"\b{package}\.{name}\b" if package else rf"(from|import) {name}\s")
        ways.append(rf"\b{package} import (\([^)]*|.*)\b{name}\b")
    return re.compile("|".join(ways))


def main() -> None:
    """Run the tests. The first argument is the commit, and the others go to pytest."""
    base, *options = sys.argv[1:]
    changed = changed_files(base)
    sources = {
        file.relative_to(ROOT).as_posix(): file.read_text("utf-8")
        for file in (ROOT / "tests").rglob("*.py")
    }
    selected = tests_of(changed, sources)
    print(f"files that differ from {base}: {len(changed)}; their test files: {len(selected)}")
    if changed and not selected:
        print("nothing was tested, because no test names these files: run `make test`")
    edited = [name for name in selected if name in changed]
    others = [name for name in selected if name not in changed]
    has_failed = False
    for files, marks in ((edited, ["-m", WITH_LONG_TESTS]), (others, [])):
        if files:
            command = [sys.executable, "-m", "pytest", *marks, *options, *files]
            status = subprocess.run(command, cwd=ROOT, check=False).returncode
            has_failed |= status not in (0, NO_TESTS_STATUS)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
