"""Wait until all processes serve; name those that do not, and say what to do about them."""

import sys
import textwrap
import time
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from scripts.bootstrap.health import NO_ANSWER, NOT_A_MEMBER, READY, Health
from scripts.bootstrap.machines import MachineError, complain
from scripts.bootstrap.options import Node
from scripts.bootstrap.process_counts import serving
from scripts.bootstrap.processes import Processes
from scripts.bootstrap.services import Services


class NodeEnded(MachineError):
    """A node has ended instead of becoming ready. The details are already printed."""

    def __init__(self, silent: list[Node]) -> None:
        super().__init__("")
        self.silent = silent
        """That node, and all others that do not answer."""


class Readiness:
    """Watches the processes on the machines of some nodes."""

    def __init__(self, health: Health, runner: Processes | Services, timeout_s: int) -> None:
        self._health = health
        self._runner = runner
        self._timeout_s = timeout_s

    def records(self, nodes: Sequence[Node]) -> dict[Node, str]:
        """Return the file ``PROCESSES`` of each node's data directory."""
        with ThreadPoolExecutor(8) as pool:
            return dict(zip(nodes, pool.map(self._runner.process_record, nodes), strict=True))

    def processes(self, nodes: Sequence[Node]) -> list[Node]:
        """Return the nodes of all processes that should serve on the machines of these nodes."""
        return [each for pair in self.records(nodes).items() for each in serving(*pair)]

    def not_ready(self, nodes: Sequence[Node]) -> dict[Node, str]:
        """Return the nodes that do not serve, each with the reason."""
        answers = zip(nodes, self._health.ask(nodes, "ready"), strict=True)
        return {node: answer for node, answer in answers if answer != READY}

    def wait(self, nodes: Sequence[Node], excused: Collection[Node] = ()) -> None:
        """Wait until these nodes and their further processes serve, except the `excused` ones.

        Raises:
            NodeEnded: a node will not become ready, because its process has ended.
            MachineError: the timeout has expired, or a node is not a member any more.
        """
        deadline = time.monotonic() + self._timeout_s
        for attempt in count(1):
            missing = self.not_ready([node for node in nodes if node not in excused])
            if not missing:  # so each machine has recorded how many processes it runs
                further = [node for node in self.processes(nodes) if node.process]
                missing = self.not_ready([node for node in further if node not in excused])
            if not missing:
                return
            is_late = time.monotonic() >= deadline
            if is_late or attempt % 4 == 0:  # not each time, because it needs ssh
                self._check_can_recover(missing)
            if is_late:
                self._report(missing)
                raise MachineError("")
            time.sleep(0.5)

    def _check_can_recover(self, missing: dict[Node, str]) -> None:
        """Fail before the timeout if the first process of a machine will never become ready."""
        first = {node: answer for node, answer in missing.items() if not node.process}
        silent = [node for node, answer in first.items() if answer.startswith(NO_ANSWER)]
        if ended := [node for node in silent if self._runner.has_ended(node)]:
            self._report(missing | dict.fromkeys(ended, "its process has ended"))
            raise NodeEnded(silent)
        if any(NOT_A_MEMBER in answer for answer in first.values()):
            self._report(missing)
            raise MachineError("")

    def _report(self, missing: dict[Node, str]) -> None:
        for node, answer in missing.items():
            complain(f"{node.name} on {node.address} is not ready: {answer}. Its log ends with:")
            print(textwrap.indent(self._runner.log_tail(node.first), "    "), file=sys.stderr)
            if node.process:
                complain(f"if {node.name} has lost its data, run this with --replace {node.name}")
        complain(f"correct the cause, and run the command again. {self._runner.SETTINGS_ADVICE}")
