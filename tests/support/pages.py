"""Follow a page of the manual as an operator does: paste its commands into a terminal.

A comment such as ``# until it says "yes"`` behind a command is obeyed.
"""

import os
import re
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster_processes import plain_environment
from tests.support.paths import PROGRAMS, ROOT
from tests.support.waiting import WAIT_S

COMMAND = re.compile(r"^ *(?:[$#]|0 3 \* \* \*) +(.*)", re.MULTILINE)
"""Behind a prompt, or in a line for cron."""

SLOW_DISKS = re.compile(r"problems:\n  The disks? of .* for a sync.*\n(?!  )")
"""A problem that a busy machine has all the time, so there is no use in waiting."""

REPEAT_PAUSE_S = 1.0
"""Before a command is repeated. Each run starts Python, and the nodes need the CPU."""


def commands(page: str, heading: str) -> list[str]:
    """Return the commands in one section of a page."""
    _, section = (ROOT / "docs" / page).read_text().split(f"\n## {heading}\n")
    return COMMAND.findall(section.partition("\n## ")[0])


class Terminal:
    """A shell that keeps its variables, with the `kvstore` of this checkout in its `PATH`.

    Args:
        folder: Its working directory.
        words: What to type in place of the page's examples, such as addresses and folders.
        wait_s: How long to repeat a command "until it says" something.
    """

    def __init__(
        self, folder: Path, words: dict[str, object] | None = None, wait_s: float = WAIT_S
    ) -> None:
        self._wait_s = wait_s
        self.folder = folder
        self.words = words or {}
        self.variables = {
            **plain_environment(),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }

    def paste(self, text: str, **words: object) -> str:
        """Run commands, then the ``export`` lines that they print; return their output."""
        words = self.words | words
        if words:
            examples = "|".join(map(re.escape, words))
            text = re.sub(examples, lambda found: str(words[found[0]]), text)
        wanted = re.search(r'# until it says "(.*)"', text)
        deadline = time.monotonic() + self._wait_s
        while True:
            done = self._run(text)
            said = SLOW_DISKS.sub("no problems\n", done.stdout.partition("\0")[0]) + done.stderr
            if done.returncode == 0 and (wanted is None or wanted[1] in said):
                break
            assert wanted, f"{text}\n{said}"
            assert time.monotonic() < deadline, f"{text}\n{said}"
            time.sleep(REPEAT_PAUSE_S)
        printed, *variables = done.stdout.rstrip("\0").split("\0")
        self.variables = dict(variable.split("=", 1) for variable in variables)
        for line in re.findall(r"^ *export .*", printed, re.MULTILINE):
            self.paste(line)
        return printed

    def _run(self, text: str, timeout_s: float | None = None) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", f"{text}\nprintf '\\0'; env -0"],
            cwd=self.folder,
            env=self.variables,
            capture_output=True,
            text=True,
            check=False,
            timeout=timeout_s,
        )

    @contextmanager
    def programs(self, *prefixes: list[str], name: str = "steady_program"):
        """Run a program once behind each prefix; yield a function that waits for a round."""
        source = PROGRAMS / f"{name}.py"
        running = [
            subprocess.Popen(
                [*prefix, sys.executable, source, f"program{number}:"],
                env=self.variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                bufsize=0,
            )
            for number, prefix in enumerate(prefixes)
        ]

        def go_on() -> None:
            for program in running:
                program.stdin.write(b"\n")
                assert program.stdout.readline(), "the program has failed"

        try:
            go_on()
            yield go_on
            for program in running:
                program.communicate(timeout=WAIT_S)
                assert program.returncode == 0
        finally:
            for program in running:
                with program:
                    program.kill()
