"""Dataclasses and Structs are read back as they were appended, in every kind of store."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import msgspec
import pytest

from shoal import ANY_VERSION, NO_STREAM, NewEvent, StreamWrite
from shoal.errors import InvalidRequest
from shoal.store.api import Store


class Method(Enum):
    CARD = "card"


class Line(msgspec.Struct):
    price: Decimal


@dataclass
class Paid:
    lines: list[Line]
    at: datetime
    order: UUID
    method: Method
    receipt: bytes
    serial: int


PRICES = ("12345678901234567.89", "1.10", "1E+3", "1E-400", "0.00", "7")
PAID = Paid(
    [Line(Decimal(price)) for price in PRICES],
    datetime(2026, 3, 1, 12, 0, 0, 5, UTC),
    UUID(int=7),
    Method.CARD,
    b"\xff\0",
    2**70,
)


@pytest.mark.parametrize("metadata", [None, {"signature": b"\xff"}], ids=["json", "cbor"])
async def test_events_and_snapshots_keep_every_digit(store: Store, metadata: dict[str, bytes] | None) -> None:
    await store.streams.append("order", NO_STREAM, [NewEvent("paid", PAID, metadata)])
    await store.snapshots.save("order", 0, PAID, metadata)
    for read in (*await store.streams.read("order"), await store.snapshots.load("order")):
        assert repr(read.data_as(Paid)) == repr(PAID)  # equality would ignore trailing zeros
        assert read.content_type is None
        assert read.data["lines"][1] == {"price": 1.1}


async def test_metadata_may_be_typed(store: Store) -> None:
    line = Line(Decimal("2.50"))
    events = [NewEvent("paid", {}, line), NewEvent("paid", {}, {"signature": b"\xff"})]
    await store.streams.append("order", NO_STREAM, events)
    await store.snapshots.save("order", 0, {}, line)
    assert (await store.streams.read("order"))[0].metadata_raw == b'{"price":2.50}'
    assert (await store.snapshots.load("order")).metadata_raw == b'{"price":2.50}'


async def test_a_refusal_names_the_field_and_stores_nothing(store: Store) -> None:
    wrong = replace(PAID, lines=[Line(Decimal("NaN"))])
    with pytest.raises(InvalidRequest, match="/data/lines/0/price") as refused:
        await store.streams.append("order", NO_STREAM, [NewEvent("paid", PAID), NewEvent("paid", wrong)])
    assert refused.value.pointer == "/events/1/data/lines/0/price"
    with pytest.raises(InvalidRequest, match="/data/lines/0/price"):
        await store.snapshots.save("order", 0, wrong)
    assert not await store.streams.exists("order")


HALF: Any = 0.5
UNREADABLE = replace(PAID, serial=HALF)


async def test_every_write_refuses_a_value_that_its_class_cannot_read(store: Store) -> None:
    await store.streams.append("order", ANY_VERSION, [NewEvent("paid", PAID)] * 2)
    for write in (
        store.streams.append("order", ANY_VERSION, [NewEvent("paid", UNREADABLE)]),
        store.streams.append(
            "order", ANY_VERSION, [{"event_type": "paid", "data": {}, "metadata": UNREADABLE}]
        ),
        store.streams.append_many([StreamWrite("order", ANY_VERSION, [NewEvent("paid", [UNREADABLE])])]),
        store.snapshots.save("order", 0, UNREADABLE),
        store.snapshots.save("order", 1, {}, UNREADABLE),
    ):
        with pytest.raises(InvalidRequest, match=r"Paid.*\$\.serial"):
            await write
    assert await store.streams.get_version("order") == 1
    assert await store.snapshots.list("order") == []


@dataclass
class Noted:
    note: Any


@dataclass
class Notes:
    count: int = 0

    def apply(self, event: Any) -> None:
        self.count += 1


async def test_a_field_of_any_type_takes_a_value_that_comes_back_as_json(store: Store) -> None:
    events = [NewEvent("noted", Noted(datetime(2026, 1, 1, tzinfo=UTC))), NewEvent("noted", Noted(Noted(1)))]
    await store.streams.append("notes", ANY_VERSION, events)
    await store.decide("notes", Notes, lambda _: events)
    found = [each.data_as(Noted).note for each in await store.streams.read("notes")]
    assert found == ["2026-01-01T00:00:00Z", {"note": 1}] * 2
