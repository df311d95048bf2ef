"""Train, publish, serve, chat: the whole loop on one machine, with faults. `make models` runs this.

Three store nodes, two workers that train, two replicas with an engine each, and two gateways. While
20 conversations run, a node of the store, a worker, a replica, an engine and a gateway are killed.
Then a revision that knows more cities replaces the first one, and one that answers wrongly does
not. The table at the end has what the callers noticed. The run fails if the service lost or
changed an answer.

A busy machine only takes longer. If a process fails, the run ends and says which one.
"""

import argparse
import asyncio
import os
import shutil
import signal
import statistics
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from rich.console import Console
from rich.table import Table

import kvstore
from examples.model_service import cities, model
from examples.model_service.compare import compare
from examples.model_service.conversations import Answer, Conversations
from examples.model_service.processes import Process, Processes
from examples.model_service.train import MODEL, publish
from examples.model_service.verdict import REFUSED_REVISION, Outcome, outcome_of, port_of
from kvstore.cli.local.local_cluster import LocalCluster, next_free_port
from kvstore.models import AsyncRegistry, Registry

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

CITIES = (150, 300)
"""What the two revisions know."""

PEOPLE = 20
ENGINE = (
    str(Path(sys.executable).with_name("transformers")),
    *("serve", "{model}", "--host=127.0.0.1", "--port={port}", "--device=cpu", "--dtype=float32"),
)

LIMIT_S = 3_600
"""A step that takes longer will never end."""


class Failed(Exception):
    """A step cannot end, or answers have failed; the message says why."""


class Show:
    """The steps of the loop.

    Args:
        name: A model on the Hugging Face hub to serve; by default one is trained.

    Attributes:
        results: What callers noticed: the sections of the last table, each with its rows.
        failures: A line for each answer that fails the run.
    """

    def __init__(
        self, cluster: LocalCluster, processes: Processes, db: kvstore.AsyncClient, name: str | None
    ) -> None:
        self.results: dict[str, dict[str, str]] = {}
        self.failures: list[str] = []
        self._cluster = cluster
        self._processes = processes
        self._db = db
        self._models = AsyncRegistry(db)
        self._name = name
        self._begun = time.monotonic()
        self._killed: set[str] = set()
        """Ports of gateways and replicas that were killed, or whose engine was."""
        self._dead: set[str] = set()
        """Addresses of replicas that do not come back."""

    async def run(self) -> None:
        """Run all steps."""
        await self._make_revision(1)
        await self._models.promote(MODEL, 1)
        self.say("starting two replicas and two gateways")
        replicas = [self._start_replica(name) for name in ("replica1", "replica2")]
        ports = [next_free_port(28_000, set()), next_free_port(28_100, set())]
        gateways = [self._start_gateway(port) for port in ports]
        await self._until("two replicas answer", self._serve(1, 2), [*replicas, *gateways])
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        print(f"\n  Chat with the model in your browser: {urls[0]}\n", flush=True)
        known = cities.largest(CITIES[0])
        async with Conversations(urls, MODEL, known, PEOPLE, known=not self._name) as talks:
            self.say(f"{PEOPLE} conversations run, while revision 2 is made")
            revision = asyncio.create_task(self._make_revision(2, with_faults=True))
            await self._kill_service(talks, replicas, gateways, ports)
            await revision
            await self._switch(talks, replicas)
        await asyncio.to_thread(self._count, talks.answers)

    def say(self, what: str) -> None:
        """Print what happens now, after the time since the begin."""
        seconds = int(time.monotonic() - self._begun)
        print(f"{seconds // 60:3}:{seconds % 60:02}  {what}", flush=True)

    async def _until(
        self, what: str, condition: Callable[[], Awaitable[Any]], processes: Sequence[Process] = ()
    ) -> None:
        """Wait for a condition that these processes make true.

        Raises:
            Failed: one of them has failed, or it takes too long.
        """
        end = time.monotonic() + LIMIT_S
        while not await condition():
            for process in processes:
                if process.failure is not None:
                    raise Failed(process.failure)
            if time.monotonic() > end:
                raise Failed(f"after {LIMIT_S // 60} minutes this has not happened: {what}")
            await asyncio.sleep(0.05)

    def _serve(self, revision: int, count: int) -> Callable[[], Awaitable[bool]]:
        """Make the condition that so many replicas serve a revision.

        A killed replica stays in the list for some seconds.
        """

        async def do() -> bool:
            prefix = f"model-service:{{all}}:replica:{MODEL}:"
            records = [record async for _, record in self._db.scan(prefix)]
            living = [r.get("revision", 0) for r in records if r["url"] not in self._dead]
            return living.count(revision) == count

        return do

    def _start_replica(self, name: str) -> Process:
        command = ("kvstore", "models", "serve", MODEL, "--room=2", "--", *ENGINE)
        return self._processes.start(name, *command)

    def _start_gateway(self, port: int) -> Process:
        return self._processes.start(
            f"gateway-{port}", "kvstore", "models", "gateway", f"--port={port}"
        )

    async def _make_revision(self, number: int, *, with_faults: bool = False) -> None:
        """Train a revision on two workers, or fetch one."""
        if self._name is not None:
            from huggingface_hub import snapshot_download

            self.say(f"fetching {self._name} for revision {number}")
            folder = await asyncio.to_thread(
                snapshot_download, self._name, allow_patterns=["*.json", "*.safetensors", "*.txt"]
            )
            await self._models.publish(MODEL, folder)
            return
        count = CITIES[number - 1]
        self.say(f"training revision {number} on two workers: it learns where {count} cities lie")
        workers = self._train(count)
        if with_faults:
            await self._until("two workers train", self._has_trained(count, 1, 2), workers)
            self.say("killing a worker and a node of the store")
            workers.pop().kill()
            self._cluster.nodes[2].signal(signal.SIGKILL)
            await self._until("one worker goes on", self._has_trained(count, 1, 1), workers)
            self.say("the other worker goes on alone")

        async def have_ended() -> bool:
            return all(worker.has_ended for worker in workers)

        await self._until(f"revision {number} is trained", have_ended, workers)

    def _train(self, count: int) -> list[Process]:
        """Start the two machines of a training job."""
        endpoint = self._cluster.url.removeprefix("kv://")
        command = [
            *("torch.distributed.run", "--nnodes=1:2", "--max-restarts=9"),
            *("--rdzv-backend=kvstore", f"--rdzv-endpoint={endpoint}", f"--rdzv-id=learn-{count}"),
            *("--rdzv-conf=last_call_timeout=10", "--local-addr=127.0.0.1"),
            *("-m", "examples.model_service.train", "--workers=2", f"--cities={count}"),
        ]
        return [self._processes.start(f"worker{n}-{count}", *command) for n in (1, 2)]

    def _has_trained(self, count: int, epoch: int, workers: int) -> Callable[[], Awaitable[bool]]:
        """Make the condition that so many workers have saved this epoch or a later one."""

        async def has() -> bool:
            nothing = {"epoch": 0, "workers": 0}
            progress = await self._db.get(f"trainer:{MODEL}-{count}", nothing)
            return bool(progress["epoch"] >= epoch and progress["workers"] == workers)

        return has

    async def _kill_service(
        self,
        talks: Conversations,
        replicas: list[Process],
        gateways: list[Process],
        ports: list[int],
    ) -> None:
        """Kill a replica, an engine and a gateway, each while it answers."""
        await self._until("both replicas have answered", self._have_answered(talks, 2), replicas)
        self.say("killing a replica; another one takes its place")
        self._dead.add(replicas[1].said("replica runs")["url"])
        replicas.pop().kill()
        replicas.append(self._start_replica("replica3"))
        await self._until("two replicas answer", self._serve(1, 2), replicas)
        self.say("killing an engine; its replica starts it again")
        self._killed = {
            port_of(url) for url in (replicas[0].said("replica runs")["url"], *self._dead)
        }
        replicas[0].kill_last_child()
        await self._until("its replica notices", self._serve(1, 1), replicas)
        await self._until("two replicas answer", self._serve(1, 2), replicas)
        self.say("killing a gateway; it comes back")
        self._killed.add(str(ports[1]))
        gateways.pop().kill()
        gateways.append(self._start_gateway(ports[1]))

    def _have_answered(self, talks: Conversations, count: int) -> Callable[[], Awaitable[bool]]:
        async def have() -> bool:
            return len({answer.replica for answer in talks.answers if not answer.error}) >= count

        return have

    async def _switch(self, talks: Conversations, replicas: list[Process]) -> None:
        """Promote revision 2, and then one that answers wrongly."""
        self.say("promoting revision 2")
        promoted = time.monotonic()
        await self._models.promote(MODEL, 2)
        await self._until("both replicas serve revision 2", self._serve(2, 2), replicas)
        seconds = time.monotonic() - promoted
        self.results["a new revision"] = {"on all replicas": f"after {seconds:.0f} s"}
        if self._name is None:
            self.say("promoting a revision that knows nothing, which no replica may serve")
            await asyncio.to_thread(publish_ignorant, self._cluster.url)
            await self._models.promote(MODEL, REFUSED_REVISION)

            async def is_refused() -> bool:
                return all(replica.said("revision not served") for replica in replicas)

            await self._until("the revision is refused", is_refused, replicas)
            await self._models.rollback(MODEL)
        said = len(talks.answers)

        async def goes_on() -> bool:
            return len(talks.answers) > said + PEOPLE

        await self._until("the conversations go on", goes_on, replicas)

    def _count(self, answers: list[Answer]) -> None:
        """Judge and count the answers."""
        counts: Counter[Outcome] = Counter()
        for answer in answers:
            outcome = outcome_of(answer, self._killed, self._replay)
            counts[outcome] += 1
            if outcome.is_failure:
                self.failures.append(f"{outcome}: {answer}")
        whole = [answer for answer in answers if not answer.error]
        later = [answer for answer in whole if answer.replica_before]
        found = sum(answer.replica == answer.replica_before for answer in later)
        waits = sorted(answer.first_text - answer.begun for answer in whole)
        self.results = {
            "answers": {outcome: f"{counts[outcome]:,}" for outcome in Outcome},
            "conversations": {"found their replica again": f"{found / max(len(later), 1):.0%}"},
            "first text": {
                "median": f"{statistics.median(waits):.2f} s",
                "worst": f"{waits[-1]:.2f} s",
            },
            **self.results,
        }
        if self._name is not None:  # the right answers are unknown
            self.results["answers"] |= {Outcome.WRONG: "-", Outcome.MODEL_MISTAKE: "-"}

    def _replay(self, answer: Answer) -> str:
        """Ask the revision that gave an answer again, without the service."""
        with kvstore.connect(self._cluster.url, timeout=30) as db:
            return model.reply(Registry(db).download(MODEL, answer.revision), answer.messages)


def publish_ignorant(url: str) -> None:
    """Publish a revision that answers all questions wrongly."""
    _, test = cities.exchanges(cities.largest(CITIES[0]))
    with kvstore.connect(url, timeout=30) as db:
        publish(Registry(db), model.build(), model.make_tokenizer(), test, {"accuracy": 0})


async def run(cluster: LocalCluster, processes: Processes, name: str | None, *, stay: bool) -> None:
    """Run all steps, and print a table of what callers noticed."""
    async with kvstore.connect_async(timeout=30) as db:
        show = Show(cluster, processes, db, name)
        await show.run()
        if name is None:
            show.say("comparing the optimizers")
            picture = cluster.directory.with_name("optimizers.png")
            reached = await asyncio.to_thread(compare, picture)
            show.results["optimizers: right answers"] = {
                method: f"{right:.0%}" for method, right in reached.items()
            }
            revisions = await AsyncRegistry(db).revisions(MODEL)
            show.results["answers that are right"] = {
                f"revision {revision.number}": f"{revision.metrics['accuracy']:.1%}"
                for revision in revisions
            }
        show.say("done")
        table = Table(title="Train, publish, serve, chat", show_header=False)
        for section, rows in show.results.items():
            for number, row in enumerate(rows.items()):
                table.add_row("" if number else section, *row)
            table.add_section()
        Console().print(table)
        if show.failures:
            raise Failed("\n".join(["These answers have failed:", *show.failures]))
        if stay:
            print("The service goes on until you press Ctrl-C.", flush=True)
            await asyncio.Event().wait()


def free_ports(count: int) -> int:
    """Return the first of so many free ports in a row."""
    first = 27_401
    while any(next_free_port(port, set()) != port for port in range(first, first + count)):
        first += count
    return first


def main(folder: Path, name: str | None, *, stay: bool) -> None:
    """Start the store, run all steps, and end all processes."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    torch.set_num_threads(1)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    port = free_ports(6)
    cluster = LocalCluster(folder / "store", 3, port, port + 3)
    os.environ["KVSTORE_URL"] = cluster.url
    os.environ["XDG_CACHE_HOME"] = str(folder.absolute() / "cache")
    os.environ["OMP_NUM_THREADS"] = "1"  # engines and workers share the CPUs
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        cluster.wait_ready(LIMIT_S)
        processes = stack.enter_context(Processes(folder))
        asyncio.run(run(cluster, processes, name, stay=stay))
    print(f"The logs are in {folder}; optimizers.png there shows how each optimizer learns.")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Train, publish, serve and chat, with faults.")
    parser.add_argument("--model", metavar="NAME", help="serve this one of huggingface.co instead")
    parser.add_argument("--dir", type=Path, default=Path("var/models"))
    parser.add_argument("--stay", action="store_true", help="let the service run at the end")
    options = parser.parse_args()
    try:
        main(options.dir, options.model, stay=options.stay)
    except Failed as failure:
        sys.exit(f"{failure}\nAll logs are in {options.dir}.")
    except KeyboardInterrupt:
        sys.exit(130)
