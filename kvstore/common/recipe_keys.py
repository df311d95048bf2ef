"""The key layout of queues and locks, shared by the recipes, by nodes and by backups.

All keys of a queue begin with ``queue:{NAME}:``, and so share a slot. These belong to job number N:

===============  ==================================================================================
``job:N``        the value, until the job is done
``taken:N``      exists while no worker may take the job, and expires. A worker renews it while it
                 has the job. With a failed job or a delayed one it is a pause
``taken-tries:N``  how often the job was taken, unless it was only once and is done
``failed:N``     the value of a job in the dead-letter list
``error:N``      how often it was tried, and its last error
===============  ==================================================================================
"""

import re
from itertools import count
from typing import Final
from urllib.parse import quote

from kvstore.cluster.placement.slots import slot_of

QUEUE: Final = "queue:"
LOCK: Final = "lock:"
ELECTION: Final = "election:"
SEMAPHORE: Final = "semaphore:"
LINE: Final = "waiting:"
QUEUES: Final = f"{QUEUE}{{".encode()
FENCES: Final = b"fence:{"
"""The prefix of the keys that store fencing tokens."""

JOB: Final = "job"
TAKEN: Final = "taken"
TRIES: Final = "taken-tries"
FAILED: Final = "failed"
ERROR: Final = "error"
IDLE: Final = "idle-"
PLACE: Final = "place"
LAST: Final = "last"
DIGITS: Final = 20
"""Width to which job and place numbers are zero-padded, so that their keys sort in order."""

WAITER_PREFIXES: Final = (QUEUES, *map(str.encode, (f"{LINE}{{", LOCK, SEMAPHORE, ELECTION)))
"""The prefixes that `kvstore.recipes` watches while it waits for a job, a lock or the like."""


def _pattern(text: str) -> re.Pattern[bytes]:
    return re.compile(text.encode(), re.DOTALL)


_Q: Final = rf"({QUEUE}\{{.*\}}:)"
_N: Final = rf":(\d{{{DIGITS}}})"
JOB_KEY: Final = _pattern(f"{_Q}(?:{JOB}|{FAILED}){_N}")
"""The key of a job or a dead letter. The groups are the queue's prefix and the job's number."""
DEAD_LETTER_KEY: Final = _pattern(f"{_Q}(?:{FAILED}|{ERROR}){_N}")
MARK_KEY: Final = _pattern(f"{_Q}(?:(?:{TAKEN}|{TRIES}|{IDLE}{PLACE}){_N}|{IDLE}{LAST})")
LOCK_KEY: Final = _pattern(rf"{LOCK}|{ELECTION}|{SEMAPHORE}|{_Q}{TAKEN}{_N}\Z")
_COUNTER_END: Final = f"}}:{LAST}".encode()


def line_of(key: str) -> str:
    """Return the key prefix of the wait queue for the resource (such as a lock) stored at `key`.

    For ``service:web:1``, the prefix is ``waiting:{service:web:1}:``. The hash tag puts all entries
    of the queue in one slot. The leading ``waiting:`` keeps them out of scans for the resources
    themselves, such as a scan of ``service:web:``.
    """
    return f"{LINE}{{{quote(key, safe=': /')}}}:"


def fence_key_of(key: bytes, slot_count: int) -> bytes:
    """Return the key that stores the last fencing token of `key`.

    The returned key starts with ``fence:``, and has a hash tag, ``{...}``, that puts it in the same
    slot as `key`. The second example shows that this works even if `key` contains a brace.

    >>> fence_key_of(b"lock:nightly", 4096)
    b'fence:{lock:nightly}'
    >>> slot_of(fence_key_of(b"odd}name", 4096)) == slot_of(b"odd}name")
    True
    """
    if b"{" not in key and b"}" not in key:
        return FENCES + key + b"}"
    slot = slot_of(key, slot_count)
    tags = (b"%d" % number for number in count())
    return next(FENCES + tag + b"}" + key for tag in tags if slot_of(tag, slot_count) == slot)


def is_counter(key: bytes) -> bool:
    """Return whether a key is that of a fencing token or of a queue's counter."""
    return key.startswith(FENCES) or (key.startswith(QUEUES) and key.endswith(_COUNTER_END))


def lock_key_of(fence_key: bytes) -> bytes:
    """Return the key of the lock to which a fencing token belongs.

    >>> lock_key_of(b"fence:{leader}"), lock_key_of(b"fence:{0}lock:{7}")
    (b'leader', b'lock:{7}')
    """
    tag, _, rest = fence_key.removeprefix(FENCES).partition(b"}")
    return rest or tag
