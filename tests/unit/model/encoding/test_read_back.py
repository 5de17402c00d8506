"""An instance is read back by its own class, or the check before the write names the field."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest

import shoal.sync
from shoal import NO_STREAM, Event, NewEvent, Sum
from shoal.errors import InvalidRequest
from shoal.model.encoding.read_back import read_back, require_same_classes
from shoal.model.encoding.values import OnTyped, encode_value
from shoal.types import Limits

T = TypeVar("T")
Cents = NewType("Cents", int)
Card: Any = make_dataclass("Card", [("digits", str)], frozen=True)
GoldCard: Any = make_dataclass("GoldCard", [("points", int, 0)], bases=(Card,), frozen=True)
Voucher: Any = make_dataclass("Voucher", [("digits", str)])
Cash: Any = make_dataclass("Cash", [("till", int)], frozen=True)
Free: Any = make_dataclass("Free", [])
On: Any = make_dataclass("On", [("kind", Literal["on"], "on")])
Off: Any = make_dataclass("Off", [("kind", Literal["off"], "off")])


@dataclass
class Box(Generic[T]):
    items: list[T]


@dataclass
class Wallet(Box[Card | Cash]):
    inner: Wallet | None = None


@dataclass(eq=False)
class Checked:
    cents: int
    euros: float = field(init=False)

    def __post_init__(self) -> None:
        assert self.cents >= 0
        self.euros = self.cents / 100


class Renamed(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    in_cents: int


class Row(msgspec.Struct, array_like=True, tag=True):
    cents: int


class Pair(NamedTuple):
    cents: int


class Keys(TypedDict):
    cents: int
    note: NotRequired[str]


@attrs.define
class Defined:
    cents: int


def holding(kind: Any, value: Any) -> Any:
    return make_dataclass("Paid", [("how", kind)])(value)


def stored(value: Any) -> Event:
    return Event("s", 0, 1, "id", "paid", 0, *encode_value(value, Limits()))


def why(value: Any, check: OnTyped = read_back) -> str | None:
    try:
        encode_value(value, Limits(), "", check)
    except InvalidRequest as error:
        return error.detail
    return None


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Card | Cash, Cash(3)),
        (Card | Cash | None, None),
        (list[Card | GoldCard | Free], [Card("1"), GoldCard("1"), Free()]),
        (list[Card] | list[GoldCard], [GoldCard("1")]),
        (list[Card] | list[GoldCard], []),
        (Mapping[date, tuple[Card | Cash, Decimal]], {date(2026, 1, 1): (Cash(1), Decimal("1.10"))}),
        (frozenset[Card | Cash], frozenset({Card("1")})),
        (tuple[On | Off, ...], (Off(), On())),
        (list[float | int | Card | Cash], [3, 3.0, 3.5]),
        (list[Decimal | str], ["1.5", Decimal("1.5")]),
        (list[date | datetime], [date(2026, 1, 1), datetime(2026, 1, 1, tzinfo=UTC)]),
        (list[Renamed | Row | Card], [Renamed(1), Row(2), Card("3")]),
        (Wallet, Wallet([Cash(1)], Wallet([Card("2")]))),
        (Box[Card | Cash], Box([Cash(1)])),
        (Annotated[list[Card | Cash], msgspec.Meta(min_length=1)], [Cash(1)]),
    ],
)
def test_a_union_is_read_back_if_the_data_tells_its_members_apart(kind: Any, value: Any) -> None:
    paid = holding(kind, value)
    assert repr(stored(paid).data_as(type(paid))) == repr(paid)
    assert why(paid) is None


@pytest.mark.parametrize("beside", [None, b"makes it CBOR"])
@pytest.mark.parametrize(
    ("kind", "data", "expected"),
    [
        (list[Cents | None], [5.0, Decimal("5.00"), None], [5, 5, None]),
        (dict[int, Literal[5]], {"1": 5.0}, {1: 5}),
        (Counter[str], {"a": 5.0}, Counter(a=5)),
        (Renamed, {"inCents": 5.0}, Renamed(5)),
        (tuple[Row, Pair], [["Row", 5.0], [5.0]], (Row(5), Pair(5))),
        (tuple[Keys, Defined], [{"cents": 5.0}] * 2, ({"cents": 5}, Defined(5))),
        (Checked, {"cents": 5.0, "euros": 0.05}, Checked(5)),
        (Free | Cash, {"till": 5.0, "dropped": 1}, Cash(5)),
    ],
)
def test_a_whole_number_is_read_as_an_int(kind: Any, data: Any, expected: Any, beside: bytes | None) -> None:
    paid = holding(kind, expected)
    assert repr(stored({"how": data, "beside": beside}).data_as(type(paid))) == repr(paid)


@pytest.mark.parametrize(
    ("kind", "value", "place"),
    [
        (list[int], [1.0, 499.5], "how[1]"),
        (int, "500", "how"),
        (int, 1e23, "how"),
        (int, Decimal("1.00000000000000000001"), "how"),
        (Annotated[int, msgspec.Meta(ge=0)], -1.0, "how"),
        (Annotated[list[int], msgspec.Meta(min_length=2)], [1.0], "how"),
        (tuple[int, int], (1.0,), "how"),
        (Card | Voucher, Voucher("1"), "how"),
        (Card | Free, Card(1), "how.digits"),
        (Card | Free, Cash(1), "how"),
        (str | date, date(2026, 1, 1), "how"),
        (Renamed, {"inCents": 1.0, "more": 1}, "how"),
        (Row, ["Other", 1.0], "how.type"),
    ],
)
def test_data_that_is_wrong_or_ambiguous_is_refused(kind: Any, value: Any, place: str) -> None:
    paid = holding(kind, value)
    with pytest.raises(InvalidRequest):
        stored(paid).data_as(type(paid))
    assert f"`$.{place}`" in str(why(paid))
    assert why({"all": [paid], "signature": b""}) == why(paid)


def test_a_subclass_that_comes_back_as_its_base_is_readable_but_not_the_same_class() -> None:
    paid = holding(dict[str, list[Card]], {"a": [Card("0"), GoldCard("1")]})
    assert why(paid) is None
    assert "`GoldCard` would be read as `Card` - at `$.how.a[1]`" in str(why(paid, require_same_classes))


def test_any_error_of_the_class_is_a_reason() -> None:
    changed = Checked(1)
    changed.cents = -1
    assert "AssertionError" in str(why(changed))
    assert "Missing" in str(why(holding("Missing", 1)))


@pytest.mark.parametrize(
    "value",
    [
        {"cents": 0.5},
        b"",
        Checked(1),
        Box([Cash(1), date(2026, 1, 1)]),
        holding(list[Decimal], (0.1,)),
        holding(Any, Cash(0.5)),
        holding(dict[str, Any], {"day": date(2026, 1, 1), "more": {1: {2}}}),
        holding(Any, Sum(Decimal("0.1"))),
        holding(datetime, datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
    ],
)
def test_a_value_that_its_class_reads_is_accepted(value: Any) -> None:
    assert why(value) is why(value, require_same_classes) is None


def test_a_blocking_append_is_refused_and_stores_nothing(tmp_path: Path) -> None:
    with shoal.sync.open("main", data_dir=tmp_path) as store:
        with pytest.raises(InvalidRequest) as refusal:
            store.streams.append(
                "order", NO_STREAM, [NewEvent("paid", 1), NewEvent("paid", {"a": Cash(0.5)})]
            )
        assert refusal.value.pointer == "/events/1/data/a"
        assert store.streams.get_version("order") == NO_STREAM
