"""What the page of recipes promises beyond its printed output. The tests call the functions of the page's own text."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from random import Random
from threading import Barrier
from types import ModuleType

import pytest

import shoal.sync
from shoal import ANY_VERSION, EventFilter, NewEvent
from shoal.errors import BeginningRemoved, StreamTombstoned
from shoal.projections import Projection, sqlite
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.e2e.test_manual import PYTHON, TITLED, activated
from tests.support.erasure import holders
from tests.support.processes.shoald import running
from tests.support.waiting import equal_to, eventually_sync

pytestmark = pytest.mark.slow

NOON_S = 1_800_000_000
DUE_S = NOON_S + 15 * 60
ADDRESS = "ada@example.org"


@pytest.fixture
def recipe(tmp_path, monkeypatch):
    """Returns a function that imports the recipe which defines a name, without the lines that demonstrate it."""
    monkeypatch.chdir(tmp_path)

    def load(name):
        (text,) = [block.text for block in (*PYTHON, TITLED["scrub"]) if f"def {name}(" in block.text]
        module = ModuleType(f"recipe_{name}")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(text.partition("\nwith shoal")[0], vars(module))  # noqa: S102 - the manual's own text
        return module

    return load


@pytest.fixture
def store():
    with shoal.sync.Store(lambda: MemoryStore("main", FakeClock())) as store:
        yield store


@pytest.fixture
def clients(tmp_path):
    """Four clients of one node. Unlike the threads of one client, they do not take turns."""
    with running(tmp_path, "node") as (node,), ExitStack() as stack:
        yield [stack.enter_context(shoal.sync.connect(node.url)) for _ in range(4)]


def at_once(*calls):
    barrier = Barrier(len(calls))

    def run(call):
        barrier.wait()
        return call()

    with ThreadPoolExecutor(len(calls)) as pool:
        return [*pool.map(run, calls)]


class Overtaken:
    """A store whose first decision is overtaken: `rival` runs after the state was read, and before the append."""

    def __init__(self, store, rival):
        self._store = store
        self._rivals = [rival]

    def __getattr__(self, name):
        return getattr(self._store, name)

    def decide(self, stream, state, decision, **options):
        def overtaken(loaded):
            if self._rivals:
                self._rivals.pop()()
            return decision(loaded)

        return self._store.decide(stream, state, overtaken, **options)


def order(store, name, at_s=NOON_S):
    store.streams.append(name, ANY_VERSION, [NewEvent("ordered", {}, occurred_at=at_s * 1_000_000)])


def steps(store, name):
    return [event.event_type for event in store.streams.read(name)]


def test_an_order_is_cancelled_at_its_deadline_and_not_before(recipe, store):
    order(store, "order-1")
    store.streams.append("order-1", ANY_VERSION, [NewEvent("gift_wrapped", {})])
    recipe("cancel_overdue").cancel_overdue(store, DUE_S - 1)
    assert steps(store, "order-1") == ["ordered", "gift_wrapped"]
    for _restart in range(2):
        recipe("cancel_overdue").cancel_overdue(store, DUE_S)
        assert steps(store, "order-1") == ["ordered", "gift_wrapped", "cancelled"]


def test_a_payment_that_overtakes_the_cancellation_counts(recipe, store):
    shop = recipe("cancel_overdue")
    order(store, "order-1")
    shop.cancel_overdue(Overtaken(store, lambda: shop.settle(store, "order-1", "paid")), DUE_S)
    assert steps(store, "order-1") == ["ordered", "paid"]


def test_a_payment_that_the_cancellation_overtakes_is_refused(recipe, store):
    shop = recipe("cancel_overdue")
    order(store, "order-1")
    late = Overtaken(store, lambda: shop.cancel_overdue(store, DUE_S))
    assert shop.settle(late, "order-1", "paid") == "cancelled"
    assert steps(store, "order-1") == ["ordered", "cancelled"]


def test_each_order_has_one_outcome_when_two_loops_race_with_two_payers(recipe, clients):
    shop = recipe("cancel_overdue")
    first, second, third, fourth = clients
    for number in range(40):
        name = f"order-{number}"
        order(first, name)
        shop.cancel_overdue(first, NOON_S)
        *_, told, told_again = at_once(
            lambda: shop.cancel_overdue(first, DUE_S),
            lambda: shop.cancel_overdue(second, DUE_S),
            partial(shop.settle, third, name, "paid"),
            partial(shop.settle, fourth, name, "paid"),
        )
        assert steps(first, name) == ["ordered", told] == ["ordered", told_again]


def test_thousands_of_waiting_orders_hold_up_no_order_and_are_all_cancelled_later(recipe, store):
    shop = recipe("cancel_overdue")
    waiting = [f"order-{number}" for number in range(2_000)]
    for name in waiting:
        order(store, name, NOON_S + 60)
    order(store, "order-due")

    def cancelled():
        page = store.streams.read_events(EventFilter(types=("cancelled",)), count=None)
        return sorted(event.stream_id for event in page.events)

    shop.cancel_overdue(store, DUE_S)
    assert cancelled() == ["order-due"]
    shop.cancel_overdue(store, DUE_S + 60)
    assert cancelled() == sorted([*waiting, "order-due"])


@pytest.mark.parametrize("hard", [False, True])
def test_a_deleted_order_stops_neither_the_loop_nor_a_rebuild(recipe, store, hard):
    shop = recipe("cancel_overdue")
    for name in ("order-1", "order-2"):
        order(store, name)
    shop.cancel_overdue(store, NOON_S)
    store.streams.delete("order-1", hard=hard)
    shop.cancel_overdue(store, DUE_S)
    assert steps(store, "order-2") == ["ordered", "cancelled"]
    assert not store.streams.exists("order-1")
    store.project(replace(shop.unpaid, revision=2))


def test_a_claim_that_is_overtaken_does_not_get_the_address(recipe, store):
    register = recipe("register").register
    late = Overtaken(store, lambda: register(store, "person-1", ADDRESS))
    assert not register(late, "person-2", f" {ADDRESS.upper()}")
    assert not store.streams.exists("person-2")
    assert register(store, "person-2", "bob@example.org")


def test_one_of_four_simultaneous_claims_wins_also_after_each_erasure(recipe, clients):
    register, erase = recipe("register").register, recipe("erase").erase
    for turn in range(20):
        people = {f"person-{turn}-{number}": client for number, client in enumerate(clients)}
        told = at_once(*(partial(register, client, person, ADDRESS) for person, client in people.items()))
        (winner,) = [person for person, has_it in zip(people, told, strict=True) if has_it]
        assert [person for person in people if clients[0].streams.exists(person)] == [winner]
        erase(clients[0], winner)


def test_a_repeated_claim_stores_nothing_and_an_erased_person_cannot_claim_again(recipe, store):
    register = recipe("register").register
    assert register(store, "person-1", ADDRESS)
    assert register(store, "person-1", ADDRESS)
    assert len(store.streams.read("person-1")) == 1
    recipe("erase").erase(store, "person-1")
    with pytest.raises(StreamTombstoned):
        register(store, "person-1", ADDRESS)
    assert register(store, "person-2", ADDRESS)


def test_no_file_and_no_export_has_an_erased_address(recipe, tmp_path):
    register = recipe("register").register
    with running(tmp_path / "board", "node") as (node,), shoal.sync.connect(node.url) as store:

        def copies(export):
            command = ["shoal", "export", export, "--url", node.url]
            subprocess.run(command, check=True, env=activated(), capture_output=True)
            return holders(tmp_path, ADDRESS)

        assert register(store, "person-1", ADDRESS)
        assert not register(store, "person-2", ADDRESS)
        assert {"./before.jsonl"} < set(copies("before.jsonl"))
        recipe("erase").erase(store, "person-1")
        eventually_sync(lambda: holders(node.data_dir, ADDRESS), equal_to([]))
        assert copies("after.jsonl") == ["./before.jsonl"]
        assert register(store, "person-2", ADDRESS)


def test_what_an_erasure_leaves_cannot_be_computed_from_the_address(recipe, store):
    """The tag stays, and would confirm a guess that could reproduce it."""
    site = recipe("register")

    def claim(person):
        assert site.register(store, person, ADDRESS)
        (event,) = store.streams.read(person)
        store.streams.delete(person, hard=True)
        return event

    first = claim("person-1")
    site.SECRET = b"the secret of somebody who guesses"
    guessed = claim("person-2")
    assert not set(first.tags) & set(guessed.tags)


def people_in(path, **options):
    """A projection that copies names, as the page describes it."""

    def reset(database):
        database.execute("DROP TABLE IF EXISTS people")
        database.execute("CREATE TABLE people (id TEXT PRIMARY KEY, name TEXT)")
        database.execute("CREATE INDEX by_name ON people (name)")

    def apply(database, event):
        database.execute("PRAGMA secure_delete = OFF")  # SQLite's own default, which Debian changes
        if event.event_type == "named":
            database.execute("INSERT INTO people VALUES (?, ?)", (event.stream_id, event.data["name"]))
        else:
            database.execute("DELETE FROM people WHERE id = ?", (event.data["person"],))

    selection = EventFilter(types=("named", "erased"))
    return Projection("people", selection, transaction=sqlite(path), reset=reset, apply=apply, **options)


def name(store, person, text):
    store.streams.append(person, ANY_VERSION, [NewEvent("named", {"name": text})])


def test_no_file_of_a_projection_has_a_name_after_the_scrub(recipe, store, tmp_path):
    people = people_in("people.db")
    for number in Random(1).sample(range(300), 300):
        name(store, f"person-{number}", f"{'Kept' if number % 3 else 'Erased'} Name {number}")
    store.project(people)
    erase = recipe("erase").erase
    for number in range(0, 300, 3):
        erase(store, f"person-{number}")
    assert holders(tmp_path, "Erased Name")
    recipe("scrub").scrub(store, people, "people.db")
    assert holders(tmp_path, "Erased Name") == []
    name(store, "person-300", "Later Name")
    store.project(people)
    with people.transaction() as database:
        assert database.execute("SELECT count(*) FROM people").fetchone() == (201,)


def test_the_scrub_fails_while_a_reader_keeps_the_name_in_the_files(recipe, store, tmp_path):
    people = people_in("people.db")
    scrub = recipe("scrub").scrub
    name(store, "person-1", "Ada Lovelace")
    store.project(people)
    with closing(sqlite3.connect("people.db")) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM people").fetchall()
        recipe("erase").erase(store, "person-1")
        with pytest.raises(TimeoutError):
            scrub(store, people, "people.db")
    assert holders(tmp_path, "Lovelace")
    scrub(store, people, "people.db")
    assert holders(tmp_path, "Lovelace") == []


def test_only_a_projection_that_may_forget_people_is_rebuilt_after_an_erasure(recipe, store):
    forgetting, strict = people_in("forgetting.db", may_forget="person-*"), people_in("strict.db")
    name(store, "person-1", "Ada Lovelace")
    name(store, "person-2", "Bob Noyce")
    store.project(forgetting)
    store.project(strict)
    recipe("erase").erase(store, "person-1")
    with pytest.raises(BeginningRemoved):
        store.project(replace(strict, revision=2))
    store.project(replace(forgetting, revision=2))
    with forgetting.transaction() as database:
        assert database.execute("SELECT name FROM people").fetchall() == [("Bob Noyce",)]
