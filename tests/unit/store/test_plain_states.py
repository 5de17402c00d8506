"""The states of a plain class share no lists, dictionaries or sets."""

import threading
from abc import ABC
from collections import defaultdict
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import pytest

from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.bank import ONE, Account, book, saved_versions

Shared = ClassVar


class Pair(NamedTuple):
    left: list[int]


@pytest.fixture
async def store():
    return MemoryStore("main", FakeClock())


def cart(*bases, meta=type, **members):
    defaults = {"items": [], "apply": lambda self, event: self.items.append(event.version)}
    return meta("Cart", bases, defaults | members)


class Configuring(type):
    def __call__(cls):
        return super().__call__("shop")


@pytest.mark.parametrize(
    "state",
    [
        cart(),
        cart(ABC),
        cart(__slots__=()),
        cart(__annotations__={"items": "list[OnlyForTheTypeChecker]"}),
        cart(cart(__annotations__={"items": ClassVar[list]}), __annotations__={"items": list}),
        cart(meta=Configuring, __init__=lambda _self, _shop: None),
        cart(__setattr__=None),
        cart(Account, snapshot_revision=None),
        type("Heir", (cart(),), {}),
        dataclass(type("Heir", (cart(),), {})),
    ],
    ids=["plain", "abc", "slots", "text", "redeclared", "meta", "frozen", "undecorated", "heir", "dataclass"],
)
async def test_each_cart_has_its_own_items(store, state):
    await store.decide("a", state, lambda _: [ONE])
    loaded = [await store.load(each, state) for each in "ab"]
    assert ([each.items for each in loaded], state.items) == ([[0], []], [])
    assert isinstance(loaded[0], state)


async def test_nested_containers_are_copied_before_the_constructor_runs(store):
    class Cart:
        shelves = defaultdict(list, top=[{1}])  # noqa: RUF012 - the trap under test
        top = shelves["top"]
        pair = Pair([])

        def __init__(self):
            self.top[0].add(2)

        def apply(self, _):
            self.pair.left.append(self.shelves["new"])

    await store.decide("a", Cart, lambda _: [ONE])
    loaded = await store.load("a", Cart)
    assert (loaded.shelves, loaded.pair) == ({"top": [{1, 2}], "new": []}, ([[]],))
    assert (Cart.shelves, Cart.pair) == ({"top": [{1}]}, ([],))


@pytest.mark.parametrize("hint", [ClassVar, ClassVar[list[int]], "typing.ClassVar[Unknown]", "Shared[list]"])
async def test_a_class_var_stays_shared_also_if_an_heir_assigns_it(store, hint):
    base = cart(__annotations__={"items": hint}, __module__=__name__)
    for state in (base, cart(base)):
        assert (await store.load("a", state)).items is state.items


async def test_markers_and_what_cannot_be_copied_stay_the_same_objects(store):
    settings = type("Settings", (dict,), {"__getattr__": dict.__getitem__})()
    kept = [threading.Lock(), threading, object(), settings]
    state = cart(items=[*kept])

    def decision(loaded):
        assert loaded.items == kept
        return [ONE]

    await store.decide("a", state, decision)
    assert ((await store.load("a", state)).items, state.items) == ([*kept, 0], kept)


async def test_a_class_with_slots_that_forbids_subclasses_is_not_refused(store):
    state = cart(__slots__=(), __init_subclass__=None)
    assert type(await store.load("a", state)) is state


async def test_an_inherited_table_prevents_no_snapshot_and_is_copied_after_one(store):
    @dataclass
    class Priced(Account, type("Prices", (), {"prices": {"tea": 3}})):
        pass

    await book(store, 1, state=Priced)
    assert await saved_versions(store) == [0]
    assert (await store.load("a", Priced)).prices is not Priced.prices
