"""Three etcd members, used through gRPC.

etcd promises the same as ringkv: an answered write is fsynced on a majority, and a read is
linearizable. The calls use the generated gRPC stubs of the package aetcd, with a blocking or an
asyncio channel: no Python client of etcd has less overhead. Only wrk uses etcd's JSON gateway,
beside ringkv's HTTP API. Requests go to the leader, because any other member would forward them.
"""

import random
import re
import subprocess
from base64 import b64encode
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any, Final

from kvstore.cli.local.local_cluster import HOST
from kvstore.cluster.operations import above_prefix
from tests.bench.common.loops import (
    TASKS,
    WRK_KEYS_MAX,
    at_half_of_peak,
    in_tasks,
    repeat,
    run_wrk,
)
from tests.bench.compare import ycsb
from tests.bench.compare.bookings import BOOKING_TASKS, any_seat, next_ticket
from tests.bench.compare.cases import SORTED_PAGE
from tests.bench.compare.processes import Processes
from tests.bench.compare.sorted_pages import pages_phase
from tests.bench.compare.store import CALL_TIMEOUT_S, Entrant, executable, library_missing
from tests.bench.compare.transfers import ACCOUNT_PREFIX, AMOUNT, BALANCE, TRANSFER_TASKS, any_two
from tests.support.local_clusters import free_ports

try:
    grpc: Any = import_module("grpc")
    rpc: Any = import_module("aetcd.rpc")
except ImportError:
    grpc = rpc = None

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sized
from pathlib import Path

from tests.bench.common.figures import Timing
from tests.bench.common.loops import Call, CallContext
from tests.bench.compare.store import Load

MEMBERS: Final = 3
READY_TIMEOUT_S: Final = 60.0
TIMEOUT_S: Final = 30.0
BATCH_KEYS: Final = 100
"""etcd allows 128 operations in a transaction."""
FILL_BYTES: Final = 1_000_000
"""etcd allows requests of 1.5 MiB."""
QUOTA_BYTES: Final = 8 * 1024**3
CHANNEL_OPTIONS: Final = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
"""No proxy from the environment, and no backoff that a channel inherits from earlier ones."""

WRK_SCRIPT: Final = """\
local keys, value = {{{keys}}}, "{value}"
local headers = {{["Content-Type"] = "application/json"}}
function request()
  local body = '{{"key":"' .. keys[math.random(#keys)] .. '"{rest}}}'
  return wrk.format("POST", "{path}", headers, body)
end
"""


class Etcd:
    """The three member processes.

    Raises:
        Missing: etcd or its Python client is not installed.
    """

    name = "etcd"

    def __init__(self, directory: Path) -> None:
        self._server = executable("etcd", "etcd-server")
        if rpc is None:
            raise library_missing("etcd", "aetcd")
        self._directory = directory
        self._processes = Processes(directory)
        first = free_ports(2 * MEMBERS)
        self._ports = list(range(first, first + MEMBERS))
        self._leader_port = first
        self._channel: Any = None
        self._kv: Any = None

    @property
    def version(self) -> str:
        """The versions of the server and of gRPC."""
        output = subprocess.run(
            [self._server, "--version"], capture_output=True, text=True, check=False
        )
        found = re.search(r"etcd Version: (\S+)", output.stdout)
        return f"etcd {found[1] if found else '?'}, grpcio {grpc.__version__}"

    @property
    def pids(self) -> list[int]:
        """The process ids, one for each member."""
        return self._processes.pids

    def start(self) -> None:
        """Start all members, and return when there is a leader that serves."""
        peers = {port: f"http://{HOST}:{port + MEMBERS}" for port in self._ports}
        founders = ",".join(f"m{port}={peer}" for port, peer in peers.items())
        for port, peer in peers.items():
            client = f"http://{HOST}:{port}"
            settings = {
                "name": f"m{port}",
                "data-dir": str(self._directory / f"m{port}"),
                "listen-client-urls": client,
                "advertise-client-urls": client,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": founders,
                "initial-cluster-state": "new",
                "quota-backend-bytes": str(QUOTA_BYTES),
                "logger": "zap",
                "log-level": "error",
            }
            flags = [f"--{name}={value}" for name, value in settings.items()]
            self._processes.start(f"etcd-{port}", [self._server, *flags])
        self._processes.wait_until(self._has_leader, READY_TIMEOUT_S)
        self._channel = blocking_channel(self._leader_port)
        self._kv = rpc.KVStub(self._channel)
        self._kv.Range(get_request("any"), timeout=TIMEOUT_S)

    def _has_leader(self) -> bool:
        leading = None
        for port in self._ports:
            try:
                with blocking_channel(port) as channel:
                    maintenance = rpc.MaintenanceStub(channel)
                    status = maintenance.Status(rpc.StatusRequest(), timeout=TIMEOUT_S)
            except grpc.RpcError:
                return False
            if status.leader == status.header.member_id:
                leading = port
        if leading is not None:
            self._leader_port = leading
        return leading is not None

    def stop(self) -> None:
        """Stop all members."""
        if self._channel is not None:
            self._channel.close()
        self._processes.stop()

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Any]:
        """Give an asyncio stub of the leader's key-value service."""
        address = f"{HOST}:{self._leader_port}"
        async with grpc.aio.insecure_channel(address, CHANNEL_OPTIONS) as channel:
            yield rpc.KVStub(channel)

    def caller(self, attempt_s: float = CALL_TIMEOUT_S) -> EtcdCaller:
        """Make a caller that asks the leader first."""
        others = [port for port in self._ports if port != self._leader_port]
        return EtcdCaller([self._leader_port, *others], attempt_s)

    def leader_pid(self) -> int:
        """The process id of the leader."""
        return self.pids[self._ports.index(self._leader_port)]

    def fill(self, load: Load) -> None:
        """Store every key once, and the accounts and seats, with many keys in each transaction."""
        for start in range(0, len(load.numbers), BATCH_KEYS):
            keys = load.numbers[start : start + BATCH_KEYS]
            self._kv.Txn(puts_request(keys, b"%d" % BALANCE), timeout=TIMEOUT_S)
        count = max(1, min(BATCH_KEYS, FILL_BYTES // len(load.value)))
        for start in range(0, len(load.stored), count):
            some = load.stored[start : start + count]
            self._kv.Txn(puts_request(some, load.value), timeout=TIMEOUT_S)

    @property
    def entrants(self) -> list[Entrant]:
        """One entrant. etcd has no increment."""
        tasks = f"-{TASKS}-tasks"
        return [
            Entrant(
                "etcd",
                client="gRPC stubs of aetcd, blocking and asyncio; wrk on the JSON gateway",
                promise="write: fsynced on 2 of 3; read: linearizable",
                phases={
                    "put": self._put,
                    "get": self._get,
                    f"put_many-{BATCH_KEYS}": self._put_many,
                    f"get_many-{BATCH_KEYS}": self._get_many,
                    SORTED_PAGE: pages_phase(self._scan),
                    f"put{tasks}": lambda load, s: in_tasks(self._opened_put(load), s),
                    f"get{tasks}": lambda load, s: in_tasks(self._opened_get(load), s),
                    "put-half-peak": lambda load, s: at_half_of_peak(self._opened_put(load), s),
                    "get-half-peak": lambda load, s: at_half_of_peak(self._opened_get(load), s),
                    "transfer": lambda _, s: repeat(lambda: transfer(self._kv), s),
                    f"transfer-{TRANSFER_TASKS}-tasks": lambda _, s: in_tasks(
                        self._calling(async_transfer), s, TRANSFER_TASKS
                    ),
                    "booking": lambda _, s: repeat(lambda: book(self._kv), s),
                    f"booking-{BOOKING_TASKS}-tasks": lambda _, s: in_tasks(
                        self._calling(async_book), s, BOOKING_TASKS
                    ),
                    "http-put": self._wrk_put,
                    "http-get": self._wrk_get,
                    **ycsb.phases(self._ycsb_calls, self._async_ycsb_calls),
                },
                balances=self._balances,
            )
        ]

    def _balances(self) -> list[int]:
        scan = get_request(ACCOUNT_PREFIX, range_end=above_prefix(ACCOUNT_PREFIX.encode()))
        return [int(account.value) for account in self._kv.Range(scan, timeout=TIMEOUT_S).kvs]

    def _ycsb_calls(self) -> ycsb.Calls:
        return ycsb_calls(self._kv, lambda request: pairs_of(self._kv.Range(request)))

    @asynccontextmanager
    async def _async_ycsb_calls(self) -> AsyncIterator[ycsb.Calls]:
        async def read(request: Any) -> list[tuple[bytes, bytes]]:
            return pairs_of(await kv.Range(request))

        async with self.connect() as kv:
            yield ycsb_calls(kv, read)

    def _put(self, load: Load, seconds: float) -> Timing:
        put = self._kv.Put
        return repeat(lambda: put(put_request(random.choice(load.drawn), load.value)), seconds)

    def _get(self, load: Load, seconds: float) -> Timing:
        get = self._kv.Range
        return repeat(lambda: get(get_request(random.choice(load.drawn))).kvs[0].value, seconds)

    def _put_many(self, load: Load, seconds: float) -> Timing:
        def call() -> None:
            self._kv.Txn(puts_request(load.draw(BATCH_KEYS), load.value))

        return repeat(call, seconds, BATCH_KEYS)

    def _get_many(self, load: Load, seconds: float) -> Timing:
        def call() -> None:
            gets = [rpc.RequestOp(request_range=get_request(key)) for key in load.draw(BATCH_KEYS)]
            answers = self._kv.Txn(rpc.TxnRequest(success=gets)).responses
            assert len([one.response_range.kvs[0].value for one in answers]) == BATCH_KEYS

        return repeat(call, seconds, BATCH_KEYS)

    def _scan(self, prefix: str, start: str, limit: int) -> Sized:
        end = above_prefix(prefix.encode())
        return pairs_of(self._kv.Range(get_request(start, range_end=end, limit=limit)))

    def _opened_put(self, load: Load) -> CallContext:
        return self._calling(lambda kv: kv.Put(put_request(random.choice(load.drawn), load.value)))

    def _opened_get(self, load: Load) -> CallContext:
        return self._calling(lambda kv: kv.Range(get_request(random.choice(load.drawn))))

    @asynccontextmanager
    async def _calling(self, call: Callable[[Any], Awaitable[object]]) -> AsyncIterator[Call]:
        async with self.connect() as kv:

            async def awaited() -> object:
                return await call(kv)

            yield awaited

    def _wrk_put(self, load: Load, seconds: float) -> Timing:
        return self._wrk("/v3/kv/put", ',"value":"\' .. value .. \'"', load, seconds)

    def _wrk_get(self, load: Load, seconds: float) -> Timing:
        return self._wrk("/v3/kv/range", "", load, seconds)

    def _wrk(self, path: str, rest: str, load: Load, seconds: float) -> Timing:
        script = WRK_SCRIPT.format(
            keys=",".join(f'"{encoded(key)}"' for key in load.drawn[:WRK_KEYS_MAX]),
            value=encoded(load.value),
            path=path,
            rest=rest,
        )
        return run_wrk(script, f"http://{HOST}:{self._leader_port}", self._directory, seconds)


class EtcdCaller:
    """A client that tries the next member after an error, like etcd's own clients."""

    def __init__(self, ports: list[int], attempt_s: float) -> None:
        self._ports = ports
        self._attempt_s = attempt_s
        self._connect()

    def _connect(self) -> None:
        self._channel = blocking_channel(self._ports[0])
        self._kv = rpc.KVStub(self._channel)

    def put(self, key: str, value: bytes) -> None:
        """Send one request to one member."""
        self._call(self._kv.Put, put_request(key, value))

    def get(self, key: str) -> bytes | None:
        """Make a linearizable read."""
        found = self._call(self._kv.Range, get_request(key)).kvs
        return found[0].value if found else None

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()

    def _call(self, method: Any, request: Any) -> Any:
        try:
            return method(request, timeout=self._attempt_s)
        except grpc.RpcError:
            self.close()
            self._ports = [*self._ports[1:], self._ports[0]]
            self._connect()
            raise


def blocking_channel(port: int) -> Any:
    """Make a channel to one member."""
    return grpc.insecure_channel(f"{HOST}:{port}", CHANNEL_OPTIONS)


def get_request(key: str, **more: bytes | int) -> Any:
    """Make a linearizable read of one key, or of a range that begins with it."""
    return rpc.RangeRequest(key=key.encode(), **more)


def put_request(key: str, value: bytes) -> Any:
    """Make a write of one key."""
    return rpc.PutRequest(key=key.encode(), value=value)


def puts_request(keys: Iterable[str], value: bytes) -> Any:
    """Make a transaction, which is etcd's only way to write many keys in one request."""
    puts = [rpc.RequestOp(request_put=put_request(key, value)) for key in keys]
    return rpc.TxnRequest(success=puts)


def pairs_of(response: Any) -> list[tuple[bytes, bytes]]:
    """Return the keys and values that a read has found."""
    return [(one.key, one.value) for one in response.kvs]


def ycsb_calls(kv: Any, read: Callable[[Any], Any]) -> ycsb.Calls:
    """Make YCSB's calls from a stub, and a function that returns the pairs for a read request."""
    return ycsb.Calls(
        get=lambda key: read(get_request(key)),
        put=lambda key, value: kv.Put(put_request(key, value)),
        scan=lambda prefix, start, limit: read(
            get_request(start, range_end=above_prefix(prefix.encode()), limit=limit)
        ),
    )


def transfer(kv: Any) -> None:
    """Read two random accounts, and write both unless one has changed; otherwise begin again."""
    keys = any_two()
    while True:
        accounts = [kv.Range(get_request(key)).kvs[0] for key in keys]
        if kv.Txn(transfer_request(*accounts)).succeeded:
            return


async def async_transfer(kv: Any) -> None:
    """Do the same with an asyncio stub."""
    keys = any_two()
    while True:
        accounts = [(await kv.Range(get_request(key))).kvs[0] for key in keys]
        if (await kv.Txn(transfer_request(*accounts))).succeeded:
            return


def transfer_request(payer: Any, payee: Any) -> Any:
    """Make the transaction that writes two accounts if they are still as they were read."""
    request = rpc.TxnRequest()
    for account, change in ((payer, -AMOUNT), (payee, AMOUNT)):
        request.compare.add(
            key=account.key, target="MOD", result="EQUAL", mod_revision=account.mod_revision
        )
        put = rpc.PutRequest(key=account.key, value=b"%d" % (int(account.value) + change))
        request.success.add(request_put=put)
    return request


def book(kv: Any) -> None:
    """Scan the seats of a random flight, and write one; retry if the seats have changed."""
    flight, seat = any_seat()
    scan = get_request(flight, range_end=above_prefix(flight.encode()))
    while True:
        if kv.Txn(booking_request(scan, kv.Range(scan), seat)).succeeded:
            return


async def async_book(kv: Any) -> None:
    """Do the same with an asyncio stub."""
    flight, seat = any_seat()
    scan = get_request(flight, range_end=above_prefix(flight.encode()))
    while True:
        if (await kv.Txn(booking_request(scan, await kv.Range(scan), seat))).succeeded:
            return


def booking_request(scan: Any, found: Any, seat: str) -> Any:
    """Make the transaction that writes a seat unless a key was written in the scanned range.

    This check would miss a delete, but the workload has none.
    """
    request = puts_request([seat], b"%d" % next_ticket([int(one.value) for one in found.kvs]))
    request.compare.add(
        key=scan.key,
        range_end=scan.range_end,
        target="MOD",
        result="LESS",
        mod_revision=found.header.revision + 1,
    )
    return request


def encoded(text: str | bytes) -> str:
    """Encode a key or a value for the gateway's JSON."""
    return b64encode(text.encode() if isinstance(text, str) else text).decode()
