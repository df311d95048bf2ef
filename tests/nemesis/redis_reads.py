"""A part of the nemesis: Redis reads of several records, beside transfers and slow disks.

One transaction moves a coin between two strings, and between two fields of a hash that has several
pages. Every kind of read must find exactly one coin. A fault lasts until enough transfers and reads
have overlapped, so a slow machine checks as much as a fast one, and a starved client fails the run.
"""

import asyncio
import sys
import tempfile
from collections import Counter
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

from redis.asyncio import Redis

from tests.nemesis import slow_disk_node
from tests.nemesis.console import say
from tests.nemesis.slow_disk_node import Delays
from tests.support.cluster_processes import make_cluster
from tests.support.local_clusters import exit_on_signals, running
from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S

ACCOUNTS = [f"account:{number}" for number in range(12)]
PADDING = " " * 1_000
"""Makes the fields of the hash so long that they need several pages."""
SCRIPT = "return redis.call('MGET', unpack(KEYS))"


class Fault(NamedTuple):
    """The delays of all disks, and how often each client must succeed beside them."""

    delays: Delays
    calls_min: int


SLOW_READS = Fault(Delays(read_s=0.002), calls_min=10)
SLOW_FSYNCS = Fault(Delays(sync_s=0.7), calls_min=4)
"""These fsyncs outlast a client's first attempt."""


def in_multi(db):
    pipe = db.pipeline()
    for account in ACCOUNTS:
        pipe.get(account)
    return pipe.execute()


READS = {
    "MGET": lambda db: db.mget(ACCOUNTS),
    "MULTI": in_multi,
    "EVAL_RO": lambda db: db.eval_ro(SCRIPT, len(ACCOUNTS), *ACCOUNTS),
    "EVAL": lambda db: db.eval(SCRIPT, len(ACCOUNTS), *ACCOUNTS),
    "HVALS": lambda db: db.hvals("accounts"),
}


async def set_balances(db, balances):
    fields = {account: f"{balance}{PADDING}" for account, balance in balances.items()}
    await db.pipeline().mset(balances).hset("accounts", mapping=fields).execute()


class Bank(NamedTuple):
    """A running cluster, with one gateway for the transfers and one for the reads."""

    delays_file: Path
    writer_port: int
    reader_port: int

    async def wrong_reads(self, fault):
        """Transfer and read during a fault. Stop at the first wrong total, and describe it."""
        calls = Counter(dict.fromkeys(["transfer", *READS], 0))
        wrong = []

        def is_over():
            return wrong or min(calls.values()) >= fault.calls_min

        async def keep_transferring():
            for at in count(0, 7):
                payer, payee = ACCOUNTS[at % len(ACCOUNTS)], ACCOUNTS[(at + 7) % len(ACCOUNTS)]
                await set_balances(writer, {payer: 0, payee: 1})
                calls["transfer"] += 1
                if is_over():
                    return

        async def keep_reading(name):
            rng = Random(name)
            while not is_over():
                await asyncio.sleep(rng.uniform(0, fault.delays.sync_s / 4))
                balances = [*map(int, await READS[name](reader))]
                calls[name] += 1
                if sum(balances) != 1:
                    wrong.append(f"{name} found {balances}")

        timeouts = {"socket_timeout": WAIT_S, "socket_connect_timeout": WAIT_S}
        async with (
            Redis(port=self.writer_port, **timeouts) as writer,
            Redis(port=self.reader_port, **timeouts) as reader,
        ):
            await set_balances(writer, dict.fromkeys(ACCOUNTS, 0) | {ACCOUNTS[0]: 1})
            fault.delays.save(self.delays_file)
            await asyncio.gather(keep_transferring(), *map(keep_reading, READS))
            Delays().save(self.delays_file)
        return wrong


@contextmanager
def running_bank(directory, *, plant="-", nodes=((), (), ()), reader=()):
    """Run a `Bank`. Each of `nodes`, and `reader`, is a command prefix that selects a release."""
    delays_file = directory / "delays"
    Delays().save(delays_file)
    altered = [sys.executable, "-P", slow_disk_node.__file__, str(delays_file), plant]
    cluster = make_cluster(directory / "nodes", len(nodes), ["--slot-count", "4"])
    for node, release in zip(cluster.nodes, nodes, strict=True):
        node.prefix = [*release, *altered]
    patient = "--timeout", str(WAIT_S)
    with (
        running(cluster),
        gateway(cluster.url, *patient) as writer_port,
        gateway(cluster.url, *patient, prefix=[*reader, *altered]) as reader_port,
    ):
        yield Bank(delays_file, writer_port, reader_port)


def main():
    exit_on_signals()
    with tempfile.TemporaryDirectory() as directory, running_bank(Path(directory)) as bank:
        for name, fault in {"slow reads": SLOW_READS, "slow fsyncs": SLOW_FSYNCS}.items():
            if wrong := asyncio.run(bank.wrong_reads(fault)):
                sys.exit(f"Redis beside {name}: {wrong[0]}, but the total is 1")
            say(f"Redis beside {name}: {', '.join(READS)} found the right total")


if __name__ == "__main__":
    main()
