"""A detector of a leak, smoke or gas stands out while it reports danger, and its chart shows the alarms for it."""

from __future__ import annotations

from urllib.parse import quote

import pytest
from playwright.sync_api import Locator, expect

from tests.support.farm import record
from tests.support.fixtures.page import SCREENSHOTS, card, check_view
from tests.support.waiting import equal_to, eventually_sync

PHONE = {"width": 360, "height": 740}
MARKED = """(root) => [...root.querySelectorAll("*")]
    .filter((each) => each.checkVisibility() && getComputedStyle(each, "::before").content.includes("◆"))
    .map((each) => each.textContent)"""
BACKGROUND = "(tile) => getComputedStyle(tile).backgroundColor"


def expect_marked(within: Locator, *texts: str) -> None:
    """Wait until exactly these visible texts have the symbol of danger, which needs no sight of colours."""
    eventually_sync(lambda: within.evaluate(MARKED), equal_to([*texts]))


@pytest.fixture
def send(store):
    return lambda stream, data, ago=0: record(store, stream, "message", [(ago, data)])


@pytest.fixture
def override(node, store_name):
    return lambda stream, **values: node.call(
        "PATCH", f"/v1/stores/{store_name}/overrides?stream={quote(stream)}", values
    )


@pytest.mark.parametrize(
    ("field", "harmless", "alarming", "word"),
    [
        ("water_leak", False, True, "wet"),
        ("leak_detected", 0, 1, "wet"),
        ("smoke", "OFF", "ON", "detected"),
        ("water", "dry", "wet", "wet"),
    ],
)
def test_a_tile_follows_its_detector_both_ways(page, visit, send, field, harmless, alarming, word) -> None:
    send("door", {"contact": True})
    send("hall", {"occupancy": True, "battery_low": True})
    send("washer", {field: harmless}, 5)
    visit("now")
    washer, door = card(page, "washer"), card(page, "door")
    expect(door.locator(".head strong")).to_have_text("closed")
    page.route("**/latest?*", lambda _: None)  # Only the live events can tell.

    def open_the_door() -> str:
        send("door", {"contact": False})
        return door.locator(".head strong").inner_text()

    eventually_sync(open_the_door, equal_to("open"))  # The page may not be listening yet.
    send("washer", {field: alarming})
    expect_marked(page.locator("main"), word)
    assert washer.evaluate(BACKGROUND) != door.evaluate(BACKGROUND)
    send("washer", {field: harmless})
    expect_marked(page.locator("main"))
    assert washer.evaluate(BACKGROUND) == door.evaluate(BACKGROUND)
    page.unroute_all(behavior="ignoreErrors")


def test_a_detector_that_is_not_the_main_field_shows_in_a_closed_row(page, visit, send, override) -> None:
    send("boiler", {"temperature": 18, "flood": False}, 5)
    override("boiler", fields={"temperature": {"rank": 1}, "flood": {"label": "<b>Floor</b>"}})
    page.set_viewport_size(PHONE)
    visit("now")
    expect(card(page, "boiler").locator(".head strong")).to_have_text("18")
    send("boiler", {"flood": True})
    expect_marked(card(page, "boiler"), "<b>Floor</b>: wet")
    send("boiler", {"flood": False})
    expect_marked(card(page, "boiler"))


def test_a_detector_that_is_marked_as_a_diagnostic_does_not_stand_out(page, visit, send, override) -> None:
    send("sink", {"water_leak": True})
    override("sink", fields={"water_leak": {"diagnostic": True}})
    visit("now")
    page.get_by_text("Only diagnostics: 1 stream").click()
    expect(card(page, "sink").locator(".head strong")).to_have_text("wet")
    expect_marked(page.locator("main"))


@pytest.mark.parametrize(
    "view", ["stream?id=sink", "chart?stream=sink&field={}", "chart?stream_pattern=*&field={}"]
)
@pytest.mark.parametrize(("field", "kind"), [("flood", bool), ("detect_wet", int)])
def test_the_charts_of_other_views_follow_a_detector(page, visit, send, view, field, kind) -> None:
    send("sink", {field: kind(0)}, 5)
    visit(view.format(field))
    expect(page.locator(".chart strong")).to_have_text("dry")
    send("sink", {field: kind(1)})
    expect_marked(page.locator("main"), "wet")
    send("sink", {field: kind(0)})
    expect_marked(page.locator("main"))


def test_detectors_look_right_on_every_screen(page, visit, send, override) -> None:
    for ago, is_wet in ((50, False), (12, True)):
        send("bath", {"water_leak": False, "battery": 80}, ago)
        send("boiler", {"temperature": 18 + ago / 10, "flood": is_wet}, ago)
        send("door", {"contact": not is_wet}, ago)
        send("kitchen", {"smoke": False, "carbon_monoxide": is_wet}, ago)
        send("radio", {"leak_detected": int(is_wet), "battery_ok": 0}, ago)
        send("washer", {"water_leak": is_wet}, ago)
    override("boiler", fields={"temperature": {"rank": 1}})
    for view in ("stream?id=kitchen", "now?range=Hour"):
        name = f"detectors-{view.partition('?')[0]}"
        page.set_viewport_size({"width": 1366, "height": 800})
        visit(view)
        expect(
            page.get_by_role("img", name="States: clear, detected").or_(card(page, "washer"))
        ).to_be_visible()
        check_view(page, name)
    page.emulate_media(color_scheme="dark")
    page.screenshot(path=SCREENSHOTS / "detectors-now-360-dark.png")
    expect_marked(page.locator("main"), "Flood: wet", "Carbon monoxide: detected", "wet", "wet")


@pytest.mark.parametrize(
    ("condition", "data", "title", "word"),
    [
        ({"field": "water_leak", "equals": "wet"}, {"flood": True, "smoke": False}, "Flood", "wet"),
        ({"field": "flood", "equals": "true"}, {"detect_wet": 1, "tamper": True}, "Water leak", "wet"),
        ({"field": "smoke", "equals": "detected"}, {"smoke_1": True, "gas": False}, "Smoke 1", "detected"),
        ({"field": "tamper", "equals": "detected"}, {"smoke": False, "tamper": True}, "Tamper", "detected"),
    ],
)
def test_an_alarm_is_shown_at_the_chart_of_the_field_that_fired_it(
    page, visit, node, store_name, send, condition, data, title, word
) -> None:
    for stream in ("cellar", "unwatched"):
        send(stream, data, 1)
    rule = {"condition": {"kind": "value", **condition}, "for_ms": 0, "notify": []}
    alarm = node.call("PUT", f"/v1/stores/{store_name}/alarms/danger", rule)
    alarm["firing"] = [{"subject": "cellar", "since": "2020-01-01T08:00:00.000000Z", "message": "It fires"}]
    alarm["sensors"] = {"count": 1, "titles": {"cellar": "cellar"}}
    page.route("**/alarms", lambda route: route.fulfill(json={"alarms": [alarm]}))
    visit("stream?id=cellar")
    expect(page.locator(".chart", has_text="Alarm danger").locator("h2")).to_have_text([title])
    expect(card(page, title)).to_contain_text(f"Alarm danger fired.Alarm danger watches for {word}.")
    card(page, title).get_by_role("link").click()
    expect(page.locator(".chart.large")).to_contain_text("Alarm danger fired.")
    visit("now")
    expect(page.locator(".tile", has_text="firing").locator("h3")).to_have_text(["cellar"])
    if title != "Tamper":
        expect(card(page, "unwatched")).not_to_contain_text("Alarm danger")
    page.unroute_all(behavior="wait")
