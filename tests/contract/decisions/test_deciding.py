"""`load` and `decide` give the right state or an error, on every kind of store."""

import asyncio
from dataclasses import dataclass
from uuid import UUID

import pytest

from shoal import ANY_VERSION, NewEvent, Query, QueryItem
from shoal.errors import BeginningRemoved, InvalidRequest, StreamTombstoned, WrongExpectedVersion
from tests.support.bank import (
    ONE,
    Account,
    Booked,
    OverdrawnError,
    book,
    counting_account,
    fill,
    saved_versions,
)

BANK = Query((QueryItem(tags=("bank",)),))


@pytest.mark.parametrize("query", [None, BANK], ids=["stream", "query"])
async def test_simultaneous_withdrawals_never_overdraw(store, query):
    await fill(store, 110)
    calls = (book(store, -30, stream_id=f"s{n}" if query else "a", query=query) for n in range(5))
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert sorted(type(each).__name__ for each in results) == ["Appended"] * 3 + ["OverdrawnError"] * 2
    assert await store.load(query or "a", Account) == Account(20)


@pytest.mark.parametrize("command_id", ["x", UUID(int=7), 7])
@pytest.mark.parametrize("query", [None, BANK], ids=["stream", "query"])
async def test_a_repeated_command_is_not_decided_again(store, command_id, query):
    first = await store.decide("a", Account, lambda _: [ONE] * 3, command_id=command_id, query=query)
    assert not (await book(store, 1, f"{command_id}#1")).duplicate
    again = await book(store, -100, command_id, query=query)
    assert (again.duplicate, again.first_version, again, again.position) == (True, 0, 2, first.position)


@dataclass
class LastEvent:
    event_id: str = ""
    position: int = 0

    def apply(self, event):
        self.event_id = event.event_id
        self.position = event.position


@pytest.mark.parametrize("state", [Account, LastEvent], ids=["with snapshots", "without snapshots"])
async def test_the_decision_of_a_repeated_command_is_never_called(store, state):
    decided = []
    for name in ("first", "first", "second", "first", "second"):
        await store.decide("a", state, lambda _, name=name: decided.append(name) or [ONE], command_id=name)
    assert decided == ["first", "second"]


async def test_a_decision_sees_the_stored_id_and_position_of_an_event_and_no_provisional_ones(store):
    for _ in range(3):
        await store.streams.append("other", ANY_VERSION, [ONE] * 5)
        await store.decide("a", LastEvent, lambda last: [NewEvent("Linked", [last.event_id, last.position])])
    *earlier, _ = stored = await store.streams.read("a")
    assert [each.data for each in stored[1:]] == [[each.event_id, each.position] for each in earlier]


@pytest.mark.parametrize("later", [0, 1])
async def test_a_command_is_recognised_at_and_before_the_first_snapshot(store, later):
    await store.decide("a", Account, lambda _: [ONE], command_id="first")
    await store.snapshots.delete("a")
    await store.streams.append("a", 0, [ONE] * later)
    await book(store, 1)
    assert await saved_versions(store) == [later]
    assert (await book(store, -999, "first")).duplicate


async def test_the_stream_and_version_of_a_cause_identify_its_command(store):
    for customer in ("ada", "bob"):
        await book(store, 1, "cash-1", stream_id=customer)
    for event in await store.streams.read_all() * 2:
        await book(store, 50, f"{event.stream_id}@{event.version}", stream_id="fees")
    assert await store.load("fees", Account) == Account(100)


async def test_a_command_that_races_with_itself_is_stored_once_whatever_it_decides(store):
    results = await asyncio.gather(*(book(store, cents, "x") for cents in (1, 2, 3)))
    assert sorted(each.duplicate for each in results) == [False, True, True]
    assert await store.streams.get_version("a") == 0


async def test_a_command_is_recognised_behind_a_snapshot_and_after_its_removal(store):
    await book(store, 5, "first")
    await fill(store, 200)
    await book(store, 1)
    assert (await book(store, -999, "first")).duplicate
    await store.streams.scavenge("a", keep_versions=1)
    assert (await book(store, 5, "first")).duplicate
    assert await store.load("a", Account) == Account(206)


async def test_a_decision_may_change_its_state_and_outlive_a_delete(store):
    await fill(store, 3)
    seen = []

    async def decision(account):
        seen.append(account.cents)
        account.cents = 1_000
        if len(seen) == 2:
            await store.streams.delete("a")
        if len(seen) < 3:
            await fill(store, 1)
        return [ONE]

    await store.decide("a", Account, decision)
    assert seen == [3, 4, 1]


async def test_endless_conflicts_end_with_the_conflict(store):
    async def overtaken(_):
        await fill(store, 1)
        return [ONE]

    with pytest.raises(WrongExpectedVersion):
        await store.decide("a", Account, overtaken, timeout_ms=20)


async def test_nothing_is_stored_for_a_refusal_a_mistake_or_an_empty_decision(store):
    with pytest.raises(OverdrawnError):
        await book(store, -1)
    for unreadable in (
        NewEvent("Booked", Booked(0.5)),
        NewEvent("Booked", {"euro": 1}),
        NewEvent("Booked", Booked(1), Booked(0.5)),
    ):
        with pytest.raises(InvalidRequest, match="cents"):
            await store.decide("a", Account, lambda _, event=unreadable: [ONE, event])
    for wrong in (None, ONE, [NewEvent("Booked", Booked(1), event_id="own")]):
        with pytest.raises(TypeError):
            await store.decide("a", Account, lambda _, result=wrong: result, command_id="x")
    with pytest.raises(TypeError, match="must be a class"):
        await store.load("a", Account())
    assert await store.decide("a", Account, lambda _: []) == -1
    assert not await store.streams.exists("a")


async def test_an_erased_stream_has_no_state(store):
    await store.streams.delete("a", hard=True)
    with pytest.raises(StreamTombstoned):
        await store.load("a", Account)


async def test_a_snapshot_replaces_its_predecessor_and_serves_only_its_kind(store):
    for expected in ([199], [400]):
        await fill(store, 200)
        await store.decide("a", Account, lambda _: [NewEvent("Booked", {"cents": 0})])
        assert await saved_versions(store) == expected
    assert (await store.aggregate("a", at=400)).state == {"cents": 1}
    assert (await store.load("a", counting_account())).count == 402
    await store.snapshots.save("a", 401, {"cents": 0})
    await store.streams.scavenge("a", keep_versions=1)
    assert await store.load("a", Account) == Account(400)


async def test_another_snapshot_of_the_same_version_is_not_replaced(store):
    await fill(store, 200)
    await store.snapshots.save("a", 199, {"mine": True})
    await book(store, 1)
    await book(store, 1)
    assert [each.data for each in await store.snapshots.list("a")] == [{"mine": True}, {"cents": 201}]


async def test_a_changed_class_converts_its_snapshot_after_a_removal(store):
    await fill(store, 200)
    await book(store, 1)
    await store.snapshots.save("a", 200, {"cents": 1}, {"$kind": "LastBooking/1(cents)"})
    await store.streams.scavenge("a", keep_versions=1)
    with pytest.raises(BeginningRemoved, match="upgrade"):
        await book(store, 1, state=counting_account())
    for _ in range(2):
        await book(store, 1, state=counting_account(upgrades=True))
    assert vars(await store.load("a", counting_account())) == {"cents": 203, "count": 203}


@pytest.mark.parametrize("query", [None, BANK], ids=["stream", "query"])
async def test_a_partial_state_must_be_asked_for_and_is_never_saved(store, query):
    await fill(store, 210)
    await store.snapshots.save("a", 100, {"cents": 1}, {"$kind": "aggregate"})
    await store.streams.scavenge("a", before_version=5, require_snapshot=False)
    await book(store, 1, query=query, allow_removed=True)
    assert await store.load(query or "a", Account, allow_removed=True) == Account(206)
    for state in (Account, counting_account(upgrades=True)):
        with pytest.raises(BeginningRemoved, match="allow_removed"):
            await book(store, 1, query=query, state=state)
    assert await store.load(Query((QueryItem(tags=("other",)),)), Account) == Account()
