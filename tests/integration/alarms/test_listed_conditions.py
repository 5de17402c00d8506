"""A list of alarms has their true conditions, and clients still read the stand-ins of release 0.10.0."""

from __future__ import annotations

import msgspec
import pytest

from shoal.features.alarms.views import Alarm, of_alarm
from tests.support.fixtures.http_node import running_node

NO_FIELD = {"kind": "value", "field": ""}
CASES = [
    ({"kind": "problem", "warnings": True}, "problem", NO_FIELD),
    ({"kind": "unchanged", "field": "celsius"}, "unchanged", NO_FIELD),
    (
        {"kind": "value", "field": "door", "equals": "open"},
        "full_condition",
        {"kind": "value", "field": "door"},
    ),
    ({"kind": "silent", "stream": "a", "types": ["t"]}, "full_condition", {"kind": "silent", "stream": "a"}),
]
"""A condition, the field in which release 0.10.0 lists it, and its stand-in."""


@pytest.mark.parametrize("condition", [each[0] for each in CASES])
async def test_a_listed_condition_is_the_true_one_and_can_be_sent_back(tmp_path, condition):
    async with running_node(tmp_path) as node:
        saved = await node.call("PUT", "/v1/alarms/a", {"condition": condition, "for_ms": 3_600_000})
        (listed,) = (await node.call("GET", "/v1/alarms")).json["alarms"]
        assert listed["condition"] == condition
        assert (listed["full_condition"], listed.keys() & {"problem", "unchanged"}) == (None, set())
        again = await node.call("PUT", "/v1/alarms/a", {key: listed[key] for key in ("condition", "for_ms")})
        assert again.json["description"] == saved.json["description"]


@pytest.mark.parametrize(("condition", "field", "stand_in"), CASES)
def test_a_stand_in_is_read_as_the_true_condition(condition, field, stand_in):
    firing = [{"subject": "a", "since": "2027-01-01T00:00:00Z", "message": "m"}]
    rest = {
        "name": "a",
        "for_ms": 0,
        "notify": [],
        "description": "",
        "firing": firing,
        "delivery_error": None,
    }
    old = rest | {"condition": stand_in, field: condition}
    new = rest | {"condition": condition}
    assert msgspec.convert(old, Alarm).complete() == msgspec.convert(new, Alarm)
    assert [*of_alarm("main", old, misses_values=False)] == [*of_alarm("main", new, misses_values=False)]


async def test_a_stand_in_cannot_be_saved_over_an_alarm(tmp_path):
    async with running_node(tmp_path) as node:
        await node.call("PUT", "/v1/alarms/a", {"condition": {"kind": "problem"}})
        assert (await node.call("PUT", "/v1/alarms/a", {"condition": NO_FIELD})).status == 400
