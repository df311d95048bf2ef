"""Three new machines and an operator's checkout, where the manual for production begins."""

import subprocess
from contextlib import contextmanager

from tests.support.doc_blocks import BLOCK
from tests.support.pages import ROOT, Terminal
from tests.support.systemd_machines import SystemdMachines

PRODUCTION = (ROOT / "docs/operate/production.md").read_text()
INSTALL = BLOCK.search(PRODUCTION)["source"]


@contextmanager
def new_site(folder):
    """Yield three new machines, and a terminal in a new checkout."""
    with SystemdMachines(folder, 3) as machines:
        addresses = {f"10.0.0.{number}": host for number, host in enumerate(machines.hosts, 1)}
        terminal = Terminal(folder / "checkout", addresses)
        terminal.variables["PATH"] = f"{machines.ssh.parent}:{terminal.variables['PATH']}"
        subprocess.run(["git", "clone", "--quiet", ROOT, terminal.folder], check=True)
        yield machines, terminal
