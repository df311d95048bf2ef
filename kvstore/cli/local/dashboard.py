"""The live view of `kvstore up`.

Key presses kill, freeze and restart nodes, and a small steady load shows the effect on clients.
"""

import sys
import threading
from typing import Any, Final

from rich.live import Live
from rich.table import Table
from rich.text import Text

from kvstore.cli.console import TextConsole
from kvstore.cli.local.controls import Controls
from kvstore.cli.local.keyboard import Keyboard
from kvstore.cli.local.steady_load import SteadyLoad

REFRESH_S: Final = 0.25
KEYS_HELP: Final = "k kill  f freeze/thaw  r restart (then the node, 1 to 9)  a add a node  q quit"
NUMBER_MAX: Final = 9
"""The highest node number that the keys can select, because a number is a single key press."""


def load_line(load: SteadyLoad) -> str:
    """Format the statistics of the background write load as one line."""
    pause_ms = 1_000 * load.pause_longest_s()
    return (
        f"load: {load.rate:,.0f} writes/s   longest pause {pause_ms:,.0f} ms   "
        f"acknowledged writes lost: {load.lost}   failed: {load.failed}   unknown: {load.unknown}"
    )


class Dashboard:
    """The live terminal view of the local cluster in `kvstore up`. It also handles key presses."""

    def __init__(self, controls: Controls, stopping: threading.Event) -> None:
        self._controls = controls
        self._cluster = controls.cluster
        self._load = controls.load
        self._stopping = stopping
        self._members: dict[str, dict[str, Any]] = {}
        self._pending = ""
        self._note = ""

    def run(self) -> None:
        """Show the view until q is pressed or a signal arrives."""
        watcher = threading.Thread(target=self._fetch, name="dashboard", daemon=True)
        watcher.start()
        live = Live(self.picture(), console=TextConsole(sys.stdout), auto_refresh=False)
        with Keyboard() as keyboard, live:
            while not self._stopping.is_set():
                self.press(keyboard.read(REFRESH_S))
                live.update(self.picture(), refresh=True)
        watcher.join()

    def _fetch(self) -> None:
        """Poll the cluster report from the first node that answers, until the view stops."""
        while not self._stopping.wait(REFRESH_S):
            running = [node for node in self._cluster.nodes if node.state == "running"]
            answers = (node.fetch("/v1/cluster") for node in running)
            document = next((answer for answer in answers if answer is not None), None)
            if document is not None:
                self._members = {entry["name"]: entry for entry in document["nodes"]}

    def press(self, key: str) -> None:
        """Handle a key press. An empty string means that no key was pressed."""
        if not key:
            return
        if key == "q":
            self._stopping.set()
        elif key == "a":
            self._pending = ""
            self._note = self._controls.add()
        elif key in "kfr":
            self._pending = key
            count = len(self._cluster.nodes)
            others = " (for the others, use the browser)" if count > NUMBER_MAX else ""
            self._note = f"{key}: which node? 1 to {min(count, NUMBER_MAX)}{others}"
        elif self._pending and key.isdigit() and 1 <= int(key) <= len(self._cluster.nodes):
            node = self._cluster.nodes[int(key) - 1]
            freeze = "thaw" if node.frozen else "freeze"
            action = {"k": "kill", "f": freeze, "r": "start"}[self._pending]
            self._note = self._controls.act(action, node.name)
            self._pending = ""
        else:
            self._pending = ""
            self._note = ""

    def picture(self) -> Table:
        """Draw the current state."""
        left: list[str] = []
        grid = Table.grid(padding=(0, 2))
        grid.add_row("", "NODE", "PROCESS", "GOSSIP", "LEADS", "HOLDS", "PID")
        for number, node in enumerate(self._cluster.nodes, 1):
            if node.state == "no member":
                hint = f"; r{number} lets it join again" if number <= NUMBER_MAX else ""
                left.append(f"{node.name} has left the cluster{hint}")
                continue
            entry = self._members.get(node.name, {})
            pid = node.process.pid if node.process is not None else "-"
            style = "green" if node.state == "running" else "red"
            grid.add_row(
                str(number),
                node.name,
                Text(node.state, style=style),
                str(entry.get("state", "-")),
                str(entry.get("slots_led", "-")),
                str(entry.get("slots_held", "-")),
                str(pid),
            )
        rows = Table.grid()
        rows.add_row(grid)
        for line in left:
            rows.add_row(Text(line, style="dim"))
        if self._load is not None:
            rows.add_row(load_line(self._load))
            if self._load.last_error:
                rows.add_row(Text(f"last error: {self._load.last_error}", style="red"))
        rows.add_row(Text(KEYS_HELP, style="dim"))
        rows.add_row(Text(self._note))
        return rows
