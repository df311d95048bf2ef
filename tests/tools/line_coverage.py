"""Run the quick tests, and print the line coverage of each package."""

import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Final

import coverage

FOLDERS: Final = ("cluster", "kvstore")


def package_of(file: Path) -> str:
    """Return the top-level package or the subpackage under which a file is counted.

    >>> package_of(Path("kvstore/client/watch/queue.py")), package_of(Path("kvstore/keys.py"))
    ('kvstore/client', 'kvstore')
    """
    return "/".join(file.parent.parts[:2])


def main() -> None:
    """Run pytest with the program's arguments, and print the table."""
    shutil.rmtree("build/coverage", ignore_errors=True)
    tests = ["pytest", "-q", "-n", "3", "--dist", "loadfile", *sys.argv[1:]]
    done = subprocess.run([sys.executable, "-m", "coverage", "run", "-m", *tests], check=False)
    measured = coverage.Coverage()
    measured.combine()
    lines: Counter[str] = Counter()
    missed: Counter[str] = Counter()
    for folder in FOLDERS:
        for file in Path(folder).rglob("*.py"):  # it skips the link kvstore/cluster
            _, statements, _, missing, _ = measured.analysis2(str(file))
            for name in (package_of(file), "total"):
                lines[name] += len(statements)
                missed[name] += len(missing)
    print(f"{'package':<20} {'lines':>7} {'missed':>7} {'covered':>8}")
    for name in sorted(lines):
        share = 1 - missed[name] / lines[name]
        print(f"{name:<20} {lines[name]:>7,} {missed[name]:>7,} {share:>8.1%}")
    sys.exit(done.returncode)


if __name__ == "__main__":
    main()
