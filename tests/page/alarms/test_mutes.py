"""Mute holds back only the detector or sensor that its banner names."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from tests.support.farm import record
from tests.support.fixtures.page import card, check_view, confirm

SMOKE = {"kind": "value", "field": "smoke", "equals": "detected"}
WARM = {"kind": "value", "field": "temperature_C", "above": -10}


def freezer(number: int, celsius: float) -> dict:
    return {"model": "Nexus-TH", "id": number, "temperature_C": celsius}


@pytest.mark.parametrize(
    ("condition", "calm", "first", "second"),
    [
        (SMOKE, [{"smoke_1": False, "smoke_2": False}], {"smoke_1": True}, {"smoke_2": True}),
        (WARM, [freezer(54, -20), freezer(77, -20)] * 4, freezer(54, 3), freezer(77, 5)),
    ],
    ids=["detectors", "sensors"],
)
def test_a_mute_leaves_the_other_parts_of_a_stream_alone(
    page, visit, node, store, store_name, condition, calm, first, second
) -> None:
    path = f"/v1/stores/{store_name}/alarms/danger"
    record(store, "cellar", "message", [(0, each) for each in calm])
    node.call("PUT", path, {"condition": condition})
    visit("alarms")
    banner = page.locator("#status .alarm", has_text="Alarm danger")
    record(store, "cellar", "message", [(0, first)])
    confirm(banner, "Mute", "still notifies you of anything else")
    expect(banner).to_contain_text("muted until")
    (muted,) = node.call("GET", path)["firing"][0]["parts"]
    assert [(each["subject"], each["part"]) for each in node.call("GET", path)["mutes"]] == [
        ("cellar", muted["part"])
    ]

    record(store, "cellar", "message", [(0, second)])
    expect(banner).to_contain_text("and 1 more Mute")
    (other,) = (each for each in node.call("GET", path)["firing"][0]["parts"] if "muted_until" not in each)
    expect(banner).to_contain_text(other["message"])
    expect(card(page, "danger").locator(".notice.alarm")).to_have_count(2)
    check_view(page, "muted-part")
    confirm(banner, "Mute", other["message"])
    confirm(page.locator("main .notice", has_text=f"({muted['part']}) is muted"), "Unmute", "This mute ends")
    assert [each["part"] for each in node.call("GET", path)["mutes"]] == [other["part"]]


def test_without_parts_a_banner_mutes_its_subject(page, visit, node, store_name) -> None:
    path = f"/v1/stores/{store_name}/alarms/danger"
    alarm = node.call("PUT", path, {"condition": SMOKE})
    alarm["firing"] = [{"subject": "cellar", "since": "2027-01-01T08:00:00.000000Z", "message": "It burns"}]
    page.route("**/alarms", lambda route: route.fulfill(json={"alarms": [alarm]}))
    visit("streams")
    with page.expect_request(re.compile("/mute$")) as sent:
        confirm(page.locator("#status .alarm"), "Mute", "It burns")
    assert sent.value.post_data_json == {"for_ms": 7_200_000, "subject": "cellar"}
    page.unroute_all(behavior="wait")
