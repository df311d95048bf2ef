"""A PostgreSQL primary with two standbys.

With `ANY 1`, a commit is answered once the primary and one standby have fsynced it, which is
ringkv's durability. Two things are missing. Nothing promotes a standby when the primary fails: that
takes a program such as Patroni. And the primary answers reads without confirming that it still is
the primary.
"""

import os
import secrets
import shutil
import stat
import subprocess
from pathlib import Path
from typing import Final

import psutil

from kvstore.cli.local.local_cluster import HOST
from tests.bench.common.loops import TASKS, PhaseFailed, run_async
from tests.bench.compare.postgres_phases import Pool, Tables, asyncpg
from tests.bench.compare.processes import Processes, as_user
from tests.bench.compare.store import Entrant, Load, executable, library_missing
from tests.support.local_clusters import free_ports

STANDBYS: Final = ("standby1", "standby2")
SERVERS: Final = ("primary", *STANDBYS)
READY_TIMEOUT_S: Final = 120.0
SETTINGS: Final = {
    "listen_addresses": HOST,
    "unix_socket_directories": "",
    "synchronous_commit": "on",
    "synchronous_standby_names": f"ANY 1 ({', '.join(STANDBYS)})",
    "wal_keep_size": "1GB",  # for the standby that no commit waits for
    # The rest is tuning for small queries on data that fits into memory.
    "shared_buffers": "256MB",
    "max_wal_size": "2GB",
    "checkpoint_timeout": "30min",
    "random_page_cost": "1.1",
    "plan_cache_mode": "force_generic_plan",
    "jit": "off",
    # By default, reading three rows locks their whole page, so unrelated bookings would conflict.
    "max_pred_locks_per_page": "16",
}


def programs_folder() -> Path:
    """Return the folder of PostgreSQL's programs, which Debian does not put on the PATH.

    Raises:
        Missing: PostgreSQL is not installed.
    """
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    return Path(executable("postgres", "postgresql", also_in=debian)).resolve().parent


class Postgres:
    """The three servers, with a connection to the primary for each task.

    Raises:
        Missing: PostgreSQL or its Python client is not installed.
    """

    name = "postgres"

    def __init__(self, directory: Path) -> None:
        self._programs = programs_folder()
        if asyncpg is None:
            raise library_missing("postgres", "asyncpg")
        self._directory = directory.resolve()
        self._user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
        self._processes = Processes(directory, self._user)
        self._port = free_ports(len(SERVERS))
        self._password = secrets.token_hex()
        self._url = f"postgresql://bench:{self._password}@{HOST}:{self._port}/postgres"
        self._pool = Pool()
        self._tables = Tables(self._pool)
        self._child_pids: list[int] = []

    @property
    def version(self) -> str:
        """The versions of the server and the client."""
        output = subprocess.check_output([self._programs / "postgres", "--version"], text=True)
        return f"PostgreSQL {output.split()[2]}, asyncpg {asyncpg.__version__}"

    @property
    def url(self) -> str:
        """The address of the primary, with the password."""
        return self._url

    @property
    def pids(self) -> list[int]:
        """The process ids of the servers, and of the children that last as long as they do."""
        return [*self._processes.pids, *self._child_pids]

    def start(self) -> None:
        """Start all servers, and return when both standbys count for the quorum."""
        self._create()
        for port, name in enumerate(SERVERS, self._port):
            settings = {**SETTINGS, "port": port, "cluster_name": name}
            flags = [f"--{setting}={value}" for setting, value in settings.items()]
            self._processes.start(name, [str(self._programs / "postgres"), "-D", name, *flags])
            # A standby that does not find the primary would wait for 5 s.
            self._processes.wait_until(self._connect, READY_TIMEOUT_S)
        in_quorum = "select pid from pg_stat_replication where sync_state = 'quorum'"
        self._processes.wait_until(
            lambda: len(self._select_pids(in_quorum)) == len(STANDBYS), READY_TIMEOUT_S
        )
        self._child_pids = self._select_pids(
            "select pid from pg_stat_activity where backend_type != 'autovacuum worker'"
        )
        for standby in self._processes.pids[1:]:
            self._child_pids += [child.pid for child in psutil.Process(standby).children()]

    def _create(self) -> None:
        """Create the primary's directory, and copy it for the standbys."""
        directory = self._directory
        directory.chmod(stat.S_IRWXU)
        if self._user is not None:
            shutil.chown(directory, self._user)
            directory.parent.chmod(directory.parent.stat().st_mode | stat.S_IXOTH)
        (directory / "password").write_text(self._password)
        login = ["--username=bench", "--auth=password", "--pwfile=password"]
        self._run(self._programs / "initdb", "--no-locale", "--encoding=UTF8", *login, "primary")
        for name in STANDBYS:
            self._run("cp", "-Rp", "primary", name)
            self._run("touch", f"{name}/standby.signal")
            (directory / name / "postgresql.auto.conf").write_text(
                f"primary_conninfo = '{self._url}'\n"
            )

    def _run(self, *command: str | Path) -> None:
        done = subprocess.run(
            command, cwd=self._directory, capture_output=True, text=True, **as_user(self._user)
        )
        if done.returncode:
            raise PhaseFailed(f"{command[0]} failed:\n{done.stderr}")

    def _connect(self) -> bool:
        """Fill the pool; return False if the primary does not accept connections yet."""
        try:
            while len(self._pool.idle) < TASKS:
                self._pool.idle.append(run_async(asyncpg.connect(self._url, ssl=False)))
        except OSError, asyncpg.CannotConnectNowError:
            return False
        return True

    def _select_pids(self, query: str) -> list[int]:
        return [row["pid"] for row in run_async(self._tables.fetch(query))]

    def stop(self) -> None:
        """Stop all servers."""
        try:
            run_async(self._pool.close())
        finally:
            self._child_pids = []
            self._processes.stop()

    def fill(self, load: Load) -> None:
        """Store every key once, and the accounts."""
        run_async(self._tables.fill(load))

    @property
    def entrants(self) -> list[Entrant]:
        """One entrant."""
        return [
            Entrant(
                "postgres",
                client="asyncpg with prepared statements, a connection for each task",
                promise="write: fsynced on 2 of 3; read: not confirmed by a quorum; no failover",
                phases=self._tables.phases(),
                balances=lambda: run_async(self._tables.balances()),
            )
        ]
