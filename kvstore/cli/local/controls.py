"""The user's actions on the nodes of a local cluster, triggered by a key or from the browser."""

import threading
from collections.abc import Callable
from typing import Final

from kvstore.cli.local.local_cluster import NODES_MAX, LocalCluster, LocalNode
from kvstore.cli.local.steady_load import SteadyLoad
from kvstore.errors import SetupError
from kvstore.system.signals import FREEZE, KILL, THAW


class Controls:
    """Kills, freezes, starts and adds nodes, one action at a time.

    Each action returns a message for the user. Instances are thread-safe.

    Args:
        cluster: The nodes.
        load: The background writer, if any. Each action resets the writer's record of the longest
            time without a successful write.
    """

    def __init__(self, cluster: LocalCluster, load: SteadyLoad | None) -> None:
        self.cluster = cluster
        self.load = load
        self._lock = threading.Lock()

    def act(self, action: str, name: str) -> str:
        """Apply one of `ACTIONS` to the node ``name``, and return a message for the user.

        Raises:
            KeyError: There is no such action or node.
        """
        node = {node.name: node for node in self.cluster.nodes}[name]
        return self._run(lambda: ACTIONS[action](self, node))

    def add(self) -> str:
        """Start another node, which joins the cluster."""
        return self._run(self._add)

    def _run(self, action: Callable[[], str]) -> str:
        with self._lock:
            if self.load is not None:
                self.load.begin_fault()
            try:
                return action()
            except SetupError as error:
                return str(error)

    def _add(self) -> str:
        if len(self.cluster.nodes) >= NODES_MAX:
            return f"`kvstore up` can run at most {NODES_MAX} nodes"
        return f"{self.cluster.add_node().name}: joins, and receives its share of the data"

    def _kill(self, node: LocalNode) -> str:
        node.signal(KILL)
        return f"{node.name}: killed (SIGKILL)"

    def _freeze(self, node: LocalNode) -> str:
        node.signal(FREEZE)
        return f"{node.name}: frozen (SIGSTOP)"

    def _thaw(self, node: LocalNode) -> str:
        node.signal(THAW)
        return f"{node.name}: thawed"

    def _start(self, node: LocalNode) -> str:
        if node.state in ("running", "frozen"):
            node.stop()
        self.cluster.start_node(node)
        return f"{node.name}: started"


ACTIONS: Final[dict[str, Callable[[Controls, LocalNode], str]]] = {
    "kill": Controls._kill,
    "freeze": Controls._freeze,
    "thaw": Controls._thaw,
    "start": Controls._start,
}
