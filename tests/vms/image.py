"""Build the image as ``make release`` does, and run ``compose.yaml``, with Podman in one guest.

No registry can be reached, so Debian with its own Python stands in for the base image.
"""

import shlex
from typing import Final

from tests.vms.disk import INSTALLATION
from tests.vms.guest import Guest
from tests.vms.lab import HOSTS
from tests.vms.steps import Writes
from tests.vms.terminal import LabTerminal, block

LOAD, UP = block("containers.md", "podman-compose")
NODES: Final = ("n1", "n2", "n3")

_BUILD: Final = """
from scripts import release
(wheel,) = release.DIST.glob("*.whl")
release.build_image(wheel, "podman", base="")
"""


def boot(terminal: LabTerminal) -> None:
    Guest(1).replace()
    terminal.on(Guest(1), "podman load --input /images/base.tar; fill-image base")


def build(terminal: LabTerminal) -> None:
    _copy_source(terminal)
    terminal.on(Guest(1), f"{INSTALLATION}/bin/python -c {shlex.quote(_BUILD)}")


def compose_up(terminal: LabTerminal) -> None:
    _copy_source(terminal)
    terminal.on(Guest(1), f"podman untag ringkv; {LOAD}")
    terminal.export(KVSTORE_URL="kv://n1,n2,n3")
    _up(terminal)
    terminal.until("ssh -n db1 curl --fail --no-progress-meter http://127.0.0.1:8401/health/ready")
    for node in NODES:
        terminal.until(f"ssh -n db1 podman healthcheck run {_container(node)}")


def crash(terminal: LabTerminal) -> None:
    """Kill a node, which Podman must start again."""
    terminal.on(Guest(1), f"kill -KILL {_inspect(terminal, 'n2', '{{.State.Pid}}')}")
    terminal.until(f"ssh -n db1 podman healthcheck run {_container('n2')}")
    _connect(terminal)


def compose_down_and_up(terminal: LabTerminal) -> None:
    terminal.on(Guest(1), f"{UP.removesuffix(' up')} down")
    assert not terminal.on(Guest(1), "podman ps --all --quiet"), "a container is left"
    _up(terminal)


def _copy_source(terminal: LabTerminal) -> None:
    terminal.paste("tar --create deploy scripts requirements.lock | ssh db1 tar --extract")


def _up(terminal: LabTerminal) -> None:
    terminal.on(Guest(1), f"{UP} --detach")
    _connect(terminal)


def _connect(terminal: LabTerminal) -> None:
    """Give the lab the names and routes that a program in the containers' network has."""
    hosts = HOSTS
    for node in NODES:
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        address = _inspect(terminal, node, template)
        terminal.paste(f"ip route replace {address} via {Guest(1).address}")
        hosts += f"{address} {node}\n"
    (terminal.lab.folder / "hosts").write_text(hosts)
    terminal.wait_for_nodes(*NODES)


def _inspect(terminal: LabTerminal, node: str, template: str) -> str:
    return terminal.on(Guest(1), f"podman inspect --format '{template}' {_container(node)}").strip()


def _container(node: str) -> str:
    return f"deploy_{node}_1"


STEPS: Final = {
    boot: Writes.NONE,
    build: Writes.NONE,
    compose_up: Writes.AFTERWARDS,
    crash: Writes.SUCCEED,
    compose_down_and_up: Writes.MAY_FAIL,
}
