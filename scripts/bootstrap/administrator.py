"""Act as the cluster's administrator: with `kvstore` on this machine, and its certificate."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from kvstore.system.paths import exists
from scripts.bootstrap.machines import MachineError
from scripts.bootstrap.options import Node, Options, shown


class Administrator:
    """Runs commands, and makes certificates and tokens if the cluster is secure."""

    def __init__(self, options: Options, certs: Path | None) -> None:
        self._options = options
        self._certs = certs
        if certs is not None:
            os.environ["KVSTORE_CERTS"] = str(certs)
            os.environ.pop("KVSTORE_TOKEN", None)  # the certificate may do more

    def run(self, *arguments: str, visible: bool = False) -> str:
        """Run a `kvstore` command, and return what it prints unless the user sees that.

        Raises:
            MachineError: it failed; the message is what it wrote.
        """
        sys.stdout.flush()
        done = subprocess.run(
            [*self._options.kvstore, *arguments],
            stdout=None if visible else subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )
        if done.returncode:
            raise MachineError((done.stderr or done.stdout or "").strip())
        return (done.stdout or "").strip()

    def members(self, nodes: Sequence[Node]) -> dict[str, str]:
        """Ask nodes for the cluster's members; return the host and ports of each by its name."""
        url = "kv://" + ",".join(node.address for node in nodes)
        rows = json.loads(self.run("slots", "--url", url, "--output", "json"))
        return {
            row["primary"]: f"{row['address']}:{row['http_address'].rpartition(':')[2]}"
            for row in rows
            if row["primary"]
        }

    def make_certificates(self, nodes: Sequence[Node]) -> None:
        """Make the authority and a certificate for each node, where they are missing."""
        if self._certs is None:
            return
        commands = [] if exists(self._certs / "ca.crt") else [["certs", "init"]]
        commands += [
            ["certs", "node", node.name, "--host", node.host]
            for node in nodes
            if not exists(self._certs / node.name / "node.crt")
        ]
        for command in commands:
            if self._options.dry_run:
                print("-", shown([*self._options.kvstore, *command]))
            else:
                self.run(*command)

    def discard_certificate(self, node: Node) -> None:
        """Let `make_certificates` make a new certificate for a node's name."""
        if self._certs is not None:
            (self._certs / node.name / "node.crt").unlink(missing_ok=True)

    def make_token(self, url: str, name: str, *rights: str) -> str:
        """Make a token and return it; empty in a dry run, or if the cluster asks for none."""
        if self._certs is None or self._options.dry_run:
            return ""
        return self.run("tokens", "create", name, *rights, "--url", url)

    @contextmanager
    def token(self, url: str) -> Iterator[None]:
        """Let `run` have a token meanwhile, which some commands need. It expires soon."""
        name = f"bootstrap-{os.getpid()}"
        token = self.make_token(url, name, "--admin", "--expires", "1h")
        if not token:
            yield
            return
        os.environ["KVSTORE_TOKEN"] = token
        try:
            yield
        finally:
            del os.environ["KVSTORE_TOKEN"]
            self.run("tokens", "revoke", name, "--url", url)
