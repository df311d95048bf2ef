"""Adds jobs for ever, works on them, and prints how many are done: python arq_jobs.py PORT

If a connection is lost between WATCH and EXEC, redis-py raises `WatchError` and does not try again,
whatever the server is. arq passes the error on, or takes it for a job that exists already. So this
program adds such a job again under the same id, and starts its worker again.
"""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

from arq import Retry, Worker, create_pool
from arq.connections import RedisSettings
from arq.jobs import Job, JobStatus
from redis import asyncio as redis
from redis.asyncio.retry import Retry as Retries
from redis.backoff import ConstantBackoff

SETTINGS = RedisSettings(
    port=int(sys.argv[1]),
    conn_retries=1_000,
    conn_retry_delay=0.1,
    retry_on_error=[redis.ConnectionError, ConnectionError],
    retry=Retries(ConstantBackoff(0.1), 1_000),
)


async def double(about, number):
    planned_tries = 2 if number % 4 == 2 else 1
    if about["job_try"] < planned_tries:
        raise Retry(defer=0.05)
    note(number, redeliveries=about["job_try"] - planned_tries)
    return 2 * number


def note(number, redeliveries):
    with Path(f"arq-{number}").open("a") as file:
        file.write(f"{redeliveries}\n")


async def add(pool, number):
    job = Job(str(number), pool)
    while await job.status() is JobStatus.not_found:
        with suppress(redis.WatchError):
            await pool.enqueue_job("double", number, _job_id=job.job_id, _defer_by=number % 2 / 20)
    return job


async def work():
    # A job whose worker lost its connection is delivered again 10 s after `job_timeout`.
    timeouts = {"poll_delay": 0.05, "job_timeout": 20}
    while True:
        worker = Worker([double], redis_settings=SETTINGS, handle_signals=False, **timeouts)
        with suppress(redis.WatchError, redis.ConnectionError):
            await worker.async_run()


async def produce():
    pool = await create_pool(SETTINGS)
    done = 0
    while True:
        numbers = range(done, done + 4)
        jobs = [await add(pool, number) for number in numbers]
        results = [await job.result(poll_delay=0.05) for job in jobs]
        assert results == [2 * number for number in numbers]
        done += 4
        sys.stdout.write(f"{done}\n")
        sys.stdout.flush()


async def main():
    await asyncio.gather(produce(), work())  # an error of the worker must end the program too


asyncio.run(main())
