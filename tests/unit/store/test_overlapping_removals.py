"""Tests that a call which overlaps a removal returns what it would have returned before or after that removal.

Each call is interrupted before and after each of its queries, by each kind of change. The expected results come from
an undisturbed store, so the test knows nothing about how a call divides its work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

import pytest

from shoal.errors import BeginningRemoved, ConditionFailed, ShoalError
from shoal.model.machine.commands import Append, CutStream, ProposedEvent, Write
from shoal.model.machine.removed_positions import Removed
from shoal.raft.log import Kind
from shoal.raft.messages import Entry
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import (
    ANY_VERSION,
    CaughtUp,
    Condition,
    Event,
    EventFilter,
    Limits,
    NewEvent,
    Query,
    QueryItem,
    StreamWrite,
)

Step = Callable[[MemoryStore], Awaitable[Any]]
EVENTS = 6
LONG_AGO, FAR_AHEAD = "2001-01-01T00:00:00Z", "2099-01-01T00:00:00Z"
FIRST_EVENT = Query((QueryItem(tags=("number:0",)),))


def numbered(numbers: range) -> list[NewEvent]:
    """Return events whose sum shows which of them were added up."""
    return [
        NewEvent("e", {"bit": 2**n, "sum": {"$sum": 2**n}}, {"correlation_id": "c"}, tags=[f"number:{n}"])
        for n in numbers
    ]


@dataclass
class Versions:
    seen: list[int] = field(default_factory=list)

    def apply(self, event: Event) -> None:
        self.seen.append(event.version)


# -- changes ---------------------------------------------------------------------------------------


async def commit(store: MemoryStore) -> None:
    """Let SQLite commit all changes, and remove the rows of removed events."""
    store._context.sequencer.decider.flush()


def cut(before_version: int) -> Step:
    return lambda store: store.streams.scavenge("s", before_version=before_version, require_snapshot=False)


async def delete(store: MemoryStore) -> None:
    await store.streams.delete("s")


async def erase(store: MemoryStore) -> None:
    await store.streams.delete("s", hard=True)


async def append(store: MemoryStore) -> None:
    await store.streams.append("s", ANY_VERSION, numbered(range(EVENTS, EVENTS + 2)))


async def snapshot(store: MemoryStore) -> None:
    await store.snapshots.save("s", EVENTS - 1, {"bit": 2 ** (EVENTS - 1), "sum": {"$sum": 2**EVENTS - 1}})


async def retain(store: MemoryStore) -> None:
    await store.retention.set("s", max_count=2)
    await store.retention.enforce()


CHANGES: dict[str, Sequence[Step]] = {
    "a cut": [cut(1)],
    "a committed cut": [cut(1), commit],
    "a committed cut of several pages": [cut(5), commit],
    "a cut behind a new snapshot": [snapshot, cut(5), commit],
    "retention": [retain, commit],
    "a delete": [delete],
    "a committed delete": [delete, commit],
    "a hard delete": [erase, commit],
    "a new beginning": [delete, append],
    "a committed new beginning": [delete, append, commit],
}

# -- calls -----------------------------------------------------------------------------------------


def page(start: int | None, direction: Any, **when: Any) -> Step:
    async def call(store: MemoryStore) -> object:
        found = await store.streams.read_page("s", start, EVENTS, direction, **when)
        return [each.version for each in found.events], found.version, found.next, found.begins_at

    return call


def read(direction: Any) -> Step:
    async def call(store: MemoryStore) -> object:
        return [
            each.version for each in await store.streams.read("s", None, None, direction, allow_removed=True)
        ]

    return call


async def condition(store: MemoryStore) -> object:
    try:
        await store.streams.append_many(
            [StreamWrite("other", ANY_VERSION, [NewEvent("other", {})])], Condition(FIRST_EVENT)
        )
    except ConditionFailed:
        return "refused"
    return "accepted"


CALLS: dict[str, Step] = {
    "a page": page(None, "forward"),
    "a backward page": page(2, "backward"),
    "a page by time": page(None, "forward", since=LONG_AGO),
    "a backward page by time": page(2, "backward", since=LONG_AGO),
    "a read": read("forward"),
    "a backward read": read("backward"),
    "a load": lambda store: store.load("s", Versions),
    "an aggregate": lambda store: store.aggregate("s"),
    "a right fold": lambda store: store.aggregate("s", fold="right"),
    "an aggregate up to a time": lambda store: store.aggregate("s", until=FAR_AHEAD),
    "a series": lambda store: store.series("s", "bit"),
    "a list": lambda store: store.streams.list_streams(prefix="s"),
    "a condition": condition,
}


# -- interleavings ---------------------------------------------------------------------------------


async def filled(committed: int) -> MemoryStore:
    """Return a store whose stream has its first events in SQLite and the others in memory. A page has two events."""
    store = MemoryStore("main", FakeClock(), Limits(page_events=2))
    await store.descriptions.index()  # A series would otherwise begin with dozens of queries for them.
    if committed:
        await store.streams.append("s", ANY_VERSION, numbered(range(committed)))
        await commit(store)
    if committed < EVENTS:
        await store.streams.append("s", ANY_VERSION, numbered(range(committed, EVENTS)))
    return store


async def outcome(call: Step, store: MemoryStore) -> object:
    try:
        return await call(store)
    except ShoalError as error:
        return type(error)


def interrupt(store: MemoryStore, moment: int, steps: Sequence[Step]) -> list[Step]:
    """Take `steps` at one moment: 0 is before the first query, 1 after it, and so on. Return those not yet taken."""
    database: Any = store._context.reader
    run = database.run
    moments = count()
    left = [*steps]

    async def pass_moment() -> None:
        if next(moments) == moment:
            while left:
                await left.pop(0)(store)

    async def interrupted(*arguments: Any, **options: Any) -> Any:
        await pass_moment()
        found = await run(*arguments, **options)
        await pass_moment()
        return found

    database.run = database.run_on_writer = interrupted
    return left


@pytest.mark.sampled
@pytest.mark.parametrize("call", CALLS)
async def test_a_call_sees_one_moment_of_the_store(call: str) -> None:
    for committed in (3, EVENTS):
        for change, steps in CHANGES.items():
            possible = []
            for taken in range(len(steps) + 1):
                store = await filled(committed)
                for step in steps[:taken]:
                    await step(store)
                possible.append(await outcome(CALLS[call], store))
            for moment in count():
                store = await filled(committed)
                left = interrupt(store, moment, steps)
                found = await outcome(CALLS[call], store)
                if left:
                    break
                assert found in possible, f"{change} at moment {moment}, with {committed} events in SQLite"


@pytest.mark.sampled
@pytest.mark.parametrize("committed", [EVENTS, 3, 0])
@pytest.mark.parametrize("stream_id", [None, "s"])
async def test_a_tail_skips_no_event_that_stays_readable(stream_id: str | None, committed: int) -> None:
    for change, steps in {**CHANGES, "a commit": [commit, append]}.items():
        if erase in steps:
            continue
        for moment in count():
            store = await filled(committed)
            left = interrupt(store, moment, steps)
            got = []
            async with store.streams.tail(EventFilter(["e"]), 0, stream_id, allow_removed=True) as tail:
                while not isinstance(item := await anext(tail), CaughtUp):
                    got.append(item.position)
            if left:
                break
            readable = await store.streams.read_by_event_types(["e"], None, allow_removed=True)
            due = {each.position for each in readable if each.position <= item.position}
            assert due <= {*got}, f"{change} at moment {moment}"
            assert got == sorted({*got})


@pytest.mark.sampled
@pytest.mark.parametrize("committed", [EVENTS, 3, 0])
@pytest.mark.parametrize("stream_id", [None, "s"])
async def test_a_tail_that_continues_misses_no_event_without_raising(stream_id, committed) -> None:
    endings = set()
    for change, steps in CHANGES.items():
        if delete in steps or erase in steps:
            continue
        for moment in count():
            store = await filled(committed)
            left = interrupt(store, moment, steps)
            got = []
            try:
                async with store.streams.tail(EventFilter(["e"]), 1, stream_id) as tail:
                    while not isinstance(item := await anext(tail), CaughtUp):
                        got.append(item.position)
            except BeginningRemoved:
                endings.add("raised")
                assert change not in {"a cut", "a committed cut"}, "only the first event was removed"
                assert got == [*range(2, 2 + len(got))], f"{change} at moment {moment}"
            else:
                endings.add("whole")
                assert got == [*range(2, EVENTS + 1)], f"{change} at moment {moment}"
            if left:
                break
    assert "whole" in endings
    assert "raised" in endings or not committed


async def test_a_removed_match_refuses_an_append_although_a_later_match_is_deleted_meanwhile() -> None:
    store = await filled(EVENTS)
    await store.streams.append("later", ANY_VERSION, numbered(range(1)))
    await cut(1)(store)
    await commit(store)
    left = interrupt(store, 1, [lambda store: store.streams.delete("later")])
    assert (await condition(store), left) == ("refused", [])


async def test_a_follower_that_has_committed_more_decides_a_condition_beside_a_cut_like_the_leader() -> None:
    leader, follower = MemoryStore("main", FakeClock()), MemoryStore("main", FakeClock())
    context = leader._context
    log: Any = context.leadership
    propose = log.propose
    payloads = []

    def record(payload: bytes, *more: Any, **options: Any) -> None:
        payloads.append(payload)
        propose(payload, *more, **options)

    log.propose = record
    await leader.streams.append("a", ANY_VERSION, [NewEvent("x", {}), NewEvent("last", {})])
    await leader.streams.append("b", ANY_VERSION, [NewEvent("z", {}, tags=["y"]), NewEvent("last", {})])
    await context.submit(CutStream("main", "a", 1, Removed(1, {"x": 1})), "a", 1)
    # Only the two cuts together make it possible that a removed event had this type and this tag.
    doubtful = Condition(Query((QueryItem(("x",), ("y",)),)))
    cutting = context.submit(CutStream("main", "b", 1, Removed(3, {"z": 3}, {"y": 3})), "b", 1)
    event = ProposedEvent("id", False, "e", b"1")
    with pytest.raises(ConditionFailed):
        await context.submit(Append("main", [Write("c", ANY_VERSION, [event])], doubtful), "c", 1)
    await cutting

    sequencer = follower._context.sequencer
    # A follower expects the result of a fetch in a later turn of the event loop.
    database: Any = follower._context.reader
    fetch = database.fetch
    database.fetch = lambda needs, done: fetch(needs, partial(asyncio.get_running_loop().call_soon, done))
    for index, payload in enumerate(payloads, 1):
        sequencer.take([Entry(index, 1, int(Kind.NORMAL), payload)])
        await sequencer.wait_applied(index, 60_000)
        await commit(follower)
    assert follower.head == leader.head
