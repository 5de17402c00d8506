"""The form of an alarm keeps what was entered, and speaks the user's words."""

from __future__ import annotations

import re

from playwright.sync_api import expect

from tests.support.farm import record
from tests.support.fixtures.page import card, check_view, fill, press

HOT = {"condition": {"kind": "value", "field": "celsius", "above": 30}}


def test_another_kind_keeps_what_is_watched(page, visit, node, store, store_name) -> None:
    record(store, "tank", "measured", [(1, {"litres": 4})])
    visit("chart?stream=tank&field=litres&type=measured")
    press(page, "Make an alarm")
    dialog = page.get_by_role("dialog")
    fill(dialog, {"Name": "stuck ", "Above": "7"})
    for kind, label, value in (
        ("unchanged", "Field", "litres"),
        ("disk", "Used above (%)", "90"),
        ("value", "Above", "7"),
        ("silent", "Stream", "tank"),
        ("unchanged", "For at least (minutes)", "60"),
    ):
        dialog.get_by_label("When").select_option(kind)
        expect(dialog.get_by_label(label, exact=True)).to_have_value(value)
    expect(dialog).to_contain_text("Empty for every stream")
    press(dialog, "Save")
    expect(dialog).to_have_count(0)
    condition = node.call("GET", f"/v1/stores/{store_name}/alarms/stuck")["condition"]
    assert condition == {"kind": "unchanged", "stream": "tank", "field": "litres", "types": ["measured"]}


def test_a_limit_on_a_meter_is_said_to_apply_to_its_total(page, visit, store) -> None:
    record(store, "meter", "measured", [(ago, {"energy_kwh": 60 - ago, "power": 9}) for ago in (3, 2, 0)])
    dialog = page.get_by_role("dialog")
    notice = dialog.get_by_text("A limit applies to that total")
    for streams in ("stream=meter&field=energy_kwh", "stream_pattern=met*&field=/energy_kwh"):
        visit(f"chart?{streams}")
        press(page, "Make an alarm")
        expect(notice).to_be_visible()
    check_view(page, "alarm-on-a-meter")
    fill(dialog, {"Field": "power"})
    expect(notice).to_have_count(0)


def test_errors_name_the_fields_as_the_form_does(page, visit, expected_errors) -> None:
    expected_errors.append("400")
    visit("alarms")
    press(page, "New alarm")
    dialog = page.get_by_role("dialog")
    fill(dialog, {"Name": "a", "Stream": "tank", "Field": "litres"})
    for kind, values, message in (
        ("value", {}, "Set “Above” or “Below” to a number"),
        ("value", {"Above": "1", "Below": "2"}, "“Below” exceeds “Above”"),
        ("value", {"Below": "", "Event types": "a,,b"}, "“Event types”"),
        (
            "silent",
            {"Event types": "", "For at least (minutes)": "0"},
            "Set “For at least (minutes)” to how long",
        ),
    ):
        dialog.get_by_label("When").select_option(kind)
        fill(dialog, values)
        press(dialog, "Save")
        expect(dialog.get_by_role("alert")).to_contain_text(message)
        expect(dialog.get_by_role("alert")).not_to_contain_text(re.compile("`|_ms|/condition"))
    expect(dialog.get_by_label("For at least (minutes)")).to_be_focused()


def test_a_past_incident_stays_when_the_limit_is_changed(page, visit, node, store, store_name) -> None:
    node.call("PUT", f"/v1/stores/{store_name}/alarms/hot", HOT)
    visit("alarms")
    record(store, "attic", "measured", [(0, {"celsius": 35})])
    expect(card(page, "hot")).to_contain_text("firing")
    record(store, "attic", "measured", [(0, {"celsius": 20})])
    incidents = card(page, "Past incidents").locator("tbody tr")
    expect(incidents).to_have_count(1)
    press(card(page, "hot"), "Edit")
    fill(page, {"Above": "31"})
    press(page, "Save")
    expect(card(page, "hot")).to_contain_text("above 31")
    expect(incidents).to_contain_text(["attic"])
