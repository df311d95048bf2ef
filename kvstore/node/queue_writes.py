"""Recognises the writes that workers need to drain a job queue.

A backlog of jobs can fill the disks, and a worker cannot delete a job without first marking it as
taken. So full nodes accept these writes (`replication.space`). They are recognised by their keys,
which `kvstore.common.recipe_keys` defines, because workers send nothing else that tells them apart.

None of them adds a job. A *mark* is small and expires: a job's lease or pause, its number of
attempts, or an idle worker's place in the line. A *dead letter* replaces a job that exists.
"""

from typing import Final

from kvstore.cluster.operations import Put, Write
from kvstore.cluster.replication.space import WorkerWrites
from kvstore.cluster.replication.store import Store
from kvstore.common.recipe_keys import DEAD_LETTER_KEY, JOB, MARK_KEY

MARK_BYTES_MAX: Final = 4_096
"""Maximum value size of a worker's mark on a job. The largest mark is a pause, which holds 1,000
characters of an error."""


def is_worker_key(key: bytes) -> bool:
    """Return whether this is a key that the workers of a job queue write.

    Such a key holds either temporary state, such as a job's lease, or a dead-lettered job.
    """
    return bool(MARK_KEY.fullmatch(key) or DEAD_LETTER_KEY.fullmatch(key))


def is_worker_write(write: Write, prefix: bytes, store: Store) -> bool:
    """Return whether the workers of a job queue need this write in order to finish jobs.

    Such writes are accepted even if the disk is full, so that the queue can be emptied. There are
    two kinds: a small value with a TTL, such as a job's lease, and the dead-letter record of a job
    that still exists.
    """
    if type(write) is not Put:
        return False
    if letter := DEAD_LETTER_KEY.fullmatch(write.key):
        return store.read(prefix + letter[1] + f"{JOB}:".encode() + letter[2]) is not None
    is_temporary = write.ttl_ms > 0 and len(write.value) <= MARK_BYTES_MAX
    return is_temporary and MARK_KEY.fullmatch(write.key) is not None


WORKER_WRITES: Final = WorkerWrites(has_key=is_worker_key, has_write=is_worker_write)
