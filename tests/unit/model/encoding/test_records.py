"""Dataclasses and Structs are stored as JSON that `data_as` reads back, or are refused with the field's name."""

from __future__ import annotations

from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from typing import Any, Generic, TypeVar, assert_type
from uuid import UUID

import msgspec
import pytest

from shoal import Event, Overwrite, Snapshot, Sum
from shoal.errors import EventsLost, InvalidRequest
from shoal.model.encoding.values import encode_metadata, encode_value
from shoal.model.lost import placeholder
from shoal.types import CBOR, Limits

T = TypeVar("T")
ODD_ZONE = timezone(timedelta(minutes=19, seconds=32))


@dataclass(frozen=True, slots=True)
class Box(Generic[T]):
    v: T


Colour = Enum("Colour", {"RED": "red"})
Rights = Flag("Rights", ["READ", "WRITE"])
Rate = Enum("Rate", {"HALF": 0.5})


class Card(msgspec.Struct, tag=True, rename="camel", omit_defaults=True):
    last_digits: int
    notes: list[str] = []
    tries: int = 1
    holder: str | msgspec.UnsetType = msgspec.UNSET


class Cash(msgspec.Struct, tag=True):
    pass


class Point(msgspec.Struct, array_like=True, tag=1):
    x: int


class Tree(msgspec.Struct):
    branches: list[Tree]


def stored(value: Any) -> Event:
    return Event("order-1", 3, 9, "id", "paid", 0, *encode_value(value, Limits(), "/data"))


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (datetime, datetime.fromisoformat("2026-03-01T12:00:00.000001")),
        (datetime, datetime.fromisoformat("2026-03-01T12:00:00-03:30")),
        (datetime, datetime(1900, 1, 1, tzinfo=ODD_ZONE)),
        (tuple[date, time, timedelta], (date(1, 2, 3), time(4, tzinfo=UTC), timedelta(-1, 2, 3))),
        (tuple[Colour, Rights], (Colour.RED, Rights.READ | Rights.WRITE)),
        (set[int | None], {3, None, 1}),
        (frozenset[Box[int]], frozenset({Box(2), Box(1)})),
        (dict[int, UUID], {-(2**70): UUID(int=1)}),
        (dict[Colour, dict[date, Decimal]], {Colour.RED: {date(2026, 1, 1): Decimal("0.1")}}),
        (list[Card | Cash], [Card(1), Cash()]),
        (bytearray, bytearray(b"\xff")),
        (Tree, Tree([Tree([])])),
    ],
)
def test_a_field_is_read_back(kind: Any, value: Any) -> None:
    event = stored(Box(value))
    assert event.content_type is None
    assert event.data_as(Box[kind]) == Box(value)


@pytest.mark.parametrize("value", [Card(1), Card(1, ["a"], 2, "Ada"), Cash(), Point(1), Box(Sum(2))])
def test_the_options_of_a_struct_apply_as_in_msgspec(value: Any) -> None:
    assert stored(value).data_raw == msgspec.json.encode(value)


def test_a_set_is_stored_in_the_same_order_by_every_process() -> None:
    assert stored(Box({*"qwertyuiop"})).data["v"] == sorted("qwertyuiop")
    assert stored(Box({*"qwerty", None})).data["v"] == [*sorted("qwerty"), None]


def test_a_record_beside_bytes_is_read_from_cbor() -> None:
    @dataclass
    class Signed:
        signature: bytes
        body: Box[dict[int, Decimal]]

    event = stored({"signature": b"\xff", "body": Box({1: Decimal("1.10")})})
    assert event.content_type == CBOR
    assert repr(event.data_as(Signed)) == repr(Signed(b"\xff", Box({1: Decimal("1.10")})))
    assert stored({"a": Overwrite(b"\xff")}).data == {"a": {"$overwrite": b"\xff"}}


@pytest.mark.parametrize(
    ("value", "pointer", "reason"),
    [
        (Box([float("nan")]), "/data/v/0", "not a finite number"),
        (Box({Decimal("Infinity")}), "/data/v/0", "not a finite number"),
        (Box(Decimal("sNaN")), "/data/v", "not a finite number"),
        (Box({1: 1, "1": 2}), "/data/v", "two keys"),
        (Box({(1, 2): 1}), "/data/v", "the key"),
        (Box({True: 1}), "/data/v", "the key"),
        (Box(Rate.HALF), "/data/v", "all str or all int"),
        (Box(time(1, tzinfo=ODD_ZONE)), "/data/v", "no fixed offset"),
        (Box(Box), "/data/v", "not the class"),
        ({"at": date(2026, 1, 1)}, "/data/at", "a field of a dataclass"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_refusal_names_the_field(value: Any, pointer: str, reason: str) -> None:
    with pytest.raises(InvalidRequest, match=f"{reason}.*'{pointer}'") as refused:
        stored(value)
    assert refused.value.pointer == pointer


@pytest.mark.slow
def test_the_numbers_and_booleans_of_numpy_are_accepted() -> None:
    import numpy as np

    values = [
        np.True_,
        np.uint64(2**64 - 1),
        Box(np.float32(21.3)),
        np.float64(0.1),
        np.float16(0.1),
        np.str_("a"),
    ]
    assert stored(values).data_raw == b'[true,18446744073709551615,{"v":21.3},0.1,0.1,"a"]'
    for refused in (np.float32("nan"), np.float64("inf"), np.timedelta64(5, "s"), np.complex64(1)):
        with pytest.raises(InvalidRequest, match="/data/a"):
            stored({"a": refused})
    with pytest.raises(InvalidRequest, match="tolist"):
        stored({"a": np.arange(2)})


def test_text_and_integers_that_cannot_be_stored_are_named_in_plain_data_too() -> None:
    for member in ("\ud800", 10**5000):
        with pytest.raises(InvalidRequest, match="'/data/a'"):
            stored({"a": member})


def test_a_record_that_contains_itself_is_refused() -> None:
    tree = Tree([])
    tree.branches += [tree, tree]
    with pytest.raises(InvalidRequest, match="in itself"):
        stored(tree)


def test_typed_metadata_is_an_object_or_missing() -> None:
    assert encode_metadata(Box(msgspec.UNSET), Limits()) == (None, None)
    with pytest.raises(InvalidRequest, match="named fields"):
        encode_metadata(Point(1), Limits())


@pytest.mark.parametrize(
    ("data", "kind", "pointer", "reason"),
    [
        ({"v": [1, "2"]}, Box[list[int]], "/data/v/1", r"got `str` - at `\$.v\[1\]`"),
        ({"v": {}}, Box[Tree], "/data/v/branches", "missing required field `branches`"),
        ({"v": {"a": {}}}, Box[dict[str, Tree]], "/data/v", "missing required field `branches`"),
        ({"v": b"a"}, Box[str], "/data/v", "got `bytes`"),
        (b"{}", Tree, "/data", "application/octet-stream"),
        ({}, complex, "/data", "not a dataclass, a pydantic model"),
        ({"leaves": 1}, Tree | Cash, "/data", "No member of the union fits"),
    ],
)
def test_data_that_does_not_fit_names_the_event_and_the_field(
    data: Any, kind: Any, pointer: str, reason: str
) -> None:
    with pytest.raises(InvalidRequest, match=f"'paid' at version 3 of stream 'order-1'.*{reason}") as refused:
        stored(data).data_as(kind)
    assert refused.value.pointer == pointer


def test_a_placeholder_is_not_read_as_defaults() -> None:
    with pytest.raises(EventsLost, match="version 3 of stream 'order-1'"):
        Event.of_row(placeholder("order-1", 3, 9, 0)).data_as(Cash)


def test_a_field_whose_name_is_not_ascii_is_read_by_a_process_that_never_wrote_it() -> None:
    name = chr(0x3C0) * 2  # made at run time, so that nothing has encoded this string yet
    kind: Any = dataclass(type("Circle", (), {"__annotations__": {name: int}, name: 0}))
    outer = make_dataclass("Outer", [("circles", list[kind])])
    read: Any = stored(msgspec.Raw(b'{"circles":[{"\\u03c0\\u03c0":3}]}')).data_as(outer)
    assert getattr(read.circles[0], name) == 3


def test_the_result_has_the_type_that_was_asked_for() -> None:
    assert assert_type(stored(Box(1)).data_as(Box[int]), Box[int]) == Box(1)
    assert assert_type(Snapshot("s", 0, 0, b'{"branches":[]}').data_as(Tree), Tree) == Tree([])
    either: Card | Cash = stored(Cash()).data_as(Card | Cash)
    assert either == Cash()


def test_the_help_of_data_says_how_to_read_exact_numbers() -> None:
    assert all("data_as" in vars(kind)["data"].__doc__ for kind in (Event, Snapshot))
