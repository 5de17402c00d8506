"""`Event.to_dict` returns what the server writes in a JSON response."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

import msgspec
import pytest

from shoal.http.formats.subscription_bodies import DeliveredEvent, ParkedEventBody
from shoal.model.event_json import RecordedEvent, event_as
from shoal.model.lost import placeholder
from shoal.types import CBOR, JSON, Delivered, Event, ParkedEvent

HEAD = ("s", 0, 1, bytes(16), "t", 5)
ROWS = [
    (*HEAD, b'{"a":[0.12345678901234567890,1180591620717411303424]}', None, None, None, None, 5, None),
    (*HEAD, b"null", None, b'{"by":"Ada"}', None, b'["b","a"]', 5, 3),
    (*HEAD, b"\xa1aaA\xff", CBOR, b"\xa1abA\xfe", CBOR, None, 4, None),
    (*HEAD, b"", "image/png", None, None, None, None, None),
    placeholder("s", 0, 1, 5),
]


@pytest.mark.parametrize("row", ROWS, ids=["json", "described", "cbor", "bytes", "lost"])
@pytest.mark.parametrize(
    ("kind", "shape", "more"),
    [
        (Event, RecordedEvent, {}),
        (Delivered, DeliveredEvent, {"lease": "l", "attempt": 2}),
        (ParkedEvent, ParkedEventBody, {"reason": "r", "attempts": 3, "replaying": False}),
    ],
)
def test_it_equals_the_response(
    row: Any, kind: type[Event], shape: type[RecordedEvent], more: dict[str, Any]
) -> None:
    event = kind.of_row(row, **more)
    assert event.to_dict() == json.loads(msgspec.json.encode(event_as(partial(shape, **more), event, JSON)))


def test_it_shares_nothing_with_data() -> None:
    event = Event.of_row(ROWS[0])
    event.data.clear()
    assert "a" in event.to_dict()["data"]
