"""Jobs for Celery and RQ, which note their numbers: ``python many_jobs.py celery|rq COUNT``."""

import os
import sys
from pathlib import Path

from celery import Celery
from redis import Redis
from rq import Queue, SimpleWorker

URL = f"redis://127.0.0.1:{os.environ['REDIS_PORT']}/0"

app = Celery("many_jobs", broker=URL, backend=URL)


class Worker(SimpleWorker):
    """Stops only between jobs. RQ's own worker fails a job that it is just taking at SIGTERM."""

    def request_stop(self, signum, frame):
        self._stop_requested = True


def note(number):
    with Path("done").open("a") as file:
        file.write(f"{number}\n")
    return number


@app.task(name="note", bind=True)
def task(self, number):
    """At SIGTERM, Celery may put back a job that it has just done. It does so with Redis too.

    Only the first redelivery of a job is excused.
    """
    marker = Path(f"redelivered-{number}")
    if self.request.delivery_info["redelivered"] and not marker.exists():
        marker.touch()
        if str(number) in Path("done").read_text().split():
            return number
    return note(number)


if __name__ == "__main__":
    queue = Queue(connection=Redis.from_url(URL))
    for number in range(int(sys.argv[2])):
        if sys.argv[1] == "celery":
            task.delay(number).forget()
        else:
            queue.enqueue("many_jobs.note", number)
