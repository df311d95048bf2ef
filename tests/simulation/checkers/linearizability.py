"""Check that a history is linearizable, by the search of Wing and Gong with Lowe's memory.

A history contains for each operation when it began, when its answer came, and the answer. It is
linearizable (Herlihy and Wing, 1990) if each operation can be given one moment between these two
times so that a plain dictionary, applying the operations in that order, gives the same answers.
Operations on different keys are independent (locality), so the keys are checked separately, unless
an atomic batch connects them. A transaction is one operation on all its keys, so a linearizable
history is strictly serializable.

An operation without an answer may take effect at any moment after it began, or never. A *refused*
operation ("nothing was written") must not take effect, so it is left out of the search; if it did,
no order explains what others saw. Exactly-once and durability need no checkers of their own,
because a lost or repeated increment, or a lost acknowledged write, has no order either.

Only expiry depends on clocks. A record with a time to live may be gone as soon as the fastest clock
says so, and must be gone when the slowest does, unless a node does not know the time (rule 50).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Any, NamedTuple

NEVER = float("inf")
STEPS_MAX = 300_000
"""Search steps after which a history counts as undecided: the worst case is exponential."""


class Undecided(Exception):
    """The search grew too large."""


class Held(NamedTuple):
    """What a key holds: its value, the version if a result named it, and its expiry."""

    value: Any
    version: str | None
    expires: float = NEVER
    latest: float = NEVER


class Condition(NamedTuple):
    """The condition of a write: ``absent``, or a version."""

    absent: bool = False
    version: str | None = None


class Put(NamedTuple):
    """Replace the value (answer: the version)."""

    value: Any
    condition: Condition | None = None
    ttl: float | None = None


class Swap(NamedTuple):
    """Replace the value if it is ``before``, and keep its expiry (answer: None)."""

    before: Any
    value: Any


class Delete(NamedTuple):
    """Remove the key (answer: whether it existed; None if that was not said)."""

    condition: Condition | None = None


class Incr(NamedTuple):
    """Add to the value (answer: the sum)."""

    by: int


class Touch(NamedTuple):
    """Set the expiry of an existing key (answer: whether it exists)."""

    ttl: float | None


class Get(NamedTuple):
    """Read the key (answer: None, or (value, version), or (value, None) if no version was said)."""


class Batch(NamedTuple):
    """Several writes at once (answer: their version; None if the keys are in several slots)."""

    writes: tuple[tuple[str, Put | Delete], ...]
    reads: tuple[tuple[str, Any], ...] = ()
    """The value that each key must have at that moment; None if it must be absent. No value is
    written twice, so a value also stands for its version."""


Action = Put | Swap | Delete | Incr | Touch | Get | Batch


class Conflicted(NamedTuple):
    """The answer to a condition that was not met: the present version, None if the key is
    absent."""

    current: str | None


class Mistyped(NamedTuple):
    """The answer to an increment of a value that is not an integer."""


@dataclass(slots=True)
class Event:
    """An operation as its client saw it. Times are in seconds; orders are unique numbers."""

    client: str
    key: str
    """The key; for a batch, the first of its keys."""
    action: Action
    began: int
    began_at: float
    ended: int | None = None
    ended_at: float = NEVER
    answer: Any = None
    refused: bool = False
    label: str = field(default="", compare=False)

    @property
    def keys(self) -> tuple[str, ...]:
        """All keys of the operation."""
        if isinstance(self.action, Batch):
            return tuple(dict.fromkeys(key for key, _ in (*self.action.writes, *self.action.reads)))
        return (self.key,)

    @property
    def values(self) -> dict[str, Any]:
        """Return what it writes, by key; nothing for an increment, whose sum depends on others."""
        match self.action:
            case Put(value) | Swap(_, value):
                return {self.key: value}
            case Batch(writes):
                return {key: write.value for key, write in writes if isinstance(write, Put)}
            case _:
                return {}

    def __str__(self) -> str:
        end = "?" if self.ended is None else f"{self.ended_at:.6f}"
        answer = "open" if self.ended is None else repr(self.answer)
        return f"{self.began_at:.6f}-{end} {self.client} {self.key} {self.action} -> {answer}"


State = tuple[Held | None, ...]


class Checker:
    """Checks histories.

    Args:
        skew: Largest difference between clocks in seconds, plus the length of a clock tick.
        may_be_late: Whether a node may not have known the time during an operation.
    """

    def __init__(
        self, skew: float = 0.0, may_be_late: Callable[[Event], bool] = lambda _: False
    ) -> None:
        self.skew = skew
        self.may_be_late = may_be_late

    def faults(self, events: Sequence[Event]) -> list[list[Event]]:
        """Return the groups of operations that have no explanation.

        Raises:
            Undecided: a group is too large to decide.
        """
        return [group for group in groups_of(events) if not self.is_linearizable(group)]

    def is_linearizable(self, events: Sequence[Event]) -> bool:
        """Whether the operations of one object have a valid order."""
        ops = sorted((e for e in events if not e.refused), key=lambda e: e.began)
        keys = sorted({key for op in ops for key in op.keys})
        index = {key: at for at, key in enumerate(keys)}
        must = sum(1 << i for i, op in enumerate(ops) if op.ended is not None)
        ends = [NEVER if op.ended is None else float(op.ended) for op in ops]
        by_end = sorted(range(len(ops)), key=lambda i: ends[i])
        begin: State = (None,) * len(keys)
        reached: dict[tuple[int, State], list[int]] = {}
        steps_count = 0
        stack: list[tuple[int, State]] = [(0, begin)]
        while stack:
            taken, state = stack.pop()
            if taken & must == must:
                return True
            limit = next(ends[i] for i in by_end if not taken >> i & 1)
            steps = []
            for i, op in enumerate(ops):
                if op.began > limit:
                    break
                if taken >> i & 1:
                    continue
                for after in self._after(op, state, index):
                    then = taken | 1 << i
                    if not _is_dominated(reached, then & must, then & ~must, after):
                        steps.append((ends[i], (then, after)))
            steps_count += len(steps)
            if steps_count > STEPS_MAX:
                raise Undecided(f"{len(ops)} operations on {', '.join(keys)}")
            steps.sort(key=lambda pair: pair[0], reverse=True)  # first the one that ended first
            stack += [step for _, step in steps]
        return False

    def _after(self, op: Event, state: State, index: dict[str, int]) -> Iterator[State]:
        """Return every state that the operation may leave if its answer can be right."""
        if isinstance(op.action, Batch):
            yield from self._after_batch(op, op.action, state, index)
            return
        at = index[op.key]
        for held in self._live(op, state[at]):
            for after in step(op, op.action, held):
                yield (*state[:at], after, *state[at + 1 :])

    def _after_batch(
        self, op: Event, batch: Batch, state: State, index: dict[str, int]
    ) -> Iterator[State]:
        places = [index[key] for key, _ in batch.reads]
        for found in product(*(self._live(op, state[at]) for at in places)):
            rows = list(state)
            for at, held in zip(places, found, strict=True):
                rows[at] = held
            values = [None if held is None else held.value for held in found]
            is_met = values == [value for _, value in batch.reads]
            if is_met and not isinstance(op.answer, Conflicted | Mistyped):
                for key, write in batch.writes:
                    rows[index[key]] = None if isinstance(write, Delete) else _put(op, write)
                yield tuple(rows)
            elif not is_met and (op.ended is None or isinstance(op.answer, Conflicted)):
                yield tuple(rows)

    def _live(self, op: Event, held: Held | None) -> list[Held | None]:
        """Return what the key may hold at the moment of the operation."""
        if held is None or held.expires == NEVER:
            return [held]
        if op.began_at > held.latest + self.skew and not self.may_be_late(op):
            return [None]
        if op.ended_at < held.expires - self.skew:
            return [held]
        return [held, None]


def _is_dominated(
    reached: dict[tuple[int, State], list[int]], settled: int, opened: int, state: State
) -> bool:
    """Whether a state that can do at least as much was visited before; if not, note this one. It
    keeps histories with many open operations feasible."""
    others = reached.setdefault((settled, state), [])
    if any(other & opened == other for other in others):
        return True
    others[:] = [other for other in others if other & opened != opened]
    others.append(opened)
    return False


def step(op: Event, action: Action, held: Held | None) -> Iterator[Held | None]:
    """Return what a single key may hold after the operation, if its answer can be right."""
    match action:
        case Get():
            if op.ended is None or read_agrees(op.answer, held):
                yield held
        case Incr(by):
            yield from _after_incr(op, by, held)
        case Put(_, condition, _) | Delete(condition):
            for meets in verdicts(condition, held):
                if not meets:
                    yield from _after_conflict(op, held)
                elif isinstance(action, Put):
                    if not isinstance(op.answer, Conflicted):
                        yield _put(op, action)
                elif op.answer is None or op.answer is (held is not None):
                    yield None
        case Swap(before, value):
            if read_agrees(None if before is None else (before, None), held):
                expiry = () if held is None else (held.expires, held.latest)
                yield Held(value, None, *expiry)
        case Touch(ttl):
            yield from _after_touch(op, ttl, held)
        case Batch():
            raise AssertionError("a batch has several keys")


def _after_conflict(op: Event, held: Held | None) -> Iterator[Held | None]:
    """The condition is not met: nothing changes, if the client was told so."""
    if op.ended is None or (isinstance(op.answer, Conflicted) and current_agrees(op.answer, held)):
        yield held


def _after_touch(op: Event, ttl: float | None, held: Held | None) -> Iterator[Held | None]:
    if op.ended is not None and op.answer is not (held is not None):
        return
    yield None if held is None else Held(held.value, None, *_expiry(op, ttl))


def _after_incr(op: Event, by: int, held: Held | None) -> Iterator[Held | None]:
    if held is None:
        number, expires, latest = by, NEVER, NEVER
    elif type(held.value) is int:
        number, expires, latest = held.value + by, held.expires, held.latest
    else:
        if op.ended is None or isinstance(op.answer, Mistyped):
            yield held
        return
    if op.ended is None or op.answer == number:
        yield Held(number, None, expires, latest)


def _put(op: Event, put: Put) -> Held:
    """Return what a put leaves; its answer or that of its batch names the version."""
    return Held(put.value, _version(op), *_expiry(op, put.ttl))


def _version(op: Event) -> str | None:
    return None if op.ended is None else op.answer


def _expiry(op: Event, ttl: float | None) -> tuple[float, float]:
    """Earliest and latest expiry: the primary reads its clock at some moment during the
    operation."""
    return (NEVER, NEVER) if ttl is None else (op.began_at + ttl, op.ended_at + ttl)


def read_agrees(answer: Any, held: Held | None) -> bool:
    """Whether a read may have seen this."""
    if held is None or answer is None:
        return held is None and answer is None
    value, version = answer
    same = type(value) is type(held.value) and value == held.value
    return bool(same and (version is None or held.version in (None, version)))


def verdicts(condition: Condition | None, held: Held | None) -> tuple[bool, ...]:
    """Whether the condition is met; both, if the present version is unknown."""
    if condition is None:
        return (True,)
    if condition.absent:
        return (held is None,)
    if held is None:
        return (False,)
    if held.version is None:
        return (True, False)
    return (held.version == condition.version,)


def current_agrees(answer: Conflicted, held: Held | None) -> bool:
    """Whether a conflict names the present version."""
    if held is None:
        return answer.current is None
    return answer.current is not None and held.version in (None, answer.current)


class Glimpse(NamedTuple):
    """A value that an eventual read returned."""

    ended: int
    key: str
    value: Any


def invented(glimpses: Sequence[Glimpse], events: Sequence[Event]) -> list[Glimpse]:
    """Return eventual reads of values that no client can have written by then."""
    writes = {
        (key, value): event.began
        for event in reversed(events)
        if not event.refused
        for key, value in event.values.items()
    }
    return [
        glimpse
        for glimpse in glimpses
        if isinstance(glimpse.value, str)  # a number is the sum of many increments
        and writes.get((glimpse.key, glimpse.value), NEVER) > glimpse.ended
    ]


def written_twice(events: Sequence[Event]) -> list[tuple[str, str]]:
    """Return the keys and values that were read with two versions.

    A batch across slots returns no version, so the search for an order could miss its repetition.
    """
    versions: dict[tuple[str, str], set[str]] = {}
    for event in events:
        match event.action, event.answer:
            case Get(), (str(value), str(version)):
                versions.setdefault((event.key, value), set()).add(version)
    return [written for written, seen in versions.items() if len(seen) > 1]


def torn_batches(state: Mapping[str, Any], events: Sequence[Event]) -> list[Event]:
    """Return the batches of which a snapshot has one put, and lacks another one.

    A put may be missing only if a write that did not end before the batch began explains that.
    """

    def is_explained(key: str, batch: Event) -> bool:
        later = (e for e in events if not e.refused and (e.ended is None or e.ended > batch.began))
        return any(_may_leave(event, key, state.get(key)) for event in later)

    return [
        event
        for event in events
        if isinstance(event.action, Batch)
        and any(state.get(key) == value for key, value in event.values.items())
        and not all(is_explained(key, event) for key in event.values)
    ]


def _may_leave(event: Event, key: str, value: Any) -> bool:
    """Whether a put, a delete or a batch may leave this value in a key; None stands for absent."""
    writes = event.action.writes if isinstance(event.action, Batch) else [(event.key, event.action)]
    write = dict(writes).get(key)
    if isinstance(write, Put):
        return bool(write.value == value or (value is None and write.ttl is not None))
    return isinstance(write, Delete) and value is None


def groups_of(events: Sequence[Event]) -> list[list[Event]]:
    """Group the operations by key, and by keys that batches connect."""
    leader: dict[str, str] = {}

    def find(key: str) -> str:
        leader.setdefault(key, key)
        while leader[key] != key:
            leader[key] = key = leader[leader[key]]
        return key

    for event in events:
        first, *others = event.keys
        root = find(first)
        for key in others:
            leader[find(key)] = root
    groups: dict[str, list[Event]] = {}
    for event in events:
        groups.setdefault(find(event.key), []).append(event)
    return list(groups.values())
