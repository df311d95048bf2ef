"""A client that watches, and a check of what it must have heard in the end.

An observer keeps a copy of every key from the events of a watch, as `docs/use/watch.md` shows it.
Now and then it stops and continues with its token, like a program that is restarted. In the end

- it heard each operation of a slot at most once, and in order; a "reset" of the slot starts anew;
- it heard each acknowledged change that began after the watch and after the slot's last reset: each
  written value, and each deletion of a key that existed according to the operation's answer or
  reads. A "superseded" event stands for one change of its key;
- its copy equals the content of the cluster.

No event is demanded for other deletions, `touch`, expiry, and operations that are not passed to
`Observer.missed`. It gets the history, and in the simulation also the bank's transfers.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable
from math import inf
from typing import Any

from kvstore.client.watch.watch import WatchEvent
from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import KVError
from tests.simulation.checkers.linearizability import (
    Batch,
    Conflicted,
    Delete,
    Event,
    Incr,
    Mistyped,
)
from tests.simulation.runtime.machines import Caller
from tests.simulation.runtime.process_loop import Violation

AGAIN_S = 0.2


def changes_of(event: Event) -> dict[str, str]:
    """Describe the watch event that an operation has certainly caused, for each key."""
    if event.ended is None or isinstance(event.answer, Conflicted | Mistyped):
        return {}
    if isinstance(event.action, Delete) and event.answer:
        return {event.key: "delete"}
    values = {event.key: event.answer} if isinstance(event.action, Incr) else event.values
    changes = {key: f"put {value!r}" for key, value in values.items()}
    if isinstance(event.action, Batch):
        before = dict(event.action.reads)
        for key, write in event.action.writes:
            if isinstance(write, Delete) and before.get(key) is not None:
                changes[key] = "delete"
    return changes


class Observer:
    """One watch of all keys, kept alive through all faults.

    Args:
        caller: The client.
        slot_count: Slots of the cluster.
        stop_chance: Probability after each event to stop and continue with the token.
    """

    def __init__(self, caller: Caller, slot_count: int, stop_chance: float = 0.01) -> None:
        self.stop_chance = stop_chance
        self.stops_left = inf
        """How often it may still stop by chance."""
        self._client = caller.client
        self._rng = caller.rng
        self._slot_count = slot_count
        self.copy: dict[Any, Any] = {}
        self.resets: set[int] = set()
        """Slots for which a gap was announced."""
        self.began_at: float | None = None
        """When the first watch had started."""
        self.errors: list[KVError] = []
        """The errors that ended a watch or kept it from starting. It tries again after each."""
        self._versions: defaultdict[Any, dict[str, str]] = defaultdict(dict)
        """Key -> version -> the event, as in `changes_of`."""
        self._keys_since_reset: defaultdict[int, set[Any]] = defaultdict(set)
        self._last: dict[int, tuple[int, ...]] = {}
        self._keys_of_last: dict[int, set[Any]] = {}
        """Slot -> the keys for which its last operation was delivered."""
        self._reset_at: dict[int, float] = {}
        self._process = caller.process

    def start(self) -> None:
        """Watch until the simulation ends."""
        self._process.spawn(self._run()).add_done_callback(lambda task: task.result())

    async def _run(self) -> None:
        token: str | None = None
        while True:
            try:
                watch = self._client.watch("", resume=token)
                async with watch:
                    self.began_at = self._process.time() if self.began_at is None else self.began_at
                    token = watch.token  # the watch may fail before its first event
                    async for event in watch:
                        self._take(event)
                        token = watch.token
                        if self._rng.random() < self.stop_chance and self.stops_left:
                            self.stops_left -= 1
                            break
            except KVError as error:
                self._note_error(error)
            await asyncio.sleep(AGAIN_S * self._rng.random())

    def _note_error(self, error: KVError) -> None:
        self.errors.append(error)

    def describe_errors(self) -> str:
        """Return the number of errors and the last one, for the report of missed events."""
        if not self.errors:
            return "the watch raised no error"
        last = self.errors[-1]
        return f"the watch raised {len(self.errors)} errors, last {type(last).__name__}: {last}"

    def _take(self, event: WatchEvent) -> None:
        if event.type == "reset":
            self.copy = {key: value for key, value in self.copy.items() if not event.covers(key)}
            self.resets |= event.slots
            for slot in event.slots:
                self._last.pop(slot, None)
                self._keys_since_reset.pop(slot, None)
                self._reset_at[slot] = self._process.time()
            return
        self._check_order(event)
        change = f"put {event.value!r}" if event.type == "put" else event.type
        self._versions[event.key][event.version] = change
        match event.type:
            case "put":
                self.copy[event.key] = event.value
            case "delete":
                self.copy.pop(event.key, None)
            case "superseded":
                pass
            case _:
                raise AssertionError(event.type)

    def _check_order(self, event: WatchEvent) -> None:
        slot = self._slot_of(event.key)
        if slot in self.resets and event.key not in self._keys_since_reset[slot]:
            self._keys_since_reset[slot].add(event.key)
            return  # the current values that follow a reset have no order
        order = tuple(int(part, 16) for part in event.version.split("."))[:3]
        last = self._last.get(slot, ())
        if order > last:
            self._last[slot] = order
            self._keys_of_last[slot] = set()
        if order < last or event.key in self._keys_of_last[slot]:
            raise Violation(f"watch: {event.key!r} {event.version} after {last} of its slot")
        self._keys_of_last[slot].add(event.key)

    def has(self, key: str) -> bool:
        """Whether a watch has delivered a value of this key."""
        return key in self.copy

    def missed(self, events: Iterable[Event]) -> list[str]:
        """Return acknowledged writes that it should have heard of and did not."""
        if self.began_at is None:
            return ["the watch has never begun"]
        missed = []
        due: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for event in events:
            for key, change in changes_of(event).items():
                if event.began_at > self._reset_at.get(self._slot_of(key), self.began_at):
                    due[key][change] += 1
                    if isinstance(event.answer, str) and event.answer not in self._versions[key]:
                        missed.append(f"{key} {event.answer}")
        for key, changes in due.items():
            heard = Counter(self._versions[key].values())
            unheard = changes - heard
            if unheard.total() > heard["superseded"]:
                missed.append(f"{key}: no event for {', '.join(unheard)}")
        return missed

    def _slot_of(self, key: str) -> int:
        return slot_of(key.encode(), self._slot_count)

    def differences(self, state: dict[str, Any]) -> list[str]:
        """Return the differences between its copy and the cluster, for keys that it must know."""
        due = (key for key in state if self._versions[key] or self._slot_of(key) in self.resets)
        return [
            f"{key}: heard {self.copy.get(key)!r}, stored {state.get(key)!r}"
            for key in sorted({*self.copy, *due})
            if self.copy.get(key) != state.get(key)
        ]
