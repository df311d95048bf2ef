"""Follow the manual on virtual machines: ``make check PARTS=vms``.

`disk` builds the guests' disk. Each of the `parts` then gets a `lab`, and runs its `steps` there.
"""

import sys
from typing import Final

import click

from tests.support.local_clusters import exit_on_signals
from tests.vms import disk
from tests.vms.lab import GUESTS_MAX, LABS, Lab
from tests.vms.parts import PARTS

_BARE: Final = "bare"
_RUN_PART: Final = (sys.executable, "-m", "tests.vms.parts")

_slowdown_option: Final = click.option(
    "--slowdown",
    type=click.IntRange(1, 20),
    default=4,
    show_default=True,
    help="How many real seconds a second of the guests' timers takes.",
)
_lab_option: Final = click.option(
    "--lab",
    type=click.Choice([_BARE, *PARTS]),
    default=_BARE,
    callback=lambda _context, _option, name: Lab(LABS / name),
    help="The guests of a part, instead of those of `up`.",
)


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Run ringkv on virtual machines, in a private network. The logs are in var/vms."""
    if not disk.available():
        raise click.ClickException(f"this needs {disk.NEEDS}")


@main.command()
@click.argument("parts", nargs=-1, type=click.Choice(list(PARTS)))
@click.option("--keep", is_flag=True, help="Leave the guests running, for `step` and `shell`.")
@_slowdown_option
def check(parts: tuple[str, ...], keep: bool, slowdown: int) -> None:
    """Run some parts of the check, or all."""
    exit_on_signals()
    disk.build()
    failed = []
    for part in parts or PARTS:
        lab = Lab(LABS / part)
        try:
            lab.start(slowdown)
            if lab.run(*_RUN_PART, part):
                failed.append(f"{part} has failed: see {lab.folder}/terminal.log")
        finally:
            if not keep:
                lab.stop()
    if failed:
        sys.exit("\n".join(failed))


@main.command()
@click.argument("part", type=click.Choice(list(PARTS)))
@click.argument("steps", nargs=-1, required=True)
def step(part: str, steps: tuple[str, ...]) -> None:
    """Run steps on the guests that `check --keep` has left.

    They use the present manual, scripts and manifests. The nodes keep their code.
    """
    lab = Lab(LABS / part)
    lab.copy_source()
    sys.exit(lab.run(*_RUN_PART, part, *steps))


@main.command()
@click.argument("count", default=3, type=click.IntRange(1, GUESTS_MAX))
@_slowdown_option
def up(count: int, slowdown: int) -> None:
    """Start new guests without a cluster: db1 at 10.0.0.1, and so on."""
    disk.build()
    lab = Lab(LABS / _BARE)
    lab.start(slowdown)
    sys.exit(lab.run("guest", "on", *map(str, range(1, count + 1))))


@main.command(context_settings={"allow_interspersed_args": False})
@_lab_option
@click.argument("command", nargs=-1)
def shell(lab: Lab, command: tuple[str, ...]) -> None:
    """Run a shell or a command in the guests' network.

    It starts in a copy of the checkout that needs no `make install`, and has `kvstore`, `ssh db1`
    and `guest --help`. Emulation is slow: give the bootstrap script `--timeout 900`.
    """
    sys.exit(lab.run(*(command or ["bash"]), folder=lab.checkout))


@main.command()
@_lab_option
def down(lab: Lab) -> None:
    """Stop the guests, and delete their disks."""
    lab.stop()


if __name__ == "__main__":
    main()
