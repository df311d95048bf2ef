"""Follow ``docs/operate/production.md`` on three guests with systemd and sshd."""

from typing import Final

from tests.support.waiting import wait_for
from tests.vms.bucket import start_bucket, wait_for_backup
from tests.vms.guest import Guest, power_off, power_on
from tests.vms.steps import Writes
from tests.vms.terminal import WAIT_S, LabTerminal, block

INSTALL: Final = block("production.md", "--service")[-1]
CAN_STOP: Final = block("production.md", "can-stop")[0]
BACK_UP: Final = block("production.md", "systemctl start ringkv-backup")
REPLACE: Final = block("membership.md", "--replace n2")[0]

NODES: Final = ("n1", "n2", "n3")
NIGHTLY: Final = "s3://bucket/ringkv"
CONTINUOUS: Final = "s3://bucket/points"
WRITES_DURING_PAUSE: Final = 80


def boot(terminal: LabTerminal) -> None:
    power_on(*_guests())


def install(terminal: LabTerminal) -> None:
    backups = f"--backup {NIGHTLY} --continuous-backup {CONTINUOUS}"
    terminal.paste(f"{INSTALL} {backups} --timeout {WAIT_S}")
    printed = ("KVSTORE_URL", "KVSTORE_CERTS", "KVSTORE_TOKEN")
    terminal.export(**{name: terminal.variables[name] for name in printed})
    terminal.wait_for_nodes(*NODES)


def reboot(terminal: LabTerminal) -> None:
    guest = Guest(2)
    before = guest.boot_id()
    terminal.until(CAN_STOP)
    terminal.on(guest, "systemd-run --on-active 2 --timer-property AccuracySec=1 systemctl reboot")
    wait_for(lambda: guest.boot_id() != before, "the machine has rebooted", WAIT_S)
    terminal.wait_for_nodes(*NODES)


def pause(terminal: LabTerminal) -> None:
    """Freeze the machine that is first in the URL, and that runs the backups."""
    Guest(1).pause()
    ledger = terminal.lab.ledger
    wanted = len(ledger.read_text().split()) + WRITES_DURING_PAUSE
    wait_for(lambda: len(ledger.read_text().split()) >= wanted, "writes go on without n1", WAIT_S)
    Guest(1).resume()
    terminal.wait_for_nodes(*NODES)


def replace(terminal: LabTerminal) -> None:
    Guest(2).replace()
    # Linux flushes each file after 30 s. Without that, the power failure of the next step loses
    # every file that the script has not flushed itself.
    terminal.on(Guest(2), "sysctl vm.dirty_writeback_centisecs=0")
    terminal.paste(f"{REPLACE} --timeout {WAIT_S}")
    terminal.wait_for_moves()
    terminal.wait_for_nodes(*NODES)


def power_failure(terminal: LabTerminal) -> None:
    power_off(*_guests())
    power_on(*_guests())
    terminal.wait_for_nodes(*NODES)


def backups(terminal: LabTerminal) -> None:
    """Check that both backup services still work after these faults, and save every write."""
    terminal.follow(BACK_UP)
    for folder in (NIGHTLY, CONTINUOUS):
        wait_for_backup(terminal, folder)
        terminal.paste(f"kvstore backup --check {folder}")


def _guests() -> list[Guest]:
    return [Guest(number) for number in (1, 2, 3)]


STEPS: Final = {
    start_bucket: Writes.NONE,
    boot: Writes.NONE,
    install: Writes.AFTERWARDS,
    reboot: Writes.SUCCEED,
    pause: Writes.SUCCEED,
    replace: Writes.SUCCEED,
    power_failure: Writes.MAY_FAIL,
    backups: Writes.AFTERWARDS,
}
