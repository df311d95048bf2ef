"""The checker of histories, on known cases and compared with a simple second implementation."""

from collections.abc import Sequence
from itertools import permutations
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.simulation.checkers.linearizability import (
    NEVER,
    Action,
    Batch,
    Checker,
    Condition,
    Conflicted,
    Delete,
    Event,
    Get,
    Glimpse,
    Held,
    Incr,
    Mistyped,
    Put,
    Swap,
    Touch,
    groups_of,
    invented,
    step,
    torn_batches,
    written_twice,
)

OPEN = object()
SKEW = 1.0
"""Difference between clocks in seconds, where it matters."""


def history(*rows: tuple[Any, ...], key: str = "k") -> list[Event]:
    """Build a history from (begin, end, action, answer); an end of None leaves the operation
    open."""
    return [
        Event(f"c{at}", key, action, begin, float(begin), end, float("inf") if end is None else end)
        if answer is OPEN
        else Event(f"c{at}", key, action, begin, float(begin), end, float(end), answer)
        for at, (begin, end, action, answer) in enumerate(rows)
    ]


GOOD: dict[str, list[Event]] = {
    "nothing": [],
    "a put is read": history((1, 2, Put("a"), "v1"), (3, 4, Get(), ("a", "v1"))),
    "beside each other, either may be first": history(
        (1, 4, Put("a"), "v1"), (2, 5, Put("b"), "v2"), (6, 7, Get(), ("a", "v1"))
    ),
    "an open put may have happened": history((1, None, Put("a"), OPEN), (2, 3, Get(), ("a", "v1"))),
    "an open put may happen late": history(
        (1, None, Put("a"), OPEN), (2, 3, Get(), None), (4, 5, Get(), ("a", "v1"))
    ),
    "an open put may never happen": history((1, None, Put("a"), OPEN), (2, 3, Get(), None)),
    "increments add up": history(
        (1, 2, Incr(1), 1), (3, 4, Incr(10), 11), (5, 6, Get(), (11, "x"))
    ),
    "a conflict names what stands": history(
        (1, 2, Put("a"), "v1"), (3, 4, Put("b", Condition(absent=True)), Conflicted("v1"))
    ),
    "text is no number": history((1, 2, Put("a"), "v1"), (3, 4, Incr(1), Mistyped())),
    "a delete says whether there was anything": history(
        (1, 2, Delete(), False), (3, 4, Put("a"), "v1"), (5, 6, Delete(), True)
    ),
    "a delete of many does not say": history(
        (1, 2, Delete(), None), (3, 4, Put("a"), "v1"), (5, 6, Delete(), None), (7, 8, Get(), None)
    ),
    "an update replaces what it read": history(
        (1, 2, Swap(None, "a"), None), (3, 4, Swap("a", "b"), None), (5, 6, Get(), ("b", "v2"))
    ),
    "a record may be gone when its time is over": history(
        (1, 2, Put("a", None, 3.0), "v1"), (3, 4, Get(), ("a", "v1")), (7, 8, Get(), None)
    ),
    "a touch takes the time away": history(
        (1, 2, Put("a", None, 3.0), "v1"), (3, 4, Touch(None), True), (20, 21, Get(), ("a", "v2"))
    ),
}

BAD: dict[str, list[Event]] = {
    "a lost write": history((1, 2, Put("a"), "v1"), (3, 4, Get(), None)),
    "a stale read": history(
        (1, 2, Put("a"), "v1"), (3, 4, Put("b"), "v2"), (5, 6, Get(), ("a", "v1"))
    ),
    "two readers see it come and go": history(
        (1, 10, Put("a"), "v1"), (2, 3, Get(), ("a", "v1")), (4, 5, Get(), None)
    ),
    "an increment that counted twice": history((1, 2, Incr(1), 1), (3, 4, Get(), (2, "x"))),
    "an increment that was lost": history((1, 2, Incr(1), 1), (3, 4, Incr(1), 1)),
    "two winners of one condition": history(
        (1, 4, Put("a", Condition(absent=True)), "v1"),
        (2, 5, Put("b", Condition(absent=True)), "v2"),
    ),
    "a conflict about nothing": history((1, 2, Put("a", Condition(absent=True)), Conflicted("v9"))),
    "two updates of one state": history(
        (1, 2, Put("a"), "v1"), (3, 6, Swap("a", "b"), None), (4, 7, Swap("a", "c"), None)
    ),
    "a value of no write": history((1, 2, Get(), ("a", "v1"))),
    "a deleted key comes back": history(
        (1, 2, Put("a"), "v1"), (3, 4, Delete(), True), (5, 6, Get(), ("a", "v1"))
    ),
    "a record outlives its time": history(
        (1, 2, Put("a", None, 3.0), "v1"), (20, 21, Get(), ("a", "v1"))
    ),
    "a record dies before its time": history(
        (1, 2, Put("a", None, 30.0), "v1"), (3, 4, Get(), None)
    ),
    "another version than was acknowledged": history(
        (1, 2, Put("a"), "v1"), (3, 4, Get(), ("a", "v2"))
    ),
}


@pytest.mark.parametrize("name", GOOD)
def test_linearizable_histories_are_accepted(name: str) -> None:
    assert Checker(skew=0.5).is_linearizable(GOOD[name])


@pytest.mark.parametrize("name", BAD)
def test_other_histories_are_rejected(name: str) -> None:
    assert not Checker(skew=0.5).is_linearizable(BAD[name])


def test_a_refused_write_must_not_be_visible() -> None:
    events = history((1, None, Put("a"), OPEN), (2, 3, Get(), ("a", "v1")))
    assert Checker().is_linearizable(events)
    events[0].refused = True
    assert not Checker().is_linearizable(events)


def test_a_batch_is_one_moment() -> None:
    both = Batch((("a", Put(1)), ("b", Put(1))))
    batch = Event("c", "a", both, 1, 1.0, 10, 10.0, "v1")
    seen_a = Event("c", "a", Get(), 2, 2.0, 3, 3.0, (1, "v1"))
    unseen_b = Event("c", "b", Get(), 4, 4.0, 5, 5.0, None)
    assert Checker().is_linearizable([batch, seen_a])
    assert Checker().is_linearizable([batch, unseen_b])
    assert not Checker().is_linearizable([batch, seen_a, unseen_b])
    assert len(groups_of([batch, seen_a, unseen_b])) == 1


def test_write_skew_has_no_order() -> None:
    both_absent = (("a", None), ("b", None))
    first, second = (Batch(((key, Put(1)),), both_absent) for key in "ab")
    assert not Checker().is_linearizable(history((1, 3, first, None), (2, 4, second, None)))
    assert Checker().is_linearizable(history((1, 3, first, None), (2, 4, second, Conflicted(None))))


def test_a_batch_conflicts_only_if_a_condition_was_false_during_the_call() -> None:
    put, check = Batch((("a", Put(1)),)), Batch((), (("a", None), ("b", None)))
    assert Checker().is_linearizable(history((1, 4, check, Conflicted(None)), (2, 3, put, None)))
    assert not Checker().is_linearizable(
        history((1, 2, check, Conflicted(None)), (3, 4, put, None))
    )


def test_reads_of_a_transaction_are_of_one_moment() -> None:
    both, half = Batch((("a", Put(1)), ("b", Put(1)))), Batch((), (("a", 1), ("b", None)))
    assert not Checker().is_linearizable(history((1, 4, both, None), (2, 3, half, None)))


def test_a_snapshot_lacks_a_put_of_a_batch_only_after_a_later_write() -> None:
    both = Batch((("j", Put(1)), ("k", Put(1))))
    events = history((1, 2, Put(0), "v1"), (3, 4, both, None), (5, 6, Put(2), "v2"))
    for whole in ({"k": 0}, {"j": 1, "k": 1}, {"j": 1, "k": 2}):
        assert torn_batches(whole, events) == []
    for torn in ({"j": 1, "k": 0}, {"j": 1}, {"k": 1}):
        assert torn_batches(torn, events) == [events[1]]


def test_a_value_with_two_versions_was_written_twice() -> None:
    events = history((1, 2, Put("a"), None), (3, 4, Get(), ("a", "v1")), (5, 6, Get(), ("a", "v2")))
    assert (written_twice(events[:2]), written_twice(events)) == ([], [("k", "a")])


def test_an_eventual_read_may_be_old_but_not_false() -> None:
    events = history((1, 2, Put("a"), "v1"), (5, 6, Put("b"), "v2"), (7, None, Put("c"), OPEN))
    old, early, never = Glimpse(9, "k", "a"), Glimpse(4, "k", "b"), Glimpse(9, "k", "x")
    assert invented([old, early, never, Glimpse(9, "k", "c")], events) == [early, never]
    events[0].refused = True
    assert invented([old], events) == [old]


def test_keys_are_checked_apart() -> None:
    events = [*BAD["a lost write"], *history((1, 2, Put("a"), "v1"), key="other")]
    (fault,) = Checker().faults(events)
    assert {event.key for event in fault} == {"k"}


def brute_force(events: Sequence[Event]) -> bool:
    """Try every order of every subset of the open operations."""
    must = [event for event in events if event.ended is not None]
    maybe = [event for event in events if event.ended is None]
    for chosen in range(1 << len(maybe)):
        ops = must + [event for at, event in enumerate(maybe) if chosen >> at & 1]
        for order in permutations(ops):
            in_time = all(
                after.ended is None or before.began < after.ended
                for at, before in enumerate(order)
                for after in order[at + 1 :]
            )
            if in_time and _explains(order):
                return True
    return False


def _explains(order: Sequence[Event]) -> bool:
    states: list[dict[str, Held | None]] = [{}]
    for event in order:
        if isinstance(event.action, Batch):
            rows = {
                key: Held(write.value, event.answer) if isinstance(write, Put) else None
                for key, write in event.action.writes
            }
            states = [state | rows for state in states]
        else:
            states = [
                state | {event.key: after}
                for state in states
                for held in _fates(event, state.get(event.key))
                for after in step(event, event.action, held)
            ]
    return bool(states)


def _fates(event: Event, held: Held | None) -> list[Held | None]:
    """Return the states that are possible at a time, given the difference between clocks."""
    if held is None or held.expires == NEVER:
        return [held]
    there = event.began_at - SKEW <= held.latest
    gone = event.ended_at + SKEW >= held.expires
    return [held] * there + [None] * gone


ACTIONS: list[tuple[Action, list[Any]]] = [
    (Put("a"), ["v1", "v2"]),
    (Put("b", Condition(absent=True)), ["v3", Conflicted("v1"), Conflicted(None)]),
    (Put("c", Condition(version="v1")), ["v4", Conflicted("v2"), Conflicted(None)]),
    (Get(), [None, ("a", "v1"), ("a", "v2"), ("b", "v3"), ("c", "v4"), (1, None)]),
    (Incr(1), [1, 2, Mistyped()]),
    (Delete(), [True, False, None]),
    (Swap("a", "d"), [None]),
    (Put("a", None, 2.0), ["v1", "v7"]),
    (Put(1, None, 15.0), ["v8"]),
    (Touch(12.0), [True, False]),
    (Touch(None), [True, False]),
    (Batch((("k", Put("a")), ("l", Put("a")))), ["v1", "v5"]),
    (Batch((("k", Delete()), ("l", Put("b")))), ["v3", "v6"]),
]


@st.composite
def small_histories(draw: st.DrawFn) -> list[Event]:
    count = draw(st.integers(1, 5))
    moments = draw(st.permutations(range(2 * count)))
    events = []
    for at in range(count):
        begin, end = sorted(moments[2 * at : 2 * at + 2])
        action, answers = draw(st.sampled_from(ACTIONS))
        key = draw(st.sampled_from("kkl"))
        if draw(st.integers(0, 4)):
            answer = draw(st.sampled_from(answers))
            events.append(Event("c", key, action, begin, begin, end, end, answer))
        else:
            events.append(Event("c", key, action, begin, begin))
    return events


@given(small_histories())
@pytest.mark.long
def test_the_search_agrees_with_every_order_tried(events: list[Event]) -> None:
    assert Checker(SKEW).is_linearizable(events) == brute_force(events)


def obey(event: Event, version: str, state: dict[str, tuple[Any, str, float]], now: float) -> Any:
    """Apply an operation to a plain dictionary whose clock says ``now``."""
    for key in [key for key, (_, _, expires) in state.items() if expires <= now]:
        del state[key]
    held = state.get(event.key)
    match event.action:
        case Put(value, condition, ttl):
            if condition is not None and (held and held[1]) != condition.version:
                return Conflicted(held[1] if held else None)
            state[event.key] = value, version, now + (NEVER if ttl is None else ttl)
            return version
        case Incr(by):
            if held is not None and type(held[0]) is not int:
                return Mistyped()
            state[event.key] = (held[0] if held else 0) + by, version, held[2] if held else NEVER
            return state[event.key][0]
        case Touch(ttl):
            if held is not None:
                state[event.key] = held[0], version, now + (NEVER if ttl is None else ttl)
            return held is not None
        case Delete():
            return state.pop(event.key, None) is not None
        case Batch(writes):
            for key, write in writes:
                state.pop(key, None)
                if isinstance(write, Put):
                    state[key] = write.value, version, NEVER
            return version
        case _:
            return held and held[:2]


@given(st.data(), st.integers(2, 6))
def test_the_answers_of_a_dictionary_are_linearizable(data: st.DataObject, count: int) -> None:
    """With one answer changed there may be no order; then the search must agree with trying all."""
    actions = [action for action, _ in ACTIONS if not isinstance(action, Swap)]
    state: dict[str, tuple[Any, str, float]] = {}
    events = []
    for at in range(count):
        action, key = data.draw(st.sampled_from(actions)), data.draw(st.sampled_from("kkl"))
        begin, end = (
            10 * at + data.draw(st.integers(-15, 0)),
            10 * at + data.draw(st.integers(1, 15)),
        )
        event = Event("c", key, action, 20 * begin + at, begin, 20 * end + at, end)
        clock = 10 * at + data.draw(st.floats(-SKEW, SKEW))
        event.answer = obey(event, f"v{at}", state, clock)
        events.append(event)
    assert Checker(2 * SKEW).is_linearizable(events)
    wrong = data.draw(st.sampled_from(events))
    answers = next(answers for action, answers in ACTIONS if action == wrong.action)
    wrong.answer = data.draw(st.sampled_from(answers))
    assert Checker(SKEW).is_linearizable(events) == brute_force(events)
