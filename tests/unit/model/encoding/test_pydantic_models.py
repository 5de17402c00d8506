"""pydantic models are stored as dataclasses are, and `data_as` reads them back without losing a digit or a byte."""

import subprocess
import sys
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address
from itertools import count
from pathlib import PurePosixPath
from typing import Annotated, Any, Generic, Literal, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, RootModel, SecretStr

from shoal import NO_STREAM, Event, NewEvent
from shoal.errors import InvalidRequest
from shoal.model.encoding.values import encode_metadata, encode_value
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import CBOR, Limits

T = TypeVar("T")
LONG = Decimal("1234567890.12345678901234567890")
Colour = Enum("Colour", {"RED": "red"})


class Model(BaseModel, Generic[T]):
    v: T


class Strict(Model[T], Generic[T]):
    model_config = ConfigDict(strict=True, extra="forbid")


@dataclass
class Box(Generic[T]):
    v: T


class Crate(msgspec.Struct):
    v: Model[Decimal]


class Photo(BaseModel):
    kind: Literal["photo"] = "photo"
    content: bytes


class Note(BaseModel):
    kind: Literal["note"] = "note"
    content: str


def stored(value):
    return Event("order-1", 3, 9, "id", "paid", 0, *encode_value(value, Limits(), "/data"))


@pytest.mark.parametrize("model", [Model, Strict])
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (list[Decimal], [LONG, Decimal("19.90"), Decimal(5), Decimal("1E+40"), Decimal("0.1")]),
        (tuple[float, float, int], (0.1, 1e300, 2**70)),
        (tuple[datetime, date, time], (datetime(2026, 3, 1, 1, 2, 3, 4, UTC), date(1, 2, 3), time(4))),
        (list[timedelta], [timedelta(-1, 2, 3), timedelta(400)]),
        (dict[int, UUID], {-7: UUID(int=1)}),
        (dict[Colour, frozenset[str]], {Colour.RED: frozenset("a")}),
        (dict[str, list[bytes | None]], {"a": [b"\xff\x00", b"", None, b"text"]}),
        (tuple[str, bytes], ("YQ==", b"a")),
        (Box[Decimal], Box(LONG)),
    ],
)
def test_a_model_is_stored_like_a_dataclass_and_read_back(model, kind, value):
    event = stored(model[kind](v=value))
    assert (event.data_raw, event.content_type) == (stored(Box(value)).data_raw, None)
    read = event.data_as(model[kind])
    assert (read.v, stored(read).data_raw) == (value, event.data_raw)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Model[HttpUrl], Model[HttpUrl](v="https://example.org/a")),
        (Model[PurePosixPath], Model[PurePosixPath](v="a/b")),
        (Model[IPv4Address], Model[IPv4Address](v="192.0.2.1")),
        (Model[deque[Decimal]], Model[deque[Decimal]](v=[LONG])),
        (RootModel[list[Decimal]], RootModel[list[Decimal]]([LONG])),
        (list[Photo | Note], [Note(content="YQ=="), Photo(content=b"\xff")]),
        (Annotated[Photo | Note, Field(discriminator="kind")], Photo(content=b"a")),
        (Box[Model[Decimal]], Box(Model[Decimal](v=LONG))),
        (Crate, Crate(Model[Decimal](v=LONG))),
    ],
)
def test_what_only_pydantic_knows_is_read_back_too(kind, value):
    assert repr(stored(value).data_as(kind)) == repr(value)


def test_a_field_of_any_type_holds_plain_floats():
    read = stored(msgspec.Raw(b'{"v":[1.10]}')).data_as(Model[Any]).v
    assert (read, stored(read).data_raw) == ([1.1], b"[1.1]")


def test_fields_are_stored_by_name_and_read_by_name_or_alias():
    class Paid(BaseModel):
        model_config = ConfigDict(serialize_by_alias=True, extra="forbid")
        net_amount: Decimal = Field(alias="netAmount")
        scan: bytes = Field(b"", alias="Scan")

        @pydantic.computed_field
        def gross(self) -> Decimal:
            return self.net_amount * 2

    paid = Paid(netAmount=Decimal("1.10"), Scan=b"a")
    assert stored(paid).data_raw == b'{"net_amount":1.10,"scan":"YQ=="}'
    assert stored(paid).data_as(Paid) == stored({"netAmount": "1.10", "Scan": "YQ=="}).data_as(Paid) == paid


def test_an_alias_that_is_the_name_of_another_field_mixes_nothing_up():
    class Page(BaseModel):
        name: str = Field(alias="title")
        title: str = Field(alias="heading")

    page = Model[list[Page]](v=[Page(title="a", heading="b")])
    assert stored(page).data_as(type(page)) == page


def test_a_field_keeps_what_a_subclass_adds():
    class Signed(Note):
        by: str

    assert stored(Model[Note](v=Signed(content="", by="Ada"))).data["v"]["by"] == "Ada"


def test_a_model_beside_bytes_is_read_from_cbor():
    event = stored({"content": b"\xff", "unused": Model[Decimal](v=LONG)})
    assert (event.content_type, event.data_as(Photo)) == (CBOR, Photo(content=b"\xff"))


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (Model[SecretStr](v="hunter2"), "in the clear"),
        (Model[float](v=float("nan")), "not a finite number"),
        (Model[Any](v=object()), "not a JSON value"),
        (Model[Iterable[int]](v=count()), "not a JSON value"),
        (Model[time](v=time(1, tzinfo=timezone(timedelta(seconds=1)))), "no fixed offset"),
    ],
)
def test_a_refusal_names_the_field(value, reason):
    with pytest.raises(InvalidRequest, match=f"{reason}.*'/data/v'") as refused:
        stored(value)
    assert "hunter2" not in str(refused.value)


def test_a_secret_is_left_out_as_the_error_advises():
    class Login(BaseModel):
        password: SecretStr | None = Field(None, exclude=True)

    assert stored(Login(password="hunter2")).data_as(Login) == Login()


def test_a_model_that_contains_itself_is_refused():
    model = Model[Any](v=None)
    model.v = model
    with pytest.raises(InvalidRequest):
        stored(model)


@pytest.mark.parametrize(
    ("data", "kind", "pointer"),
    [
        ({"v": [1, "x"]}, Model[list[int]], "/data/v/1"),
        ({"v": {}}, Model[Note], "/data/v/content"),
        ({"content": "no base64"}, Photo, "/data"),
        (b"{}", Note, "/data"),
    ],
)
def test_data_that_does_not_fit_names_the_event_and_the_field(data, kind, pointer):
    with pytest.raises(InvalidRequest, match="'paid' at version 3 of stream 'order-1'") as refused:
        stored(data).data_as(kind)
    assert refused.value.pointer == pointer


def test_a_model_of_pydantic_1_is_refused_with_advice():
    from pydantic.v1 import create_model

    old = create_model("Old", v=(int, 1))
    for use in (
        lambda: stored(old()),
        lambda: stored({}).data_as(old),
        lambda: encode_metadata(old(), Limits()),
    ):
        with pytest.raises(InvalidRequest, match=r"pydantic 2\.11 or newer"):
            use()


def test_metadata_must_have_named_fields():
    with pytest.raises(InvalidRequest, match="named fields"):
        encode_metadata(RootModel[list[int]]([1]), Limits())


async def test_a_store_takes_models_as_data_metadata_and_snapshots():
    store, paid = MemoryStore("main", FakeClock()), Model[Decimal](v=Decimal("19.90"))
    await store.subscriptions.create("event_payload", {"v": {"$gt": 10}}, "large")
    await store.streams.append("s", NO_STREAM, [NewEvent("paid", paid, metadata=Note(content="a"))])
    await store.snapshots.save("s", 0, paid)
    (event,) = await store.subscriptions.pull("large")
    assert event.data_as(Model[Decimal]) == (await store.snapshots.load("s")).data_as(Model[Decimal]) == paid
    assert event.metadata == {"kind": "note", "content": "a"}


@pytest.mark.slow
def test_shoal_does_not_import_pydantic():
    code = "import sys, shoal; shoal.Snapshot('s', 0, 0, b'1').data_as(int); print('pydantic' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"
