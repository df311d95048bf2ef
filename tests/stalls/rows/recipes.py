"""Rows of programs that wait for each other: locks, elections and queues."""

import time
from functools import partial

import kvstore
from kvstore import recipes
from tests.stalls.cells import in_threads, light_row, sleep_until
from tests.stalls.network import Machine
from tests.stalls.processes import start

NAMES = 6
"""So many locks or queues that each node is likely to lead one."""

LOST_WORKERS = 32
NEW_WORKERS = 4


def take_turns(make_resource, cell):
    """Two holders pass each resource back and forth. If idle, one holds it and the other waits."""

    def work(number):
        resource = make_resource(kvstore.connect(cell.url), f"{cell.name}:{number}")
        while True:
            with cell.reporting_errors(), resource:
                cell.progress_of(number, among=NAMES)
                cell.pause(1)
            time.sleep(0.1)

    in_threads(work, [*range(NAMES)] * 2)


def election(db, name):
    return recipes.election(db, name, "candidate")


def take_jobs(cell, queue, on_job):
    while True:
        with cell.reporting_errors(), queue.take():
            on_job()
        time.sleep(0.1)


def put_jobs(cell, db):
    for number in range(NAMES):
        recipes.queue(db, f"{cell.name}:{number}").put("job")


def queue_workers(cell):
    def work(number):
        queue = recipes.queue(kvstore.connect(cell.url), f"{cell.name}:{number}")
        take_jobs(cell, queue, lambda: cell.progress_of(number, among=NAMES))

    in_threads(work, range(NAMES))


def put_job(cell, db):
    recipes.queue(db, cell.name).put("job")


def replaced_workers(cell):
    """Many workers wait on the failing machine. After the fault, a few start on another one."""

    def run_workers(count):
        db = kvstore.connect(cell.url)
        queues = [recipes.queue(db, cell.name) for _ in range(count)]
        in_threads(lambda queue: take_jobs(cell, queue, cell.progress), queues)

    start(Machine.N3, cell.log, run_workers, LOST_WORKERS)
    sleep_until(1)
    run_workers(NEW_WORKERS)


ROWS = [
    light_row("locks", partial(take_turns, recipes.lock)),
    light_row("elections", partial(take_turns, election)),
    light_row("queues", queue_workers, put_jobs),
    light_row("queue, workers on n3", replaced_workers, put_job, can_be_busy=False),
]
