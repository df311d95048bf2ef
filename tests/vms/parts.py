"""The parts of the check. Inside a part's lab, this program runs the named steps, or all."""

import sys
from typing import Final

from tests.vms import image, kubernetes, machines, steps
from tests.vms.guest import Guest
from tests.vms.lab import GUESTS_MAX, Lab
from tests.vms.terminal import LabTerminal

PARTS: Final = {"machines": machines.STEPS, "image": image.STEPS, "kubernetes": kubernetes.STEPS}


def main(part: str, *names: str) -> None:
    by_name = {step.__name__: (step, writes) for step, writes in PARTS[part].items()}
    for name in names:
        if name not in by_name:
            sys.exit(f"{part} has no step {name!r}; its steps are {', '.join(by_name)}")
    terminal = LabTerminal(Lab.current())
    try:
        passed = [steps.run(terminal, *by_name[name]) for name in names or by_name]
    finally:
        for number in range(1, GUESTS_MAX + 1):
            Guest(number).save_logs()
    sys.exit(0 if all(passed) else 1)


if __name__ == "__main__":
    main(*sys.argv[1:])
