"""The operator's terminal in a lab. It takes commands from the manual, and logs each one."""

import json
import os
import re
import shlex
import subprocess
import time
from typing import Final

from kvstore.cli.output import ExitStatus
from tests.support.pages import Terminal
from tests.support.paths import ROOT
from tests.vms.guest import Guest
from tests.vms.lab import Lab

WAIT_S: Final = 900
"""For anything that must happen in an emulated guest."""
_COMMAND_S_MAX: Final = 7_200
"""The build of the image is a single command."""
_POLL_S: Final = 5


def block(page: str, text: str) -> list[str]:
    """Return the commands of the only block in a page of ``docs/operate`` that has this text."""
    source = (ROOT / "docs/operate" / page).read_text()
    blocks = re.findall(r"(?ms)^```(?:console|bash)\n(.*?)\n```", source)
    found = [each for each in blocks if text in each]
    assert len(found) == 1, f"{page} has {len(found)} blocks with {text!r}"
    return [command.removeprefix("$ ") for command in re.split(r"\n(?! )", found[0])]


class LabTerminal(Terminal):
    def __init__(self, lab: Lab) -> None:
        super().__init__(lab.checkout, wait_s=WAIT_S)
        self.lab = lab
        self.variables = dict(os.environ)

    def follow(self, commands: list[str]) -> None:
        for command in commands:
            self.paste(command)

    def on(self, guest: Guest, script: str) -> str:
        """Run a script in a guest, and return its output."""
        return self.paste(shlex.join(["ssh", "-n", guest.address, f"set -e; {script}"]))

    def until(self, command: str, only_after: int | None = None) -> str:
        """Repeat a command until it succeeds, and return its output.

        With ``only_after``, a failure with any other exit status is final.
        """
        deadline = time.monotonic() + WAIT_S
        while (done := self._run(command)).returncode:
            may_repeat = only_after in (None, done.returncode) and time.monotonic() < deadline
            assert may_repeat, f"{command}\n{done.stdout}{done.stderr}"
            time.sleep(_POLL_S)
        return done.stdout.partition("\0")[0]

    def export(self, **variables: str) -> None:
        """Set variables for the following commands, for the client, and for later steps."""
        self.variables |= variables
        self.lab.export(variables)

    def wait_for_moves(self) -> None:
        """Wait until all slots have moved. Busy guests can be too slow for the first request."""
        self.until("kvstore rebalance --wait", only_after=ExitStatus.UNAVAILABLE)

    def wait_for_nodes(self, *names: str) -> None:
        """Wait until any one of these nodes could stop, and check that they are the members."""
        for name in names:
            self.until(f"kvstore can-stop {name}")
        # Any report will do, also one with problems, such as a slow disk.
        status = json.loads(self.until("(kvstore status --output json || true) | grep ."))
        members = sorted(node["name"] for node in status["nodes"])
        assert members == list(names), members

    def _run(self, text: str) -> subprocess.CompletedProcess[str]:
        with (self.lab.folder / "terminal.log").open("a") as log:
            print(time.strftime("%T $"), text, file=log, flush=True)
            done = super()._run(text, timeout_s=_COMMAND_S_MAX)
            log.write(done.stdout.partition("\0")[0] + done.stderr)
        return done
