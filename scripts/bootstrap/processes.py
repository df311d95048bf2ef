"""Nodes as plain processes, which needs no root: they run until they or their machine are stopped.

On its own host, a node has its data in DIR/nK, its log in DIR/nK.log, and its process id in
DIR/nK.pid.
"""

import base64
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from scripts.bootstrap.listening import listening_host
from scripts.bootstrap.lost_data import HAS_STORE, SET_ASIDE
from scripts.bootstrap.machines import Machines
from scripts.bootstrap.options import Node, Options, Setup, command_readings, serve_option, shown

RUNS: Final = """
# Is the process in the pid file still this node? Process ids are reused, so the command line must
# contain the node's directory. It is left in `arguments`.
runs() {
    local pid
    pid=$(cat -- "$1.pid" 2>/dev/null) && [ -n "$pid" ] && kill -0 "$pid" 2>/dev/null || return 1
    if [ -r "/proc/$pid/cmdline" ]; then
        arguments=$(tr "\\0" " " <"/proc/$pid/cmdline")
    else
        arguments=$(ps -ww -p "$pid" -o args=)
    fi
    case $arguments in *"--data-dir $PWD/$1 "*) return 0 ;; *) return 1 ;; esac
}
name=$1
"""

FIND: Final = """
# Each call of `try` offers one reading of the command. The first whose program exists is taken.
program=()
try() { [ ${#program[@]} != 0 ] || ! command -v -- "$1" >/dev/null || program=("$@"); }
need_program() {
    [ ${#program[@]} = 0 ] || return 0
    echo "there is no $wanted on $(uname -n): install ringkv there, or give its path" \\
        "with --kvstore, or with --remote-kvstore for hosts reached by ssh" >&2
    exit 1
}
"""

START: Final = """
shift
if runs "$name"; then echo running; exit; fi
need_program
detach=nohup
command -v setsid >/dev/null && detach="nohup setsid"
$detach "${program[@]}" serve --name "$name" --data-dir "$PWD/$name" "$@" \\
    >>"$name.log" 2>&1 </dev/null &
echo $! >"$name.pid"
echo started
"""

INIT: Final = """
need_program
"${program[@]}" init --data-dir "$1" </dev/null
"""

STOP: Final = """
deadline=$((SECONDS + $2))
if ! runs "$name"; then rm -f -- "$name.pid"; echo "was not running"; exit; fi
pid=$(cat -- "$name.pid")
kill "$pid"
while runs "$name"; do
    if [ "$SECONDS" -ge "$deadline" ]; then echo "process $pid is still running" >&2; exit 1; fi
    sleep 0.1
done
rm -f -- "$name.pid"
echo stopped
"""

CHECK: Final = """
shift
need_program
serve() { "${program[@]}" serve "$@" 2>&1 </dev/null; }
refusal=$(serve --check --name "$name" --data-dir "$PWD/$name" "$@") || echo "$refusal"
"""


class Processes:
    """Starts and stops the nodes."""

    SETTINGS_ADVICE: Final = "A running node keeps its settings: to change them, first use --stop"
    SECURING_ADVICE: Final = "give its clients tokens, use --stop, and run this command again"

    def __init__(self, options: Options, machines: Machines, nodes: Sequence[Node]) -> None:
        self._nodes = nodes
        self._options = options
        self._machines = machines

    def check(self, node: Node) -> None:
        """Check that a node's machine can be reached, and has the program."""
        if not self._options.dry_run:
            self._machines.bash(node, self._find_program(node) + "need_program")

    def _readings(self, node: Node) -> list[list[str]]:
        if self._machines.is_remote(node):
            return command_readings(self._options.remote_kvstore)
        return [self._options.kvstore]

    def _find_program(self, node: Node) -> str:
        """Return the lines of bash that put the command `kvstore` into the array ``program``."""
        readings = self._readings(node)
        lines = [f"wanted={shlex.quote(' '.join(readings[-1]))}"]
        lines += [shlex.join(["try", *words]) for words in readings]
        return FIND + "\n".join(lines) + "\n"

    def _serve_options(self, node: Node, setup: Setup) -> list[str]:
        settings = {
            "host": node.host,
            "port": str(node.port),
            "http-port": str(node.http_port),
            "cluster": self._options.cluster,
            **setup.defaults,
            **setup.entry,
        }
        if not self._options.dry_run:
            host = listening_host(node, self._nodes, self._machines)
            if host != node.host:
                settings |= {"host": host, "advertised-address": node.address}
        if setup.certs is not None:
            settings["certs"] = f"{node.name}.certs"
        return [
            part for name, value in settings.items() for part in (f"--{name}", value) if part
        ] + self._options.all_serve_options

    def refusal(self, node: Node, setup: Setup) -> str:
        """Return why a node would refuse the settings that `start` gives it; empty if valid."""
        has_settings = self._options.serve_options or "--cluster" in self._options.given
        if self._options.dry_run or not has_settings:
            return ""
        serve = self._serve_options(node, setup)
        return self._machines.bash(node, RUNS + self._find_program(node) + CHECK, node.name, *serve)

    def start(self, node: Node, setup: Setup) -> str:
        """Start a node unless its process exists; return "started" or "running".

        In a dry run, the command comes before that.
        """
        serve = self._serve_options(node, setup)
        if self._options.dry_run:
            command = [*self._readings(node)[-1], "serve", "--name", node.name, *serve]
            init = [*self._readings(node)[-1], "init", "--data-dir", self._data_dir(node)]
            steps = [init, command] if setup.init else [command]
            return "".join(f"- {shown(step)}\n" for step in steps) + "started"
        if setup.init:
            self._machines.bash(node, self._find_program(node) + INIT, self._data_dir(node))
        if setup.certs is not None:
            self.give_certificates(node, setup.certs)
        return self._machines.bash(node, RUNS + self._find_program(node) + START, node.name, *serve)

    def _data_dir(self, node: Node) -> str:
        return serve_option(self._options.serve_options, "--data-dir") or node.name

    def has_data(self, node: Node) -> bool:
        """Whether a node's data directory has a store."""
        return bool(self._machines.bash(node, HAS_STORE, self._data_dir(node)))

    def is_open(self, node: Node) -> bool:
        """Whether a node runs with ``--insecure``. A dry run does not ask."""
        if self._options.dry_run:
            return False
        program = RUNS + 'if runs "$name"; then echo "$arguments"; fi'
        return "--insecure" in self._machines.bash(node, program, node.name).split()

    def give_certificates(self, node: Node, certs: Path) -> bool:
        """Write a node's certificate, which it takes up while it runs; return whether it is new."""
        return bool(self._machines.bash(node, _certificates_writer(certs), node.name))

    def data_folder(self, node: Node) -> str:
        """Return the folder of the node's data on its other machine; empty if there is none."""
        folder = shlex.quote(f"{self._options.remote_dir}/{node.name}")
        return self._machines.ssh(
            node, f"if [ -d {folder} ]; then cd -- {folder} >/dev/null && pwd; fi"
        )

    def stop(self, node: Node) -> str:
        """End a node's process; return "stopped" or "was not running"."""
        return self._machines.bash(node, RUNS + STOP, node.name, str(self._options.timeout_s))

    def runs(self, node: Node) -> bool:
        answer = self._machines.bash(node, RUNS + 'if runs "$name"; then echo yes; fi', node.name)
        return answer == "yes"

    def has_ended(self, node: Node) -> bool:
        """Whether it is pointless to wait for a node."""
        return not self.runs(node)

    def abandon(self, node: Node) -> None:
        """Stop a node that a failed run has started."""
        self.stop(node)

    def process_record(self, node: Node) -> str:
        """Return the file in which `serve --processes` lists its processes; empty without one."""
        if not self._options.processes:
            return ""
        return self._machines.bash(node, 'cat -- "$1/PROCESSES" 2>/dev/null || true', node.name)

    def log_tail(self, node: Node) -> str:
        return self._machines.bash(node, 'tail -n 20 -- "$1.log" 2>/dev/null || true', node.name)

    def set_aside(self, node: Node) -> None:
        """Set aside the data of a stopped node, or of one of its further processes."""
        folder = f"{node.first.name}/{node.process}" if node.process else node.name
        self._machines.bash(node, SET_ASIDE + 'set_aside "$PWD/$1"', folder)


def _certificates_writer(certs: Path) -> str:
    """Return the program that writes a node's certificate, and prints the files that it changes."""
    lines = ['umask 077; mkdir -p -- "$1.certs"; cd -- "$1.certs"']
    for name in ("ca.crt", "node.crt", "node.key"):
        text = base64.b64encode((certs / name).read_bytes()).decode()
        lines.append(f"base64 -d >.new <<<{text}")
        lines.append(f"if cmp -s .new {name}; then rm .new; else mv .new {name}; echo {name}; fi")
    return "\n".join(lines)
