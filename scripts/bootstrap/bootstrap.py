"""Start a cluster, change it, and say how to use it."""

import re
import shlex
import shutil
import time
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvstore.system.paths import exists, is_dir
from scripts.bootstrap.administrator import Administrator
from scripts.bootstrap.backups import Backups
from scripts.bootstrap.founding import Founding, corrected_hosts, needs_init
from scripts.bootstrap.health import NO_ANSWER, NOT_A_MEMBER, READY, Health
from scripts.bootstrap.hosts import Hosts, given_hosts, saved_hosts, settle_hosts
from scripts.bootstrap.machines import MachineError, Machines, complain
from scripts.bootstrap.monitoring import write_configuration, write_token
from scripts.bootstrap.options import Node, Options, Setup, UsageError, node_at, shown
from scripts.bootstrap.process_counts import (
    absent,
    check_none_dropped,
    check_ports_apart,
    founding_slot_count,
    recorded,
    serving,
)
from scripts.bootstrap.processes import Processes
from scripts.bootstrap.readiness import NodeEnded, Readiness
from scripts.bootstrap.remembered import remember
from scripts.bootstrap.services import Services

WOULD_BE: Final = {
    "started": "would be started",
    "outdated": "would be restarted",
    "running": "would be changed",
}
"""What a dry run says of a node that is found, or ends, in a state."""


class Bootstrap:
    """Carries out one command."""

    def __init__(self, options: Options, command: list[str]) -> None:
        self._options = options
        self._command = command
        saved = saved_hosts(options.dir)
        if options.hosts_file:
            others = [*saved, *options.hosts]
            options.hosts += given_hosts(
                options.hosts_file, others, options.ssh_user, options.group
            )
        self._saved = {node.address for node in Hosts(saved).nodes}
        self._hosts = settle_hosts(saved, options.hosts, options.join, {})
        self._nodes = self._hosts.nodes
        options.dir = options.dir.absolute()
        if not options.dry_run:
            options.dir.mkdir(parents=True, exist_ok=True)
        self._service_mark = options.dir / "service"
        self._certs = self._settle_security()
        self._administrator = Administrator(options, self._certs)
        self._health = Health(self._certs)
        self._members = self._ask_cluster(saved)
        """Host and ports of each member by its name, before this run changes anything."""
        listed = {
            int(name[1:]): host
            for name, host in self._members.items()
            if re.fullmatch(r"n[1-9][0-9]*", name)
        }
        known = saved if self._members else corrected_hosts(options, saved)
        self._hosts = settle_hosts(known, options.hosts, options.join, listed)
        self._nodes = self._hosts.nodes
        self._newcomers = [node for node in self._nodes if node.number in self._hosts.newcomers]
        self._founding = Founding(options, self._nodes)
        if self._members:
            self._founding.finish()
        self._has_cluster = bool(self._members or (saved and not self._founding.is_unfinished()))
        """Whether the cluster exists, or DIR says so. If it does, this run must not found one."""
        self._unstartable: dict[Node, MachineError] = {}
        self._abandoned = self._left_by_failed_run(Hosts(saved).nodes)
        self._processes = Processes(options, Machines(options), self._nodes)
        self._services = self._settle_services(Machines(options))
        self._runner = self._services or self._processes
        self._readiness = Readiness(self._health, self._runner, options.timeout_s)
        self._defaults = {"processes": options.processes} if options.processes else {}
        """Options of `kvstore serve`, which those after ``--`` override."""
        if options.leave:
            self._node(options.leave)
        self._replaced = self._process(options.replace) if options.replace else None

    @property
    def _addresses(self) -> str:
        return ",".join(node.address for node in self._nodes)

    @property
    def _url(self) -> str:
        return f"kv://{self._addresses}"

    def _ask_cluster(self, saved: list[str]) -> dict[str, str]:
        """Return the members of the cluster, or nothing if no node answers."""
        listed = [node_at(line) for line in saved if not line.startswith("-")]
        asked = list({node.address: node for node in [*listed, *self._nodes]}.values())
        answers = self._health.ask(asked, "ready")
        ready = [node for node, answer in zip(asked, answers, strict=True) if answer == READY]
        return self._administrator.members(ready) if ready else {}

    def _left_by_failed_run(self, saved: list[Node]) -> list[Node]:
        """Return the nodes of a failed founding or join that this command corrects."""
        if not self._members:
            return saved if self._founding.is_corrected() else []
        joining = {node.host for node in self._newcomers if node.name not in self._members}
        return [old for old in self._hosts.gone if old.host in joining and old not in self._nodes]

    def _settle_security(self) -> Path | None:
        """Decide on TLS and tokens: as the options say, as in the last run, or by the hosts."""
        certs = self._options.certs
        if self._options.secure:
            return certs
        is_needed = is_dir(certs) or not all(node.is_loopback for node in self._nodes)
        return certs if is_needed and not self._options.insecure else None

    def _settle_services(self, machines: Machines) -> Services | None:
        """Return the services if the nodes are some, by the options or since an earlier run."""
        if not self._options.service and not exists(self._service_mark):
            return None
        hosts = [node.host for node in self._nodes]
        if len(set(hosts)) < len(hosts) or any(node.is_loopback for node in self._nodes):
            earlier = (
                f". The cluster in {self._options.dir} runs as services: for another cluster, use "
                "--dir"
            )
            raise UsageError(
                "--service puts one node on each machine: give the names or addresses at which the "
                f"machines reach each other{'' if self._options.service else earlier}"
            )
        return Services(self._options, machines, self._health, self._abandoned)

    def run(self) -> None:
        """Do what the options say.

        Raises:
            MachineError: something failed on a machine, or some nodes do not serve.
        """
        if self._options.dry_run:
            print("These are the steps. Nothing is changed.")
        self._part_from_leavers()
        if self._options.stop:
            self._stop_all()
            return
        if self._options.leave:
            self._leave(self._node(self._options.leave))
            return
        self._check_new_machines()
        self._check_not_open()
        self._check_data()
        self._plan_processes()
        if self._services is not None:
            print("Setting up the machines. A new machine takes about a minute.", flush=True)
            self._services.build()
        self._check_settings()
        self._undo_failed_run()
        self._make_room()
        self._administrator.make_certificates(self._nodes)
        if self._services is not None:
            self._take_over(self._services)
            if not (self._has_cluster or self._newcomers or self._replaced):
                self._services.found_again_if_empty(self._nodes)
        self._start_all()
        if not self._options.dry_run:
            self._wait_until_ready()
            self._founding.finish()
            self._check_one_cluster()
            self._remember()
        if self._services is not None:
            self._backups(self._services).install(self._nodes[0], self._url)
            self._add_monitoring()
        if not self._options.dry_run:
            self._show_processes()
            self._show_what_to_try()

    def _node(self, name: str) -> Node:
        for node in self._nodes:
            if node.name == name:
                return node
        names = " ".join(node.name for node in self._nodes)
        raise UsageError(f"there is no node {name}; the nodes are {names}")

    def _process(self, name: str) -> Node:
        """Return a node of the list, or one of its further processes, such as ``n2.1``."""
        node = self._node(name.partition(".")[0])
        if name == node.name:
            return node
        processes = {each.name: each for each in recorded(node, self._runner.process_record(node))}
        if name not in processes:
            raise UsageError(f"there is no node {name}; that machine has {' '.join(processes)}")
        return processes[name]

    # Starting and stopping

    def _check_new_machines(self) -> None:
        """Check the machines that get their first node or service, before anything is changed.

        Otherwise a wrong name would stay in the list of hosts, and in a certificate.
        """
        if self._services is not None and not exists(self._service_mark):
            new = self._nodes
        else:
            new = [node for node in self._nodes if node.address not in self._saved]
            alive = self._health.ask(new, "live")
            new = [node for node, answer in zip(new, alive, strict=True) if answer != READY]
        with ThreadPoolExecutor(8) as pool:
            checks = {node: pool.submit(self._runner.check, node) for node in new}
        failed = {node: error for node, check in checks.items() if (error := check.exception())}
        for node, error in failed.items():
            complain(f"{node.name} cannot be started on {node.host}: {error}")
        if failed:
            raise MachineError("no node was started. Run the same command again afterwards")

    def _check_not_open(self) -> None:
        """Refuse a run without ``--insecure`` that would leave nodes open to everybody."""
        if self._certs is None or "--insecure" in self._options.all_serve_options:
            return

        def is_open(node: Node) -> bool:
            with suppress(MachineError):  # `_start_all` reports this machine
                return self._runner.is_open(node)
            return False

        restarted = {node.host for node in self._abandoned}
        nodes = [node for node in self._nodes if node.host not in restarted]
        with ThreadPoolExecutor(8) as pool:
            answers = zip(nodes, pool.map(is_open, nodes), strict=True)
            names = [node.name for node, answer in answers if answer]
        if names:
            raise MachineError(
                f"anybody can use {', '.join(names)} without a token, and this command would not "
                "change that, so nothing was done. To keep the cluster open, add --insecure. To "
                f"secure it, {self._runner.SECURING_ADVICE}"
            )

    def _check_data(self) -> None:
        """Keep the members without data from starting: together they could found a new cluster.

        Raises:
            MachineError: no member has data.
        """
        if not self._has_cluster:
            return
        replaced = self._replaced.first if self._replaced else None
        members = [n for n in self._nodes if n not in self._newcomers and n != replaced]
        answers = zip(members, self._health.ask(members, "ready"), strict=True)
        with ThreadPoolExecutor(8) as pool:
            looks = {n: pool.submit(self._has_data, n) for n, answer in answers if answer != READY}
        empty = []
        for node, look in looks.items():
            try:
                if not look.result():
                    empty.append(node)
            except MachineError as error:
                self._unstartable[node] = error
        if members and empty == members:
            raise MachineError(
                f"{self._options.dir} records a cluster, but there is no data on "
                f"{', '.join(node.name for node in empty)}, so nothing was started. Check the "
                "hosts, and mount their disks. To create a new, empty cluster, move that folder "
                "away, or choose another with --dir"
            )
        for node in empty:
            self._unstartable[node] = MachineError(
                f"it has no data. Mount its disk, or if that is lost, use --replace {node.name}"
            )

    def _has_data(self, node: Node) -> bool:
        if self._services is not None:  # the node may still have to become a service
            return self._services.has_data(node) or bool(self._processes.data_folder(node))
        if self._options.dry_run:  # which runs nothing on the machines of plain processes
            return self._has_cluster
        return self._processes.has_data(node)

    def _plan_processes(self) -> None:
        """Check ``--processes`` before anything changes, and give a new cluster enough slots."""
        options = self._options
        if not options.processes:
            return
        check_ports_apart(options, self._nodes)
        check_none_dropped(options, [name for node in self._nodes for name in self._further(node)])
        if not self._members and (count := founding_slot_count(options, self._nodes)):
            self._defaults["slot-count"] = str(count)

    def _check_settings(self) -> None:
        """Let each machine validate the settings that it would get, before any of them changes."""

        def refusal(node: Node) -> str:
            try:
                return self._runner.refusal(node, self._setup(node))
            except MachineError:  # `_start_all` reports this machine, and still starts the others
                return ""

        # A plain process that runs is left alone, unless this run has to stop it.
        may_change_all = self._services is not None or self._abandoned or self._replaced
        nodes = self._nodes if may_change_all else list(self._readiness.not_ready(self._nodes))
        with ThreadPoolExecutor(8) as pool:
            refusals = dict(zip(nodes, pool.map(refusal, nodes), strict=True))
        for node, text in refusals.items():
            if text:
                complain(f"{node.name} on {node.host} would refuse its settings: {text}")
        if any(refusals.values()):
            raise MachineError(
                "no node was changed. Correct the option after --, or the line in that machine's "
                "settings file, and run the command again"
            )

    def _undo_failed_run(self) -> None:
        """Stop the nodes that a failed run has left, and record the command of a new cluster."""
        for node in self._abandoned:
            print(f"{node.name} on {node.address}: discard the settings of the earlier run")
            if self._options.dry_run:
                continue
            try:
                self._runner.abandon(node)
            except MachineError as error:
                complain(f"{node.name} on {node.address} may still be running: {error}")
            if any(new.name == node.name and new.host != node.host for new in self._nodes):
                self._administrator.discard_certificate(node)
        if not self._members and (self._abandoned or not self._saved):
            self._founding.begin()

    def _remember(self) -> None:
        """Let later runs use this run's options. Call this only once a machine depends on them."""
        if not self._options.dry_run:
            remember(self._options)
            if self._services is not None:
                self._service_mark.touch()

    def _make_room(self) -> None:
        """Prepare the machine of a node that joins again, or that takes a lost node's place."""
        options = self._options
        if options.dry_run:
            if options.replace:
                print(f"{options.replace}: rename the data that remains")
            return
        if self._replaced is not None:
            self._set_aside(self._replaced)
        answers = self._health.ask(self._newcomers, "ready")
        for newcomer, answer in zip(self._newcomers, answers, strict=True):
            is_removed = NOT_A_MEMBER in answer
            if self._services is None:
                # Its process keeps running, and joins again only when it is restarted.
                if is_removed:
                    self._runner.stop(newcomer)
            elif is_removed or self._services.has_left(newcomer):
                self._services.remove(newcomer)

    def _set_aside(self, lost: Node) -> None:
        """Set a lost node's data aside. For a further process, stop its machine first."""
        if self._runner.runs(lost.first):
            if not lost.process:
                raise MachineError(
                    f"{lost.name} is running: stop it first, or remove it with --leave"
                )
            (answer,) = self._health.ask([lost], "ready")
            if not answer.startswith(NO_ANSWER) and NOT_A_MEMBER not in answer:
                raise MachineError(f"{lost.name} is running, so it is not replaced")
            with self._administrator.token(self._url):
                self._wait_until_it_can_stop(lost.first)
            self._runner.stop(lost.first)
        self._runner.set_aside(lost)

    def _part_from_leavers(self) -> None:
        """Say which nodes are not looked after any more, and end their processes."""
        for node in self._hosts.gone:
            print(f"{node.name} on {node.address} is not a member of the cluster any more")
            # A service may be that of another node by now. It ends by itself.
            if self._services is None and not self._options.dry_run:
                try:
                    self._runner.stop(node)
                except MachineError as error:  # its machine may be gone for good
                    complain(f"{node.name} on {node.address} may still be running: {error}")
        for node in self._hosts.refused:
            complain(
                f"{node.name} on {node.address} has left the cluster and is not started. "
                f"To let it join again: --join {node.address}:{node.http_port}"
            )

    def _start_all(self) -> None:
        alive = self._health.ask(self._nodes, "live")
        if not self._options.dry_run:
            self._save_hosts()
        # A service is looked at also while it runs: it may need a new release or certificate.
        todo = [
            node
            for node, answer in zip(self._nodes, alive, strict=True)
            if self._services is not None or answer != READY
        ]
        failed = False
        with ThreadPoolExecutor(8) as pool:
            outcomes = dict(zip(todo, pool.map(self._start, todo), strict=True))
        for node in self._nodes:
            outcome = outcomes.get(node) or self._renew(node)
            if isinstance(outcome, MachineError):
                complain(f"{node.name} cannot be started on {node.host}: {outcome}")
                failed = True
                continue
            *steps, state = outcome.splitlines()
            if state == "started":
                self._remember()
            elif state in ("running", "outdated") and not self._saved:
                # The cluster is older than DIR, so a corrected command must not stop its nodes.
                self._founding.finish()
            if self._options.dry_run and (steps or state != "running"):
                state = WOULD_BE.get(state, state)
            print(f"{node.name} {state} on {node.address}", *steps, sep="\n  ")
        if failed:
            raise MachineError("")
        if self._services is not None and not self._options.dry_run:
            outdated = [node for node in todo if str(outcomes[node]).endswith("outdated")]
            self._restart(self._services, outdated)

    def _renew(self, node: Node) -> str | MachineError:
        """Give a running process its certificate, which may have been renewed."""
        if self._certs is None or self._options.dry_run:
            return "is already running"
        try:
            is_new = self._processes.give_certificates(node, self._certs / node.name)
        except MachineError as error:
            return error
        return "has a new certificate and keeps running" if is_new else "is already running"

    def _take_over(self, services: Services) -> None:
        """Turn nodes that this script started as plain processes into services, one by one."""
        with ThreadPoolExecutor(8) as pool:
            are_services = pool.map(services.runs, self._nodes)
            others = [
                node for node, is_one in zip(self._nodes, are_services, strict=True) if not is_one
            ]
            folders = dict(zip(others, pool.map(self._processes.data_folder, others), strict=True))
        todo = [(node, folder) for node, folder in folders.items() if folder]
        if self._options.dry_run:
            for node, folder in todo:
                print(f"{node.name}: stop its process, and move {folder} to /var/lib/ringkv")
            return
        if todo and self._newcomers:
            raise UsageError("turn the nodes into services first, and let new ones join afterwards")
        for node, folder in todo:
            services.check_room(node, folder)
        self._check_not_elsewhere([node for node, folder in folders.items() if not folder])
        if READY not in self._health.ask(self._nodes, "ready"):  # nobody can miss them
            for node, folder in todo:
                self._processes.stop(node)
                services.take_data(node, folder)
                self._remember()
            return
        with self._administrator.token(self._url) if todo else nullcontext():
            for node, folder in todo:
                self._wait_until_ready()
                self._wait_until_it_can_stop(node)
                self._processes.stop(node)
                services.take_data(node, folder)
                self._remember()
                outcome = self._start(node)
                if isinstance(outcome, MachineError):
                    raise MachineError(f"{node.name} cannot be started on {node.host}: {outcome}")
                print(f"{node.name} is a service now")
                self._wait_until_ready()

    def _check_not_elsewhere(self, nodes: list[Node]) -> None:
        """Check that none of these nodes runs, as there is neither a service nor data for it."""
        for node, answer in zip(nodes, self._health.ask(nodes, "live"), strict=True):
            if answer == READY:
                raise MachineError(
                    f"{node.name} runs on {node.host}, but not as a service, and its data is not "
                    f"in {self._options.remote_dir}: give the --remote-dir that it was started with"
                )

    def _setup(self, node: Node) -> Setup:
        options = self._options
        certs = self._certs / node.name if self._certs is not None else None
        entry = {"founders": self._addresses}
        if self._replaced is not None and self._replaced.first == node:
            entry = {"join": self._addresses, "replace": options.replace}
        elif node in self._newcomers:
            entry = {"join": self._addresses}
            if self._services is None:
                entry["rejoin"] = ""
        if options.zone and "join" in entry:
            entry["zone"] = options.zone
        if "founders" in entry and self._has_cluster and self._services is None:
            entry = {"join": self._addresses}  # a failed start leaves a store without a cluster
        return Setup(entry, certs, self._defaults)

    def _start(self, node: Node) -> str | MachineError:
        if node in self._unstartable:
            return self._unstartable[node]
        setup = self._setup(node)
        try:
            is_first_start = not self._has_cluster and "founders" in setup.entry
            if is_first_start and needs_init(self._options, self._nodes):
                setup = replace(setup, init=not self._has_data(node))
            return self._runner.start(node, setup)
        except MachineError as error:
            return error

    def _restart(self, services: Services, nodes: list[Node]) -> None:
        """Restart nodes one by one, so that clients notice nothing.

        A process that is down may need the restart. So its machine comes first, and the process
        is waited for only afterwards.
        """
        if not nodes:
            return
        down = set(self._readiness.not_ready(self._readiness.processes(nodes)))
        if down.issuperset(self._nodes):  # `can-stop` needs a cluster that serves
            down -= set(self._nodes)
        self._wait_until_ready(excused=down)
        damaged = {each.first for each in down}
        with self._administrator.token(self._url):
            for node in sorted(nodes, key=lambda node: node not in damaged):
                self._wait_until_it_can_stop(node)
                services.restart(node, self._setup(node))
                print(f"{node.name} restarted")
                down = {each for each in down if each.first != node}
                self._wait_until_ready(excused=down)

    def _wait_until_it_can_stop(self, node: Node) -> None:
        deadline = time.monotonic() + self._options.timeout_s
        # A single node is asked for by name: its machine may have others that go on running.
        which = ["--machine", node.host] if self._further(node) else [node.name]
        while True:
            try:
                self._administrator.run("can-stop", *which, "--url", self._url)
            except MachineError as error:
                if time.monotonic() >= deadline:
                    raise MachineError(
                        f"{node.name} was not restarted: {error}. Run the same command again "
                        "later, or after --stop if downtime is acceptable"
                    ) from error
                time.sleep(1)
            else:
                return

    def _further(self, node: Node) -> list[str]:
        """Return the members that ``--processes`` runs beside a node, by name."""
        return [name for name in self._members if re.fullmatch(rf"{node.name}\.[0-9]+", name)]

    def _wait_until_ready(self, excused: Collection[Node] = ()) -> None:
        """Wait for all processes but the `excused`. Roll back new settings that end a service."""
        try:
            self._readiness.wait(self._nodes, excused)
        except NodeEnded as error:
            for node in error.silent:
                if self._services is not None and self._services.roll_back(node):
                    complain(f"{node.name} did not start, and has its previous settings again")
            raise
        if self._services is not None:
            self._services.accept_settings()

    def _stop_all(self) -> None:
        failed = False
        for node in self._nodes:
            if self._options.dry_run:
                print(f"{node.name}: stop it on {node.host}")
                continue
            try:
                print(f"{node.name} {self._runner.stop(node)}")
            except MachineError as error:
                complain(f"{node.name} on {node.address} has not stopped: {error}")
                failed = True
        if failed:
            raise MachineError("")

    def _leave(self, node: Node) -> None:
        if self._options.dry_run:
            print(f"{node.name}: move its data to the others, and stop it on {node.host}")
            return
        if self._services is not None and node == self._nodes[0]:
            self._backups(self._services).remember(node)
        # The token is revoked when the node has left, and can no longer be asked.
        staying = [other for other in self._nodes if other != node] or [node]
        with self._administrator.token("kv://" + ",".join(other.address for other in staying)):
            for which in self._leavers(node):
                self._administrator.run("leave", "--url", self._url, *which, visible=True)
        print(f"{node.name} {self._runner.stop(node)}")
        self._hosts.lines[node.number - 1] = f"-{node.address}:{node.http_port}"
        self._save_hosts()
        if self._services is not None:
            self._services.remove(node)
            self._nodes.remove(node)
            self._services.build()
            # Perhaps the machine that has left saved the backups.
            self._backups(self._services).install(self._nodes[0], self._url)
            self._add_monitoring()

    def _leavers(self, node: Node) -> list[list[str]]:
        """Return the arguments of each `kvstore leave` that removes a node with its processes."""
        names = [*self._further(node), node.name]
        on_host = {name for name, at in self._members.items() if node_at(at).host == node.host}
        if len(names) > 1 and on_host == set(names):
            return [["--machine", node.host]]
        return [[name] for name in names]

    def _save_hosts(self) -> None:
        (self._options.dir / "hosts").write_text("\n".join(self._hosts.lines) + "\n")

    def _check_one_cluster(self) -> None:
        """Check that all nodes are in the same cluster: different lists of founders make several.

        In a secure cluster, nodes of another one are refused by their certificates.
        """
        if self._certs is not None:
            return
        found: dict[str, list[str]] = {}
        for node in self._nodes:
            view = self._health.cluster(node)
            found.setdefault(f"{view['cluster']} {view['cluster_id']}", []).append(view["node"])
        if len(found) > 1:
            each = "; ".join(
                f"{cluster} has {', '.join(names)}" for cluster, names in found.items()
            )
            raise MachineError(
                f"the nodes are not in one cluster ({each}): were they started with different "
                "lists of hosts?"
            )

    # Backups and monitoring

    def _backups(self, services: Services) -> Backups:
        has_certs = self._certs is not None
        return Backups(self._options, services, self._administrator, has_certs=has_certs)

    def _add_monitoring(self) -> None:
        """Write what Prometheus needs, and make its token once."""
        folder = self._options.dir / "prometheus"
        if not self._options.dry_run:
            write_configuration(folder, self._readiness.processes(self._nodes), self._certs)
            token = folder / "ringkv.token"
            if self._certs is not None and not exists(token):
                text = self._administrator.make_token(self._url, "prometheus", "--metrics")
                write_token(token, text)
        print(f"{folder} has the configuration and the alert rules for Prometheus")

    # What comes next

    def _show_processes(self) -> None:
        """List the processes that serve, and those that are missing."""
        ready: list[Node] = []
        missing: dict[str, str] = {}
        for node, record in self._readiness.records(self._nodes).items():
            ready += serving(node, record)
            missing |= absent(self._options, node, record, self._further(node) if record else [])
        state = "is ready"
        if missing:
            state = f"serves with only {len(ready)} of {len(ready) + len(missing)} processes"
        print(f"\nThe cluster '{self._options.cluster}' {state}:")
        for node in ready:
            print(
                f"  {node.name}  kv://{node.address}  {self._health.scheme}://{node.http_address}"
            )
        for name, reason in missing.items():
            print(f"  {name}  is missing: {reason}")

    def _show_what_to_try(self) -> None:
        first, kvstore = self._nodes[0], shown(self._options.kvstore)
        print()
        curl = "curl"
        if self._certs is None:
            print("Try:")
        else:
            self._show_token(self._certs)
            print(f"  export KVSTORE_CERTS={shlex.quote(str(self._certs))}")
            authority = shlex.quote(str(self._certs / "ca.crt"))
            curl += f' --cacert {authority} -H "Authorization: Bearer $KVSTORE_TOKEN"'
        print(f"  export KVSTORE_URL={shlex.quote(self._url)}")
        print(f"  {kvstore} status")
        print(f"  {kvstore} put greeting hello && {kvstore} get greeting")
        greeting = f"{self._health.scheme}://{first.http_address}/v1/kv/greeting"
        print(f"  {curl} {shlex.quote(greeting)}")
        if self._services is None:
            print(f"  {shown([self._command[0], '--stop', *self._command[1:]])}")

    def _show_token(self, certs: Path) -> None:
        """Print the first administrator's token, in the run that makes it."""
        mark = certs / "token-was-shown"
        if exists(mark):
            print("Try, with your token in KVSTORE_TOKEN:")
            return
        token = self._administrator.make_token(self._url, "admin", "--admin")
        print("The first administrator's token. It is shown only once; store it like a password:")
        print(f"  export KVSTORE_TOKEN={token}")
        mark.touch()
        print("\nTry:")


def own_kvstore(root: Path) -> list[str]:
    """Return the `kvstore` of this checkout, or the one in PATH."""
    own = root / ".venv" / "bin" / "kvstore"
    if not exists(own):
        return [shutil.which("kvstore") or "kvstore"]
    if shlex.quote(str(own)) == str(own):
        return [str(own)]
    # In such a path pip's launcher is a shell script, which expands a $ in the path.
    return [str(own.with_name("python")), "-m", "kvstore"]
