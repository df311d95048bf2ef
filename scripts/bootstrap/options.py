"""The options of ``bootstrap_cluster.sh``."""

import os
import re
import shlex
import shutil
import socket
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Final

from kvstore.backup.folders.urls import parse_bucket_url, parse_file_url
from kvstore.common.names import is_url
from kvstore.common.setting_values import parse_processes
from kvstore.errors import BadRequest
from kvstore.system.paths import exists

HELP: Final = """\
Usage: bootstrap_cluster.sh [options] [HOST[:PORT[:HTTP_PORT]] ...] [-- SERVE_OPTION ...]

Start the nodes of a cluster, and wait until all of them serve. Nodes that are already running are
left alone, and new hosts join them. Without hosts, this uses the members of the cluster that the
last run in --dir has started, or three nodes on loopback: 127.0.0.1:7401:8401 127.0.0.1:7402:8402
127.0.0.1:7403:8403. PORT is 7401 by default, HTTP_PORT is PORT + 1000. Options after -- are passed
to every `kvstore serve`: `-- --processes auto` uses the cores of large machines. Later runs
remember --service, --cluster, --ssh, --ssh-user, --remote-*, --processes, the backup folders, and,
unless they name hosts, --kvstore, --ssh-always and, for a cluster without certificates, --insecure.
They never create another cluster: use another --dir for that. In a COMMAND, quote words as in a
shell.

  --service             install ringkv on each machine as a systemd service, which also starts
                        after a reboot, with a backup every night. The machines need Python 3.14
                        and ssh as root, or as a user with sudo. The same command repairs a
                        machine, and brings all of them to the release of this checkout. Nodes that
                        were started without it become services one by one, with their data
  --dry-run             show each step and change nothing
  --backup FOLDER       with --service: where n1 saves the backups, an absolute path or a URL
                        [/var/backups/ringkv]. For s3://BUCKET/PATH, n1 gets the access key, region,
                        endpoint and CA bundle from your AWS_* variables
  --continuous-backup FOLDER
                        with --service: n1 also saves the changes every 10 s, and keeps them for
                        7 days. FOLDER is as for --backup, but must be a different one
  --hosts FILE          read the hosts from FILE: one or more per line, comments begin with #.
                        It may be a hostfile of MPI or DeepSpeed, or an Ansible inventory (INI)
  --group NAME          with --hosts: use only this group of the inventory; `all` is every machine
  --dir DIR             certificates and the list of hosts, and the data, logs and process ids of
                        nodes on this machine [var/bootstrap]
  --timeout SECONDS     how long to wait until the nodes serve, or with --stop, have exited [60]
  --stop                stop the nodes that this script started
  --join HOST:PORT[:HTTP_PORT]
                        start another node, which joins the cluster and receives its share
  --leave NODE          move a node's data to the others, remove the node and stop it
  --replace NODE        restart a node that has lost its disk; remaining data is set aside.
                        NODE may be one process of a machine, such as n2.1
  --zone ZONE           with --join or --replace: the zone of that node, such as its rack. Without
                        it, a node that replaces another has the zone and weight of the old one
  --cluster NAME        name of the cluster [ringkv]
  --secure              use TLS and tokens even if all nodes are on loopback
  --insecure            no TLS and no tokens, even if other machines can connect
  --kvstore COMMAND     kvstore on this machine [that of this checkout, or the one in PATH]
  --ssh COMMAND         replaces: ssh -o BatchMode=yes -o ConnectTimeout=10
  --ssh-always          use ssh for loopback hosts, too
  --ssh-user USER       log in as USER
  --remote-dir DIR      like --dir, on hosts reached by ssh [kvstore-cluster in the home directory]
  --remote-kvstore CMD  kvstore on hosts reached by ssh [kvstore]
  -h, --help            show this text

Exit status: 0 if all nodes serve (or have stopped), 1 if some do not, 2 for wrong usage.
"""

_HOST: Final = re.compile(r"(\[[0-9a-fA-F:.]+\]|[^]:@ \[]+)(?::([0-9]{1,5})(?::([0-9]{1,5}))?)?")
_NAME: Final = re.compile(r"(?![0-9.-]+$)\w[\w-]{0,62}(\.[\w-]{1,63})*\.?")


class UsageError(Exception):
    """The command line is wrong; the message says how."""


@dataclass
class Options:
    """What the command line says. Each field is the option of the same name."""

    hosts: list[str] = field(default_factory=list)
    serve_options: list[str] = field(default_factory=list)
    hosts_file: str = ""
    group: str = ""
    dir: Path = Path("var/bootstrap")
    timeout_s: int = 60
    service: bool = False
    dry_run: bool = False
    backup: str = ""
    continuous_backup: str = ""
    stop: bool = False
    join: str = ""
    leave: str = ""
    replace: str = ""
    zone: str = ""
    cluster: str = "ringkv"
    secure: bool = False
    insecure: bool = False
    kvstore: list[str] = field(default_factory=list)
    ssh: list[str] = field(
        default_factory=lambda: ["ssh", "-o", "BatchMode=yes", "-o", "ConnectTimeout=10"]
    )
    ssh_always: bool = False
    ssh_user: str = ""
    remote_dir: str = "kvstore-cluster"
    remote_kvstore: str = "kvstore"
    processes: str = ""
    """The value of ``--processes`` after ``--``, or that of an earlier run."""
    given: set[str] = field(default_factory=set)
    """The options that the operator has chosen, such as ``--ssh``. The others have defaults."""

    @property
    def certs(self) -> Path:
        """The folder of the cluster's certificates, if it has any."""
        return self.dir / "certs"

    @property
    def all_serve_options(self) -> list[str]:
        return ["--insecure", *self.serve_options] if self.insecure else self.serve_options


def parse(arguments: list[str]) -> Options | None:
    """Read the command line; None if it asks for the help text."""
    options = Options()
    rest = iter(arguments)
    for argument in rest:
        options.given.add(argument)
        match argument:
            case "-h" | "--help":
                return None
            case "--":
                options.serve_options += rest
            case "--service" | "--dry-run" | "--stop" | "--ssh-always" | "--secure":
                setattr(options, field_of(argument), True)
            case "--insecure":
                options.secure, options.insecure = False, True
            case _ if argument in _TAKES_VALUE:
                value = next(rest, None)
                if value is None:
                    raise UsageError(f"{argument} needs a value")
                setattr(options, *_value(argument, value))
            case _ if argument.startswith("-"):
                raise UsageError(f"there is no option {argument}")
            case _:
                check_host(argument)
                options.hosts.append(argument)
    options.processes = serve_option(options.serve_options, "--processes")
    if options.processes:
        options.given.add("--processes")
        try:
            parse_processes(options.processes)
        except ValueError as error:
            raise UsageError(f"--processes {options.processes}: {error}") from None
    if options.zone and not options.join and not options.replace:
        raise UsageError(
            "--zone is for --join and --replace; for other nodes use `kvstore rebalance --zone`"
        )
    if options.group and not options.hosts_file:
        raise UsageError("--group selects machines from an inventory: add --hosts FILE")
    _check_backup_folders(options)
    return options


def _check_backup_folders(options: Options) -> None:
    """Check the folders of the backup services, and replace ``file://`` URLs with their paths."""
    has_services = options.service or exists(options.dir / "service")
    if has_services and is_url(options.backup):
        options.backup = _backup_place("--backup", options.backup)
    if "--continuous-backup" in options.given:
        if not has_services:
            raise UsageError("--continuous-backup installs a service: add --service")
        options.continuous_backup = _continuous_place(options.continuous_backup)


def _continuous_place(folder: str) -> str:
    if is_url(folder):
        return _backup_place("--continuous-backup", folder)
    if not folder.startswith("/"):
        raise UsageError(f"--continuous-backup needs an absolute path or a URL, not {folder!r}")
    return folder


def _backup_place(option: str, url: str) -> str:
    """Check the URL of a backup folder; return it, or the path that ``file://`` names."""
    scheme = url.partition(":")[0]
    if scheme not in ("file", "kv", "s3"):
        raise UsageError(
            f"{option} does not support {scheme}://: give an absolute path, s3://BUCKET/PATH or "
            "kv://HOST/PREFIX"
        )
    if scheme == "s3" and os.environ.get("AWS_SESSION_TOKEN"):
        raise UsageError(
            "AWS_SESSION_TOKEN is set, so these credentials will expire. For a backup service, "
            "unset it, and set a permanent AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    try:
        if scheme == "s3":
            parse_bucket_url(url)
        return parse_file_url(url) if scheme == "file" else url
    except BadRequest as error:
        raise UsageError(f"{option}: {error}") from None


_TAKES_VALUE: Final = {
    *("--backup", "--cluster", "--dir", "--group", "--hosts", "--join", "--kvstore", "--leave"),
    *(
        "--continuous-backup",
        "--remote-dir",
        "--remote-kvstore",
        "--replace",
        "--ssh",
        "--ssh-user",
        "--timeout",
        "--zone",
    ),
}


def serve_option(serve_options: list[str], flag: str) -> str:
    """Return the value of an option after ``--``; empty if it is not given."""
    words = [part for word in serve_options for part in word.split("=", 1)]
    return dict(pairwise(words)).get(flag, "")


def field_of(option: str) -> str:
    """Return the name of an option's field in `Options`."""
    return option.removeprefix("--").replace("-", "_")


def _value(option: str, text: str) -> tuple[str, object]:
    match option:
        case "--hosts":
            return "hosts_file", text
        case "--group" if not text:  # such as an unset variable of a script
            raise UsageError("--group needs the name of a group")
        case "--dir":
            return "dir", Path(text)
        case "--timeout":
            if not re.fullmatch(r"[0-9]+", text):
                raise UsageError(f"--timeout must be a number of seconds, not '{text}'")
            return "timeout_s", int(text)
        case "--ssh" | "--kvstore" if not text.strip():
            raise UsageError(f"{option} needs a command")
        case "--ssh" | "--kvstore":
            return field_of(option), _local_command(text)
        case "--join" if text:
            check_host(text)
        case "--ssh-user" if text.startswith("-"):
            raise UsageError(f"--ssh-user needs the name of a user, not {text!r}")
        case "--remote-kvstore" if not text.strip():  # such as an unset variable of a script
            return "remote_kvstore", Options.remote_kvstore
    return field_of(option), text


def command_readings(text: str) -> list[list[str]]:
    """Return the ways to split a command into words; the first whose program exists is meant.

    The program's path may have spaces and quotes as they are, or be quoted as in a shell.
    """
    text = text.strip()
    ends = [word.end() for word in re.finditer(r"\S+", text)]
    return [*([text[:end], *_words(text[end:])] for end in ends), _words(text)]


def _words(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError:  # a single quote is part of a word
        return text.split()


def _local_command(text: str) -> list[str]:
    """Split a command. A path becomes absolute, because nodes run in another directory."""
    readings = command_readings(text)
    program, *arguments = next(
        (words for words in readings if shutil.which(words[0])), readings[-1]
    )
    return [str(Path(program).absolute()) if "/" in program else program, *arguments]


@dataclass(frozen=True)
class Node:
    """One node of the list."""

    number: int
    """Its place in the list, from 1."""
    host: str
    """Without the brackets of an IPv6 address."""
    port: int
    http_port: int
    process: int = 0
    """Above 0 for the further nodes that ``--processes`` runs beside the one of the list."""

    def with_process(self, process: int) -> Node:
        """Return the node of one of this node's processes."""
        return Node(self.number, self.host, self.port + process, self.http_port + process, process)

    @property
    def first(self) -> Node:
        """The node of the list that this process belongs to."""
        return Node(self.number, self.host, self.port - self.process, self.http_port - self.process)

    @property
    def name(self) -> str:
        return f"n{self.number}.{self.process}" if self.process else f"n{self.number}"

    @property
    def address(self) -> str:
        return f"{self._url_host}:{self.port}"

    @property
    def http_address(self) -> str:
        return f"{self._url_host}:{self.http_port}"

    @property
    def is_loopback(self) -> bool:
        return self.host.startswith("127.") or self.host in ("localhost", "::1")

    @property
    def _url_host(self) -> str:
        return f"[{self.host}]" if ":" in self.host else self.host


@dataclass(frozen=True)
class Setup:
    """What a node is started with, beside its addresses and the options after ``--``."""

    entry: dict[str, str] = field(default_factory=dict)
    """The options of `kvstore serve` by which it enters its cluster, such as ``join``."""
    certs: Path | None = None
    defaults: dict[str, str] = field(default_factory=dict)
    """Options of `kvstore serve` that do not change an existing ``node.toml``."""
    init: bool = False
    """Whether to run `kvstore init` first, so that the node may found a cluster alone."""


def node_at(host: str, number: int = 0) -> Node:
    """Read HOST[:PORT[:HTTP_PORT]]."""
    found = _HOST.fullmatch(host)
    if found is None:
        hint = ". Write an IPv6 address in brackets" if "::" in host else ""
        raise UsageError(f"{host!r} is not HOST, HOST:PORT or HOST:PORT:HTTP_PORT{hint}")
    port = int(found[2] or 7401)
    return Node(number, found[1].strip("[]"), port, int(found[3] or port + 1000))


def check_host(host: str) -> None:
    """Refuse a HOST[:PORT[:HTTP_PORT]] that ssh or a URL would read as something else."""
    node = node_at(host)
    is_name = _NAME.fullmatch(node.host) and not host.startswith("[")
    if not is_name and not is_ip_address(node.host):
        raise UsageError(f"{host!r} is neither the name nor the address of a machine")
    if not all(0 < port < 65_536 for port in (node.port, node.http_port)):
        raise UsageError(f"the ports of {host!r} must be from 1 to 65535")


def is_ip_address(host: str) -> bool:
    """Whether a text is an IPv4 or IPv6 address, without brackets or a port."""
    if not re.fullmatch(r"[0-9a-fA-F]*[.:][0-9a-fA-F.:]+", host):
        return False
    try:
        socket.getaddrinfo(host.encode(), None, flags=socket.AI_NUMERICHOST)
    except OSError:
        return False
    return True


def shown(command: list[str]) -> str:
    """Return a command as one would type it."""
    return shlex.join(command)
