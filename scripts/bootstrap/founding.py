"""Remember the command that began a new cluster, until that cluster has been ready once.

Founders wait for all addresses of the list with which they were started, so a corrected command
cannot leave them running. While DIR/founding.json exists, a command with other hosts or settings
therefore starts all nodes afresh. Their data directories stay as they are.

A DIR that has a list of hosts, but no such file, records a cluster. The script then founds none.
"""

import json
from collections.abc import Sequence
from typing import Final

from kvstore.system.paths import exists
from scripts.bootstrap.options import Node, Options, node_at, serve_option

_FILE: Final = "founding.json"


def corrected_hosts(options: Options, saved: list[str]) -> list[str]:
    """Return the saved host list, with this command's HTTP ports if the founding is unfinished."""
    if not exists(options.dir / _FILE):
        return saved
    given = {node_at(host).address: host for host in options.hosts}
    return [
        line if line.startswith("-") else given.get(node_at(line).address, line) for line in saved
    ]


def needs_init(options: Options, founders: Sequence[Node]) -> bool:
    """Return whether there is a single founder that other machines may reach (`kvstore init`)."""
    flags = ("--host", "--http-host", "--advertised-address")
    has_own_address = any(serve_option(options.serve_options, flag) for flag in flags)
    return len(founders) == 1 and (has_own_address or not founders[0].is_loopback)


class Founding:
    """The record of an unfinished founding, and this run's command for comparison."""

    def __init__(self, options: Options, nodes: Sequence[Node]) -> None:
        self._options = options
        self._file = options.dir / _FILE
        self._command = json.dumps(
            {
                "nodes": {node.name: f"{node.address}:{node.http_port}" for node in nodes},
                "cluster": options.cluster,
                "serve_options": options.all_serve_options,
            }
        )

    def is_unfinished(self) -> bool:
        return exists(self._file)

    def is_corrected(self) -> bool:
        """Whether the founding is unfinished, and this run names other hosts or settings."""
        if not self.is_unfinished() or not (self._options.hosts or self._options.serve_options):
            return False
        return self._file.read_text() != self._command

    def begin(self) -> None:
        if not self._options.dry_run:
            self._file.write_text(self._command)

    def finish(self) -> None:
        if not self._options.dry_run:
            self._file.unlink(missing_ok=True)
