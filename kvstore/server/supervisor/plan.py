"""Decides how many node processes a machine runs, and derives the settings of each.

Process 0 has the settings as they were given, and founds or joins a cluster like a single node.
Process i is the node ``NAME.i``, with all ports raised by i, and joins through process 0. The
budgets for memory, key logs and scrubbing are those of the machine, and are divided equally.
"""

from math import ceil
from pathlib import Path
from typing import Any, Final

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.limits import NAME_BYTES_MAX
from kvstore.cluster.replication.retention import default_budget
from kvstore.cluster.topology.document import Topology
from kvstore.common.listening import open_sockets
from kvstore.common.setting_values import (
    CACHE_BYTES_MIN,
    auto_processes,
    join_address,
    split_address,
)
from kvstore.errors import SetupError, system_reason
from kvstore.server.settings import NodeSettings
from kvstore.server.supervisor.link import Membership
from kvstore.storage.datadir import has_store
from kvstore.storage.disk_space import DiskSpace
from kvstore.storage.process_dirs import further_stores, process_dir, read_record
from kvstore.system.resources import usable_cpus

PORT_MAX: Final = 65_535


def process_count(settings: NodeSettings) -> int:
    """Return how many node processes to run.

    With the setting ``auto``, this is the count of the previous start if there was one, and
    otherwise it depends on the number of CPUs.
    """
    if settings.processes != "auto":
        return settings.processes or 1
    record = read_record(settings.data_dir)
    return record.count if record is not None else auto_processes(usable_cpus())


def check_settings(settings: NodeSettings, count: int) -> None:
    """Check that the engine, cache size, node name and ports allow ``count`` processes.

    Raises:
        SetupError: a setting does not allow it; the message says which setting to change.
    """
    if count == 1:
        return
    if settings.engine == "memory":
        raise SetupError(
            "--engine memory works with one process only: a process that restarts would have lost "
            "its data, and could not take its place in the cluster again"
        )
    if settings.cache_bytes // count < CACHE_BYTES_MIN:
        raise SetupError(
            f"{count} processes share --cache-bytes, and each needs {CACHE_BYTES_MIN >> 20}MiB: "
            f"give at least {count * CACHE_BYTES_MIN >> 20}MiB"
        )
    if len(process_name(settings.name, count - 1).encode()) > NAME_BYTES_MAX:
        raise SetupError(
            f"the last of {count} processes would have the name {settings.name}.{count - 1}, "
            f"which has more than {NAME_BYTES_MAX} bytes: choose a shorter --name"
        )
    advertised = (settings.advertised_address, settings.advertised_http_address)
    listening = [(settings.host, settings.port), (settings.http_host, settings.http_port)]
    for (host, port), (http_host, http_port) in (listening, map(split_address, advertised)):
        ranges = f"{port} to {port + count - 1}, and {http_port} to {http_port + count - 1}"
        if max(port, http_port) + count - 1 > PORT_MAX:
            raise SetupError(f"{count} processes need the ports {ranges}: choose lower ones")
        if host == http_host and abs(port - http_port) < count:
            raise SetupError(
                f"{count} processes need the ports {ranges}, which overlap: choose a port and an "
                f"HTTP port that are at least {count} apart"
            )


def check_ports_free(settings: NodeSettings, count: int) -> None:
    """Check all ports before any process starts, so that a machine does not start halfway.

    Raises:
        SetupError: a port cannot be used.
    """
    for flag, host, first in (
        ("--port", settings.host, settings.port),
        ("--http-port", settings.http_host, settings.http_port),
    ):
        for port in range(first, first + count):
            try:
                for sock in open_sockets(host, port):
                    sock.close()
            except OSError as error:
                raise SetupError(
                    f"cannot listen on {join_address(host, port)}: {system_reason(error)}. "
                    f"--processes {count} needs the ports {first} to {first + count - 1} ({flag})"
                ) from error


def check_none_dropped(data_dir: Path, count: int) -> None:
    """Check that running only ``count`` processes leaves out no cluster member of this machine.

    ``data_dir`` can hold the data of more nodes, from an earlier run with more processes.

    Raises:
        SetupError: some members would not run; the message names them.
    """
    stores = further_stores(data_dir)
    if max(stores, default=0) < count or read_record(data_dir) is None:
        return
    found = {number: _read_member(path) for number, path in {0: data_dir, **stores}.items()}
    # A node that was removed while it was down does not know that, but the other local nodes may.
    topologies = [topology for _, topology in found.values() if topology is not None]
    newest = max(topologies, key=lambda topology: topology.epoch, default=None)
    if newest is None:
        return
    dropped = {}
    for number, (member, _) in found.items():
        node = newest.node(member)
        if number >= count and node is not None:
            dropped[number] = node.name
    if dropped:
        raise SetupError(
            f"{data_dir} also has the data of {', '.join(dropped.values())}, which would not run "
            f"with {count} process{'es' if count > 1 else ''}. Start with --processes "
            f"{max(dropped) + 1}. To run fewer, first remove each of these nodes from the cluster: "
            f"kvstore leave {dropped[max(dropped)]}"
        )


def has_joined(data_dir: Path) -> bool:
    """Return whether the data directory shows that this machine has joined a cluster.

    A machine can run several node processes, each with its own store. Two things must be true:

    - Each of the processes that the machine ran last time has saved a cluster topology.
    - The first process has not been removed from the cluster, according to its saved topology.
    """
    record = read_record(data_dir)
    paths = [process_dir(data_dir, number) for number in range(record.count if record else 1)]
    if not all(map(has_store, paths)):
        return False
    (member, topology), *further = map(_read_member, paths)
    is_member = topology is not None and topology.node(member) is not None
    return is_member and all(stored is not None for _, stored in further)


def sole_founder(data_dir: Path) -> str:
    """Return the name of the node in ``data_dir`` if it founded its cluster alone, or else ""."""
    from kvstore.node.recovery import stored_founding
    from kvstore.storage.opening import read_store

    with read_store(data_dir, even_lost=True) as engine:
        founding = stored_founding(engine)
    return founding.nodes[0].name if founding is not None and len(founding.nodes) == 1 else ""


def _read_member(path: Path) -> tuple[NodeId, Topology | None]:
    """Read the member id and the topology of a stopped node."""
    from kvstore.node.recovery import stored_topology  # rarely needed, and large
    from kvstore.storage import keyspace
    from kvstore.storage.engine import Table
    from kvstore.storage.opening import read_store

    with read_store(path, even_lost=True) as engine:
        member = engine.get(Table.META, keyspace.MEMBER_ID) or b""
        return int.from_bytes(member, "big"), stored_topology(engine)


def process_name(name: str, number: int) -> str:
    """Return the node name for process ``number`` of the machine called ``name``.

    >>> process_name("n1", 0), process_name("n1", 2)
    ('n1', 'n1.2')
    """
    return f"{name}.{number}" if number else name


def process_settings(
    machine: NodeSettings, number: int, count: int, first: Membership | None
) -> NodeSettings:
    """Derive the settings of one of a machine's node processes.

    Args:
        machine: The settings that the user gave for the whole machine.
        number: The index of the process, from 0.
        count: The total number of processes.
        first: What process 0 has reported about its cluster membership, such as its zone and
            weight, which the other processes copy. None if it has not reported yet.
    """
    key_log_bytes = machine.key_log_bytes
    if key_log_bytes is None:
        disk = DiskSpace(machine.data_dir, machine.disk_reserve_bytes)
        key_log_bytes = default_budget(disk.reserve_bytes)
    name = process_name(machine.name, number)
    own: dict[str, Any] = {
        "processes": None,
        "name": name,
        "port": machine.port + number,
        "http_port": machine.http_port + number,
        "advertised_address": _with_port_offset(machine.advertised_address, number),
        "advertised_http_address": _with_port_offset(machine.advertised_http_address, number),
        "data_dir": process_dir(machine.data_dir, number),
        "cache_bytes": machine.cache_bytes // count,
        "key_log_bytes": key_log_bytes // count,
        "scrub_bytes_per_s": ceil(machine.scrub_bytes_per_s / count),  # 0 would mean never
    }
    if number:
        own |= {"founders": (), "join": (machine.advertised_address,), "replace": ""}
    if number and first is not None:
        # `kvstore rebalance` may have changed the zone and the weight since process 0 joined.
        own |= {"zone": first.zone, "weight": first.weight}
        replaced = name if machine.replace == name else process_name(machine.replace, number)
        if replaced in first.replaceable:
            own["replace"] = replaced
    return msgspec.structs.replace(machine, **own)


def _with_port_offset(address: str, number: int) -> str:
    host, port = split_address(address)
    return join_address(host, port + number)
