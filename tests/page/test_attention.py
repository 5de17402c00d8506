"""The page begins with the sensors that need attention, although no alarm watches them."""

from __future__ import annotations

import re
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent, StreamWrite
from tests.support.farm import DAY, record
from tests.support.fixtures.page import SCREENSHOTS, check_view, follow

PHONE = {"width": 390, "height": 720}


@pytest.fixture
def send(store):
    def to_each(streams: str | list[str], data: dict) -> None:
        names = [streams] if isinstance(streams, str) else streams
        for at in range(0, len(names), 100):
            events = [NewEvent("message", data)]
            store.streams.append_many(
                [StreamWrite(name, ANY_VERSION, events) for name in names[at : at + 100]]
            )

    return to_each


@pytest.fixture
def override(node, store_name):
    return lambda stream, **values: node.call(
        "PATCH", f"/v1/stores/{store_name}/overrides?stream={quote(stream)}", values
    )


def notice(page, title: str):
    return page.locator(".notice", has=page.locator("b", has_text=title))


def test_a_phone_begins_with_each_kind_of_need_until_it_is_over(page, visit, send, override) -> None:
    send([f"room-{number}" for number in range(20)], {"temperature": 20, "battery": 90})
    send("attic-smoke", {"smoke": False})
    override("attic-smoke", group="Upstairs", title="<b>Attic</b>")
    page.set_viewport_size(PHONE)
    visit("now")
    expect(page.locator(".tile")).to_have_count(21)
    send("attic-smoke", {"smoke": True})
    send("room-8", {"temperature": -127, "battery": 90})
    send("room-9", {"temperature": 20, "battery": 4})
    for title, sensors in {
        "Hazard": "<b>Attic</b> (Smoke detected)",
        "Sensor failed": "room-8 (Temperature)",
        "Low battery": "room-9 (4 %)",
    }.items():
        expect(notice(page, title)).to_have_text(f"{title}: {sensors}")
        expect(notice(page, title)).to_be_in_viewport(ratio=1)
    expect(page).to_have_title(
        "◆ Smoke detected: <b>Attic</b> · ▲ Sensor failed, Low battery · Now · barn · shoal"
    )
    page.get_by_role("searchbox").fill("room-11")
    expect(page.locator(".tile")).to_have_count(1)
    expect(page.locator(".notice")).to_have_count(3)
    send("attic-smoke", {"smoke": False})
    send(["room-8", "room-9"], {"temperature": 20, "battery": 90})
    expect(page).to_have_title("Now · barn · shoal")
    expect(page.locator("#status")).to_be_empty()
    expect(page.locator(".attention")).to_be_hidden()


def test_many_needs_at_once_fit_the_first_screen_and_can_all_be_read(page, visit, send) -> None:
    def rooms(kind: str, count: int) -> list[str]:
        return [f"{kind}-in-the-old-wing-of-the-house-{number:02}" for number in range(count)]

    send(rooms("battery", 90), {"temperature": 20, "battery": 4})
    send(rooms("probe", 12), {"temperature": -127})
    send(rooms("washer", 9), {"water_leak": True})
    page.set_viewport_size(PHONE)
    visit("now")
    for title in ("Hazard", "Sensor failed", "Low battery"):
        expect(notice(page, title)).to_be_in_viewport(ratio=1)
    expect(page.get_by_text("Not listed: 11 further sensors")).to_be_visible()
    for width, scheme in ((390, "light"), (390, "dark"), (1366, "light"), (1366, "dark")):
        page.set_viewport_size({"width": width, "height": 720})
        page.emulate_media(color_scheme=scheme)
        page.screenshot(path=SCREENSHOTS / f"attention-{width}-{scheme}.png")
    notice(page, "Hazard").get_by_text("and 6 more").click()
    follow(notice(page, "Hazard"), rooms("washer", 9)[-1])
    expect(page.locator("h1")).to_contain_text(rooms("washer", 9)[-1])


def test_hiding_a_tile_dismisses_all_but_a_detector_that_reports(page, visit, store, send, override) -> None:
    send(["hidden", "marked"], {"water_leak": True, "battery": 80})
    record(store, "retired", "message", [(3 * DAY, {"water_leak": True, "battery": 3})])
    record(store, "drowned", "message", [(3 * DAY, {"water_leak": True, "battery": 80})])
    send("spare", {"temperature": -127, "battery": 2})
    for name in ("hidden", "retired", "spare"):
        override(name, hidden=True)
    override("marked", fields={"water_leak": {"diagnostic": True}})
    visit("now")
    expect(notice(page, "Hazard")).to_have_text("Hazard: drowned (Water leak wet); hidden (Water leak wet)")
    expect(page.locator(".attention")).to_be_hidden()
    check_view(page, "attention")
    override("spare", hidden=None)
    expect(notice(page, "Low battery")).to_have_text("Low battery: spare (2 %)")


def test_a_device_with_several_streams_for_its_battery_is_named_once(page, visit, send) -> None:
    for topic, percent in (("flood-1/sensor/battery", 4), ("flood-1/info", 4), ("flood-2/sensor/battery", 5)):
        send(f"shellies/{topic}", {"battery": percent})
    visit("now")
    expect(notice(page, "Low battery")).to_have_text("Low battery: Flood-1 (4 %); Flood-2 (5 %)")


def test_a_hazard_is_found_beyond_the_first_page_and_within_a_family(page, visit, send) -> None:
    send([f"box-{number:04}" for number in range(1100)], {"items": 3})
    send("box-1050", {"smoke": True})
    visit("now")
    expect(notice(page, "Hazard")).to_have_text("Hazard: box-1050 (Smoke detected)")


def test_a_hazard_shows_above_other_views_and_in_a_background_tab(page, visit, send) -> None:
    visit("streams")
    expect(page.locator("h1")).to_have_text("Streams")
    page.evaluate("() => { Object.defineProperty(document, 'hidden', {value: true}) }")
    send("boiler", {"gas": True})
    expect(page).to_have_title(re.compile("^◆ Gas detected: boiler · Streams"))
    expect(page.locator("link[rel=icon]")).to_have_attribute("href", re.compile("firing"))
    expect(notice(page, "Hazard")).to_be_visible()


def test_a_hazard_is_not_repeated_if_a_banner_names_it(page, visit, node, store_name, send) -> None:
    rule = {"condition": {"kind": "value", "field": "water_leak", "equals": "wet"}}
    node.call("PUT", f"/v1/stores/{store_name}/alarms/leak", rule)
    visit("now")
    send("bath", {"water_leak": True})
    expect(page.locator("#status")).to_contain_text("Alarm leak")
    send("cellar", {"water_leak": True})
    expect(page.locator("#status .alarm")).to_have_text(
        ["Hazard: bath (Water leak wet)", re.compile("Alarm leak: .*cellar.*and 1 more")]
    )
