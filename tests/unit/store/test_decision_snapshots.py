"""A snapshot is used only by a class that would compute the same state."""

import os
import subprocess
import sys
from collections import namedtuple
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from datetime import time as time_of_day
from enum import Enum
from functools import partial
from itertools import count
from typing import Annotated, Generic, NamedTuple, NewType, TypeVar
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from shoal.errors import BeginningRemoved
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.bank import ONE, Account, book, fill, saved_versions

T = TypeVar("T")
FORMS = ["dataclass", "slots", "struct", "array", "model"]


@pytest.fixture
async def store():
    return MemoryStore("main", FakeClock())


def record(form, name, fields, **members):
    """Return a class. Each field is a name, a type, and a default or a factory."""
    if form == "tuple":
        made = namedtuple(name, [each[0] for each in fields], defaults=[each[2] for each in fields])  # noqa: PYI024 - its fields vary
        made.__annotations__ = {each[0]: each[1] for each in fields}
        return made
    spec = {"struct": msgspec.field, "array": msgspec.field, "model": pydantic.Field}.get(form, field)
    fields = [
        (key, hint, spec(**{"default_factory" if callable(value) else "default": value}))
        for key, hint, value in fields
    ]
    if form == "model":
        base = type("Base", (), members)
        return pydantic.create_model(
            name, __base__=(pydantic.BaseModel, base), **{key: tuple(rest) for key, *rest in fields}
        )
    if form in {"struct", "array"}:
        return msgspec.defstruct(name, fields, namespace=members, array_like=form == "array")
    return make_dataclass(name, fields, namespace=members, slots=form == "slots")


def account(*fields, form="dataclass", **members):
    members = {"snapshot_revision": 1, "apply": Account.apply} | members
    return record(form, "Account", [("cents", int, 0), *fields], **members)


async def uses_the_snapshot(store, before, after):
    """Save a snapshot with one class, make it recognisable, and load with the other."""
    await book(store, 7, state=before)
    saved = await store.snapshots.load("a")
    marked = msgspec.Raw(saved.data_raw.replace(b"7", b"8", 1))
    await store.snapshots.save("a", saved.version, marked, saved.metadata)
    return {7: False, 8: True}[(await store.load("a", after)).cents]


async def test_retention_keeps_what_a_young_account_needs():
    clock = FakeClock()
    store = MemoryStore("main", clock)
    await store.retention.set("*", max_count=2)
    for _ in range(6):
        await book(store, 1)
        clock.advance(600_000)
    assert (await store.streams.read_page("a", None, 1)).begins_at == 1
    assert await store.load("a", Account) == Account(6)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("limit", [5, 0])
async def test_a_changed_default_computes_the_state_again(store, form, limit):
    before, after = (account(("limit", int, each), form=form) for each in (5, limit))
    assert await uses_the_snapshot(store, before, after) == (limit == 5)
    await book(store, 1, state=after)
    assert [each.data_as(after).limit for each in await store.snapshots.list("a")] == [limit]


def with_nested(form, hint=lambda line: list[line]):
    return lambda value: account(("lines", hint(record(form, "Line", [("count", int, value)])), list))


def with_generic_base(value):
    base = make_dataclass("Base", [("lines", list[T], field(default_factory=list))], bases=(Generic[T],))

    @dataclass
    class Own(base[record("dataclass", "Line", [("count", int, value)])], Account):
        pass

    return Own


def beside_the_date(value):
    terms = record("dataclass", "Terms", [("since", date, date.today), ("limit", int, 0)])
    return account(("terms", terms, lambda: terms(limit=value)))


def with_enum(value):
    return account(("colours", list[Enum("Colour", "RED BLUE" if value == 1 else "BLUE RED")], list))


CHANGES = {
    **{f"nested {form}": with_nested(form) for form in (*FORMS, "tuple")},
    "alias": with_nested("dataclass", lambda line: list[Annotated[NewType("Own", line) | None, "note"]]),
    "generic base": with_generic_base,
    "factory": lambda value: account(("limits", dict[str, list[int]], lambda: {"day": [value]})),
    "set": lambda value: account(("codes", set[int], lambda: {value})),
    "beside an id": lambda value: account(("terms", tuple[str, int], lambda: (uuid4().hex, value))),
    "beside the date": beside_the_date,
    "duration": lambda value: account(("term", timedelta, timedelta(value))),
    "hook": lambda value: account(
        ("limit", int, 0), __post_init__=lambda self: setattr(self, "limit", self.limit or value)
    ),
    "enum": with_enum,
}


@pytest.mark.parametrize("value", [1, 2])
@pytest.mark.parametrize("change", CHANGES)
async def test_defaults_count_wherever_they_stand(store, change, value):
    assert await uses_the_snapshot(store, CHANGES[change](1), CHANGES[change](value)) == (value == 1)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("factory", [lambda: uuid4().int, partial(next, count())], ids=["id", "counter"])
async def test_a_default_that_differs_from_call_to_call_changes_nothing(store, form, factory):
    before, after = (account(("stamp", int, factory), form=form) for _ in range(2))
    assert await uses_the_snapshot(store, before, after)


MOMENTS = {
    "datetime": lambda n: (datetime, datetime(2026, 1, n, tzinfo=UTC)),
    "date": lambda n: (date, date(2026, 1, n)),
    "time": lambda n: (time_of_day, time_of_day(n)),
    "uuid": lambda n: (UUID, UUID(int=n)),
    "factory": lambda n: (date, lambda: date(2026, 1, n)),
    "item": lambda n: (list[date], lambda: [date(2026, 1, n)]),
    "member": lambda n: (frozenset[UUID], frozenset([UUID(int=n)])),
    "key": lambda n: (dict[date, int], lambda: {date(2026, 1, n): 0}),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("moment", MOMENTS)
async def test_dates_times_and_uuids_do_not_count_as_defaults(store, caplog, form, moment):
    before, after = (account(("stamp", *MOMENTS[moment](n)), form=form) for n in (1, 2))
    assert await uses_the_snapshot(store, before, after)
    assert caplog.messages == []


async def test_a_date_from_a_hook_and_a_factory_that_needs_a_request_change_nothing(store):
    def release(day):
        line = record("dataclass", "Line", [("user", str, lambda: {}["no request"])])
        return account(
            ("lines", list[line], list),
            ("day", date | None, None),
            __post_init__=lambda self: setattr(self, "day", self.day or date(2026, 1, day)),
        )

    assert await uses_the_snapshot(store, release(1), release(2))


@pytest.mark.parametrize(
    ("after", "reason"),
    [
        (account(("stamp", int, 2)), "its defaults have changed"),
        (account(("stamp", int, 1), snapshot_revision=2), "the class is now Account/2"),
        (account(("other", int, 1)), "it was saved by Account/1(cents,stamp)"),
        (account(("stamp", int, 1), form="array"), "the order or the stored names"),
        (account(("stamp", str, 1)), "a field has changed its type"),
    ],
)
async def test_a_class_says_once_why_it_rejects_its_snapshots(store, caplog, after, reason):
    for stream_id in "ab":
        await store.decide(stream_id, account(("stamp", int, 1)), lambda _: [ONE])
    for stream_id in "aab":
        await store.load(stream_id, after)
    (message,) = caplog.messages
    assert reason in message


async def test_the_snapshot_of_another_class_is_no_reason_to_warn(store, caplog):
    await book(store, 1)
    other = record("dataclass", "Other", [("cents", int, 0)], snapshot_revision=1, apply=Account.apply)
    assert (await store.load("a", other)).cents == 1
    assert caplog.messages == []


@pytest.mark.slow
def test_every_process_describes_a_class_alike():
    program = """
from dataclasses import dataclass, field
from shoal.store.api.decisions.definitions import definition_of
@dataclass
class State:
    needed: object = object()
    tags: frozenset[str] = frozenset("abcdefg")
    roles: dict[str, set[str]] = field(default_factory=lambda: {key: set("uvwxyz") for key in set("hijklm")})
print(definition_of(State))
"""
    printed = {
        subprocess.check_output([sys.executable, "-c", program], env=os.environ | {"PYTHONHASHSEED": seed})
        for seed in "123"
    }
    assert len(printed) == 1


async def test_a_snapshot_that_alone_covers_removed_events_survives_changed_defaults(store):
    after = account(("limit", int, 0), upgrade=classmethod(lambda cls, _: cls(-1)))
    await fill(store, 3)
    await book(store, 1, state=account(("limit", int, 5)))
    await store.streams.scavenge("a", keep_versions=1)
    for cents in (4, 5):
        assert await store.load("a", after) == after(cents, 5)
        await book(store, 1, state=after)
    assert await saved_versions(store) == [3]


def reordered(form, order, **members):
    fields = [(name, int, 0) for name in order]
    if form == "top":
        return account(*fields, form="array", **members)
    if form == "renamed":
        pair = msgspec.defstruct("Pair", fields, rename={"x": order[0], "y": order[1]})
    elif form == "subclass":
        pair = type("Pair", (NamedTuple("Base", [(name, int) for name in order]),), {})
    else:
        pair = record(form, "Pair", fields)
    return account(("pairs", dict[str, pair | None], dict), **members)


@pytest.mark.parametrize("form", ["top", "array", "tuple", "subclass", "renamed"])
async def test_a_changed_layout_needs_the_events_or_an_upgrade(store, form):
    assert not await uses_the_snapshot(store, reordered(form, "xy"), reordered(form, "yx"))
    await fill(store, 1)
    await store.streams.scavenge("a", keep_versions=1)
    assert (await store.load("a", reordered(form, "xy"))).cents == 9
    with pytest.raises(BeginningRemoved, match="upgrade"):
        await store.load("a", reordered(form, "yx"))
    converting = reordered(form, "yx", upgrade=classmethod(lambda cls, _: cls(100)))
    assert (await store.load("a", converting)).cents == 101


@pytest.mark.parametrize("form", ["dataclass", "struct", "model"])
async def test_the_order_of_fields_that_are_stored_by_name_does_not_count(store, form):
    assert await uses_the_snapshot(store, reordered(form, "xy"), reordered(form, "yx"))


async def test_a_snapshot_with_only_a_kind_stays_valid(store):
    await book(store, 1, state=reordered("top", "xy"))
    kind = (await store.snapshots.load("a")).metadata["$kind"]
    assert kind == "Account/1(cents,x,y)"
    await store.snapshots.save("a", 0, [9, 0, 0], {"$kind": kind})
    assert (await store.load("a", reordered("top", "xy"))).cents == 9


async def test_a_class_that_cannot_be_saved_is_logged_once_for_all_streams(store, caplog):
    state = type("Plain", (), {"snapshot_revision": 1, "apply": lambda *_: None})
    for stream_id in "abc":
        await store.decide(stream_id, state, lambda _: [ONE])
    assert len(caplog.messages) == 1
