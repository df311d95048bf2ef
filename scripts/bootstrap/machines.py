"""Run programs on the nodes' machines: directly for loopback hosts, through ssh for others."""

import re
import shlex
import subprocess
import sys
import textwrap
from typing import Final

from kvstore.errors import hide_tokens
from scripts.bootstrap.options import Node, Options, shown

_BEGIN: Final = "ringkv-output-begins"
"""Printed before a command runs. What comes earlier is from the login, such as a greeting."""

_LOGIN_ADVICE: Final = {
    "HOST IDENTIFICATION HAS CHANGED": (
        "its host key has changed, so another machine may be answering. If you know why, for "
        "example because it was reinstalled, remove the old key with `ssh-keygen -R {host}`, run "
        "`{login}`, and compare the fingerprint with the machine's"
    ),
    "REVOKED HOST KEY": "its host key is revoked. Give the machine a new one",
    "Host key verification failed": (
        "its host key is not known yet. Run `{login}` once, compare the fingerprint with the "
        "machine's, and accept it"
    ),
    r"Permission denied \(|Too many authentication failures": (
        "it refuses the login. `{login}` must work without a password: name the user with "
        "--ssh-user, load your key with `ssh-add`, or install it there with `ssh-copy-id`"
    ),
    "Could not resolve hostname": "its name is not known. Check the spelling, or give its address",
    "Connection refused": (
        "no ssh server listens there. Start it, or name its port in ~/.ssh/config"
    ),
    "timed out|No route to host|unreachable": (
        "it does not answer. Check its address, that it is on, and that no firewall blocks ssh"
    ),
    "": "ssh cannot run a command there. Try `{login} true`",
}
"""What to do if ssh fails before the command runs, by a pattern of its message."""

_COMMAND_ADVICE: Final = {
    r"(?m)^sudo: |sudo: (command )?not found|not in the sudoers file": (
        "the user cannot become root. With --ssh-user, name root or a user who may use sudo "
        "without a password"
    ),
    r"bash: (command )?not found": "it has no bash. Install bash there",
    r"(?m)^mkdir: ": "a folder cannot be created there. Choose a writable one with --remote-dir",
}


def complain(text: str) -> None:
    """Print a message about a failure."""
    print(f"bootstrap_cluster: {hide_tokens(text)}", file=sys.stderr)


class MachineError(Exception):
    """Something has failed; the message says what, and `host` on which machine, if on one."""

    def __init__(self, message: str, host: str = "") -> None:
        super().__init__(message)
        self.host = host


class Machines:
    """Reaches each node's machine."""

    def __init__(self, options: Options) -> None:
        self._options = options

    def is_remote(self, node: Node) -> bool:
        return self._options.ssh_always or not node.is_loopback

    def bash(self, node: Node, program: str, *arguments: str) -> str:
        """Run a bash program in the directory of the nodes on this machine, and return its output.

        The program travels through stdin, which ssh encrypts, so it may hold secrets. Arguments may
        not: others on the machine can see them.
        """
        bash = ["bash", "-s", "--", *arguments]
        given = program.encode(errors="surrogateescape")
        if not self.is_remote(node):
            output, failure = _run(bash, given, str(self._options.dir))
            if failure:
                raise MachineError(failure, node.host)
            return output.strip()
        folder = shlex.quote(self._options.remote_dir)
        enter = f"mkdir -p -- {folder} && cd -- {folder} >/dev/null"
        return self.ssh(node, f"{enter} && exec {shlex.join(bash)}", given)

    def ssh(self, node: Node, command: str, given: bytes = b"") -> str:
        """Run a shell command on the machine, with `given` as its stdin."""
        user, ssh = self._options.ssh_user, self._options.ssh
        target = f"{user}@{node.host}" if user else node.host
        try:
            output, failure = _run([*ssh, target, f"echo {_BEGIN}; {command}"], given)
        except FileNotFoundError:
            missing = f"there is no {ssh[0]} on your own machine. Install it, or give --ssh"
            raise MachineError(missing, node.host) from None
        greeting, has_begun, output = output.partition(_BEGIN)
        if has_begun and not failure:
            return output.strip()
        failure = failure or greeting.strip()
        for pattern, advice in (_COMMAND_ADVICE if has_begun else _LOGIN_ADVICE).items():
            if re.search(pattern, failure):
                login = shown([*ssh, target]).replace(" -o BatchMode=yes", "")
                text = advice.format(host=shlex.quote(node.host), login=login)
                raise MachineError(f"{text}.\n{textwrap.indent(failure, '    ')}", node.host)
        raise MachineError(failure, node.host)


def _run(command: list[str], given: bytes, folder: str | None = None) -> tuple[str, str]:
    """Return what a command prints, and its message if it fails."""
    done = subprocess.run(command, input=given, capture_output=True, cwd=folder, check=False)
    output = done.stdout.decode(errors="replace")
    if not done.returncode:
        return output, ""
    wrote = done.stderr.decode(errors="replace").strip() or output.rpartition(_BEGIN)[2].strip()
    return output, wrote or f"{command[0]} exited with status {done.returncode}"
