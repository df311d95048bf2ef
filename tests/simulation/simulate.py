"""`make simulate SEEDS=0:1000`: run seeds, print what broke and how to see it again.

The ratio of simulated to real time is virtual seconds per CPU second of one process,
including all checks. Two processes on two cores do twice as much in an hour.
"""

import gc
import logging
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import NamedTuple

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from tests.simulation.search.plan import (
    Plan,
    draw_whole_plan,
    with_copies,
    with_liveness,
    with_read_waits,
    with_speeds,
    with_tables,
    with_wrong_clock,
)
from tests.simulation.search.shrink import Shrinker, run, story
from tests.simulation.workloads.points import with_points
from tests.simulation.workloads.watches import changes_of

RUN_SEEDS = 20
"""Seeds in one task of a worker."""

AGAIN_SEEDS = 50
"""One seed out of this many runs twice, and both runs must be the same."""

WORK_DUE = {
    "faults": 5,
    "writes": 5,
    "transactions": 30,
    "watched_keys": 50,
    "progress_seconds": 100,
    "losses": 200,
    "backups": 200,
    "points": 200,
    "builds": 200,
}
"""A field of `Summary`, and the number of seeds of which at least one must have such work."""


class Summary(NamedTuple):
    """The result of a seed."""

    seed: int
    fault: str
    virtual_seconds: float
    cpu_seconds: float
    operations: int
    answered: int
    writes: int
    """Acknowledged ones."""
    watched_keys: int
    faults: int
    losses: int
    serving_seconds: float
    equal_seconds: float
    transactions: int
    """Batches across slots that have committed."""
    backups: int
    points: Counter[str]
    """See `Points.counts`."""
    progress_seconds: list[float]
    """The time that each job of the liveness phase took."""
    builds: int = 0
    """Of tables and indexes."""


def plan_of(seed: int) -> Plan:
    """Return the plan of a seed with all optional parts that it draws."""
    plan = with_copies(seed, with_liveness(seed, draw_whole_plan(seed)))
    plan = with_points(seed, with_read_waits(seed, with_speeds(seed, plan)))
    return with_tables(seed, with_wrong_clock(seed, plan))


def run_seed(seed: int) -> Summary:
    """Run one seed and return its result."""
    began = time.process_time()
    plan = plan_of(seed)
    world, fault = run(seed, plan)
    if seed % AGAIN_SEEDS == 0 and (again := run(seed, plan)[0].trace) != world.trace:
        fault = f"not one run: its trace is {world.trace} and then {again}\n{fault}"
    events = world.history.events
    answered = sum(event.ended is not None for event in events)
    return Summary(
        seed,
        f"{fault}\n{world.plan}" if fault else "",
        world.universe.now,
        time.process_time() - began,
        len(events),
        answered,
        sum(bool(changes_of(event)) for event in events),
        sum(len(observer.copy) for observer in world.observers),
        world.chaos.count,
        world.chaos.losses,
        world.serving_seconds,
        world.equal_seconds,
        len(world.steps.committed),
        world.backups.checked,
        world.points.counts if world.points else Counter(),
        world.liveness.progress_seconds if world.liveness else [],
        world.tables.counts["builds"] if world.tables else 0,
    )


def run_seeds(seeds: range) -> list[Summary]:
    """Run several seeds in a worker."""
    quiet()
    return [run_seed(seed) for seed in seeds]


def missing_work(summaries: list[Summary]) -> list[str]:
    """Return the kinds of work that no seed has done, although chance cannot explain that."""
    return [
        name
        for name, seeds_min in WORK_DUE.items()
        if len(summaries) >= seeds_min and not any(getattr(one, name) for one in summaries)
    ]


def workers(jobs: int) -> ProcessPoolExecutor:
    """Return a pool that uses each process once.

    A run does not close its clients, and their finalizers keep the whole simulation in memory.
    """
    return ProcessPoolExecutor(jobs, max_tasks_per_child=1)


def quiet() -> None:
    """Silence the nodes' log, and collect garbage less often."""
    logging.getLogger("kvstore").setLevel(logging.CRITICAL)
    gc.set_threshold(200_000, 20, 100)
    if not gc.get_freeze_count():  # modules stay for ever
        gc.freeze()


def parse_seeds(text: str) -> range:
    """Parse ``7`` or ``0:1000``."""
    first, _, end = text.partition(":")
    return range(int(first), int(end) if end else int(first) + 1)


@click.command()
@click.argument("seeds", default="0:100")
@click.option("--jobs", default=2, show_default=True, help="Worker processes.")
@click.option("--shrink", is_flag=True, help="One seed: leave out what can be.")
@click.option("--log", type=click.Path(path_type=Path), help="One seed: write all that happened.")
def main(seeds: str, jobs: int, shrink: bool, log: Path | None) -> None:
    """Simulate whole clusters from SEEDS (``7`` or ``0:1000``) and check the invariants."""
    wanted = parse_seeds(seeds)
    if len(wanted) == 1:
        sys.exit(_show(wanted[0], shrink=shrink, log=log))
    began = time.perf_counter()
    summaries = _walk(wanted, jobs)
    bad = sorted(s for s in summaries if s.fault)
    for summary in bad:
        click.echo(f"\nseed {summary.seed}: {summary.fault}", err=True)
        log_name = f"seed-{summary.seed}.txt"
        click.echo(f"see it: make simulate SEEDS={summary.seed} SHRINK=1 LOG={log_name}", err=True)
    click.echo(_total(summaries, time.perf_counter() - began))
    if missing := missing_work(summaries):
        raise click.ClickException(f"the run proves too little: no seed had {', '.join(missing)}")
    sys.exit(bool(bad))


def _show(seed: int, *, shrink: bool, log: Path | None) -> int:
    """Run one seed and print its log."""
    quiet()
    world, fault = run(seed, plan_of(seed), logging=True)
    if fault and shrink:
        shrinker = Shrinker(seed, fault, world.plan)
        plan = shrinker.shrink()
        click.echo(
            f"after {shrinker.runs} runs: {len(plan.faults)} of {len(world.plan.faults)} faults, "
            f"{plan.chaos_seconds:.1f} of {world.plan.chaos_seconds:.1f} s"
        )
        world, fault = run(seed, plan, logging=True)
    if log is not None:
        log.write_text("\n".join(story(world, fault)) + "\n")
    click.echo(f"trace {world.trace}")
    click.echo(f"seed {seed}: {fault or 'all invariants hold'}")
    return bool(fault)


def _total(summaries: list[Summary], seconds: float) -> str:
    bad = sum(bool(s.fault) for s in summaries)
    virtual = sum(s.virtual_seconds for s in summaries)
    points = sum((s.points for s in summaries), Counter[str]())
    progress = [one for s in summaries for one in s.progress_seconds]
    cpu_s = sum(s.cpu_seconds for s in summaries)
    return (
        f"{len(summaries):,} seeds, {bad} violations; {sum(s.faults for s in summaries):,} faults, "
        f"{sum(s.losses for s in summaries):,} disks lost or rotten; "
        f"{sum(s.operations for s in summaries):,} operations, "
        f"{sum(s.answered for s in summaries):,} answered; "
        f"{sum(s.transactions for s in summaries):,} commits across slots in "
        f"{sum(s.transactions > 0 for s in summaries):,} seeds, "
        f"{sum(s.backups for s in summaries):,} backups, {points['points']:,} points "
        f"({points['failovers']:,} slots proven across a failover, "
        f"{points['unproven']:,} unproven); with lasting faults: {len(progress):,} jobs in "
        f"{sum(bool(s.progress_seconds) for s in summaries):,} seeds, done within "
        f"{max(progress, default=0):.1f} s; healed: served within "
        f"{max(s.serving_seconds for s in summaries):.1f} s, equal within "
        f"{max(s.equal_seconds for s in summaries):.1f} s; {virtual:,.0f} s simulated by "
        f"{cpu_s:,.0f} s of CPU ({virtual / cpu_s:.0f} x) in {seconds:,.0f} s"
    )


def _walk(wanted: range, jobs: int) -> list[Summary]:
    summaries: list[Summary] = []
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    with (
        Progress(*columns, TimeRemainingColumn(), disable=not sys.stderr.isatty()) as progress,
        workers(jobs) as pool,
    ):
        task = progress.add_task("seeds", total=len(wanted))
        chunks = [wanted[at : at + RUN_SEEDS] for at in range(0, len(wanted), RUN_SEEDS)]
        for done in as_completed([pool.submit(run_seeds, chunk) for chunk in chunks]):
            found = done.result()
            summaries += found
            progress.advance(task, len(found))
            for summary in found:
                if summary.fault:
                    progress.console.print(f"seed {summary.seed}: {summary.fault[:200]}")
    return summaries


if __name__ == "__main__":
    main()
