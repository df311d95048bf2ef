"""A virtual machine in the current lab, and the lab's command ``guest``.

QEMU emulates one CPU, because KVM is often missing or hangs in nested virtual machines. That CPU
can be too slow for three nodes to connect within their timeouts. So ``slow_clock.c`` slows all the
guest's timers down, which to its programs is the same as a faster CPU. The guest's service
``keep-time`` corrects the time of day.

A power failure kills QEMU: the disk keeps what the guest's kernel has written, and nothing of its
page cache.
"""

import json
import os
import signal
import socket
import subprocess
from contextlib import chdir
from typing import Final

import click
import psutil

from tests.support.waiting import wait_for
from tests.vms.lab import BRIDGE, GUESTS_MAX, Lab

_MEMORY_MIB: Final = 3_072
_BOOT_S_MAX: Final = 600
_KERNEL_OPTIONS: Final = (
    "root=/dev/vda rw console=ttyS0 quiet no_timer_check tsc=reliable "
    # The rest saves CPU time. With fixed addresses, QEMU can reuse the code that it has translated.
    "norandmaps mitigations=off nowatchdog init_on_alloc=0 lsm=capability audit=0 "
    "hardened_usercopy=off preempt=none cryptomgr.notests"
)


class Guest:
    def __init__(self, number: int) -> None:
        self.name = f"db{number}"
        self.address = f"10.0.0.{number}"
        self._hardware_address = f"52:54:00:00:00:{number:02x}"
        self._folder = Lab.current().folder
        self._disk = self._folder / f"{self.name}.qcow2"
        self._pid_file = self._folder / f"{self.name}.pid"

    def start(self) -> None:
        """Switch the guest on, unless it runs. At first, its disk is that of a new machine."""
        if self._pid_file.exists():
            return
        name = self.name
        if not self._disk.exists():
            self._on_host(f"qemu-img create -q -f qcow2 -F raw -b disk {self._disk.name}")
        self._on_host(
            f"""env LD_PRELOAD=./slow_clock.so
            qemu-system-x86_64 -accel tcg,tb-size=1024 -cpu Westmere -m {_MEMORY_MIB}
            -nodefaults -display none -daemonize -pidfile {self._pid_file.name}
            -chardev file,id=log,path={name}.log,append=on -serial chardev:log
            -qmp unix:{name}.socket,server=on,wait=off
            -drive id=disk,file={self._disk.name},if=virtio,cache=unsafe
            -netdev tap,id=net,ifname={name},script=no,downscript=no
            -device virtio-net-pci,netdev=net,romfile=,mac={self._hardware_address}
            -kernel kernel -initrd initrd -append""",
            f"{_KERNEL_OPTIONS} systemd.hostname={name}",
        )
        self._on_host(f"ip link set {name} master {BRIDGE} up")

    def boot_id(self) -> bytes:
        """Wait until the guest accepts logins, and return the random id of this boot."""
        ask = ["ssh", "-n", self.address, "cat /proc/sys/kernel/random/boot_id"]
        return wait_for(
            lambda: subprocess.run(ask, capture_output=True, check=False).stdout,
            f"{self.name} accepts logins",
            _BOOT_S_MAX,
        )

    def save_logs(self) -> None:
        """Copy the journal and the pods' logs into the lab's folder, if the guest responds."""
        if self._pid_file.exists():
            show = "journalctl; find /var/log -path '*/pods/*.log' -exec tail -vn +1 {} +"
            with (self._folder / f"{self.name}-journal.log").open("ab") as log:
                subprocess.call(["ssh", "-n", self.address, show], stdout=log, stderr=log)

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        if pid := self._signal(signal.SIGKILL):
            wait_for(lambda: not psutil.pid_exists(pid), f"{self.name} is off")
            self._pid_file.unlink()

    def replace(self) -> None:
        """Lose the machine with its disk, and start a new one at the same address."""
        self.kill()
        self._disk.unlink(missing_ok=True)
        power_on(self)

    def limit_disk(self, operations_per_s: int) -> None:
        """Slow the disk down until the guest is switched off; 0 removes the limit."""
        limits = dict.fromkeys(("bps", "bps_rd", "bps_wr", "iops_rd", "iops_wr"), 0)
        requests = {
            "qmp_capabilities": {},
            "block_set_io_throttle": {"device": "disk", "iops": operations_per_s, **limits},
        }
        with socket.socket(socket.AF_UNIX) as monitor, monitor.makefile() as lines:
            monitor.settimeout(60)
            with chdir(self._folder):  # the whole path may be too long for a socket
                monitor.connect(f"{self.name}.socket")
            answers = (each for each in map(json.loads, lines) if each.keys() & {"return", "error"})
            for name, arguments in requests.items():
                monitor.sendall(json.dumps({"execute": name, "arguments": arguments}).encode())
                answer = next(answers)
                assert "error" not in answer, answer

    def _signal(self, number: int) -> int | None:
        """Send a signal to QEMU, and return its process id; None if the guest is off."""
        if not self._pid_file.exists():
            return None
        pid = int(self._pid_file.read_text())
        os.kill(pid, number)
        return pid

    def _on_host(self, words: str, *more: str) -> None:
        subprocess.run([*words.split(), *more], cwd=self._folder, check=True)


def power_on(*guests: Guest) -> None:
    """Start the guests, and wait until they accept logins."""
    for guest in guests:
        guest.start()
    for guest in guests:
        guest.boot_id()


def power_off(*guests: Guest) -> None:
    """Cut the power of the guests at the same moment."""
    for guest in guests:
        guest.pause()
    for guest in guests:
        guest.kill()


@click.command()
@click.argument("action", type=click.Choice(["on", "off", "pause", "resume", "replace", "disk"]))
@click.argument("numbers", nargs=-1, required=True, type=click.IntRange(1, GUESTS_MAX))
@click.option("--iops", default=0, help="For `disk`: operations per second; 0 is unlimited.")
def main(action: str, numbers: tuple[int, ...], iops: int) -> None:
    """Control guests: `guest off 1 2 3` cuts the power, `guest disk 2 --iops 20` slows a disk."""
    guests = [Guest(number) for number in numbers]
    if action == "on":
        power_on(*guests)
    elif action == "off":
        power_off(*guests)
    else:
        actions = {
            "pause": Guest.pause,
            "resume": Guest.resume,
            "replace": Guest.replace,
            "disk": lambda guest: guest.limit_disk(iops),
        }
        for guest in guests:
            actions[action](guest)


if __name__ == "__main__":
    main(prog_name="guest")
