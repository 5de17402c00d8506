"""Browser tests for the banners of firing alarms and of problems above every view."""

from __future__ import annotations

from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from tests.support.fixtures.page import card, check_view, follow, press

HOT = {"condition": {"kind": "value", "field": "celsius", "above": 30}, "for_ms": 0, "notify": []}
RECORD_ANNOUNCEMENTS = """() => {
    window.announced = [];
    new MutationObserver((changes) => {
        for (const { target } of changes) {
            const region = (target.closest ? target : target.parentElement).closest("[aria-live], [role=status]");
            if (region.ariaLive !== "off") window.announced.push(region.textContent);
        }
    }).observe(document.querySelector("#status"), { subtree: true, childList: true, characterData: true });
}"""


def test_a_banner_shows_the_current_value_and_only_a_new_subject_is_announced(
    page, visit, node, store, store_name
) -> None:
    def measure(stream: str, celsius: float) -> None:
        store.streams.append(stream, ANY_VERSION, [NewEvent("measured", {"celsius": celsius})])

    measure("attic", 33.4)
    node.call("PUT", f"/v1/stores/{store_name}/alarms/hot", HOT)
    visit("alarms")
    banner = page.locator("#status .alarm")
    expect(banner).to_contain_text("attic is 33.4")
    page.evaluate(RECORD_ANNOUNCEMENTS)
    measure("attic", 58)
    expect(banner).to_contain_text("attic is 58")
    assert page.evaluate("announced") == []
    measure("shed", 40)
    expect(banner).to_have_text("Alarm hot: celsius in shed is 40, above 30, and 1 more Mute")
    assert "shed is 40" in page.evaluate("announced")[-1]


@pytest.mark.parametrize(("count", "rest"), [(5, []), (7, ["2 more alarms"])])
def test_five_alarms_are_shown_with_the_latest_first(page, visit, node, store_name, count, rest) -> None:
    def case(minute: int, message: str) -> dict[str, str]:
        return {"subject": message, "since": f"2027-01-01T08:{minute:02}:00.000000Z", "message": message}

    firing = {
        "battery": [case(20 + n, f"Battery in Room {n} is 8 %, below 15 %") for n in range(9)],
        "door": [case(12, "Contact in Front door is open")],
        "frost": [case(11, "Temperature in Greenhouse is 1 °C, below 3 °C")],
        "hot": [case(13, "Temperature in Attic is 33.4 °C") | {"latest": "Temperature in Attic is 58 °C"}],
        "leak": [case(1, "Water leak in Bath is wet"), case(40, "Water leak in Cellar is wet")],
        "air": [case(2, "CO2 in Office is 1,400 ppm")],
        "power": [case(3, "Power in Pump is 0 W")],
    }
    alarm = node.call("PUT", f"/v1/stores/{store_name}/alarms/hot", HOT)
    alarms = [alarm | {"name": name, "firing": firing[name]} for name in sorted([*firing][:count])]
    page.route("**/alarms", lambda route: route.fulfill(json={"alarms": alarms}))
    visit("streams")
    expect(page.locator("#status .alarm")).to_have_text(
        [
            "Alarm leak: Water leak in Cellar is wet, and 1 more Mute",
            "Alarm battery: Battery in Room 8 is 8 %, below 15 %, and 8 more Mute",
            "Alarm hot: Temperature in Attic is 58 °C Mute",
            "Alarm door: Contact in Front door is open Mute",
            "Alarm frost: Temperature in Greenhouse is 1 °C, below 3 °C Mute",
            *rest,
        ]
    )
    check_view(page, f"banners-{count}")
    page.unroute_all(behavior="wait")


LONG_REMEDY = "Run `shoal salvage" + " --stream cellar" * 70 + "`. Then restart the node"


def test_a_real_warning_has_its_remedy_under_alarms_and_not_in_the_banner(own_node, page) -> None:
    reading = {"event_type": "measured", "data": {"celsius": 4, "battery_low": True}}
    own_node.call("POST", "/v1/streams/" + quote("St. Anne"), [reading])
    own_node.call("PUT", "/v1/alarms/hot", HOT)
    problem = {"condition": {"kind": "problem", "warnings": True}, "for_ms": 0, "notify": []}
    own_node.call("PUT", "/v1/alarms/trouble", problem)
    page.goto(own_node.url)
    banner = page.locator("#status .warning", has_text="Warning")
    expect(banner).to_have_text("Warning: St. Anne has a low battery Mute", timeout=120_000)
    follow(banner, "Warning")
    expect(card(page, "trouble")).to_contain_text("St. Anne has a low battery. Replace or charge it")


@pytest.mark.parametrize("level", ["warning", "critical"])
def test_the_remedies_of_other_nodes_are_left_out_and_can_all_be_read(
    page, visit, node, store_name, level
) -> None:
    firing = [
        {
            "subject": f"{level}: damage main on shed-{number}",
            "since": f"2027-01-01T08:{number:02}:00.000000Z",
            "message": f"shed-{number}: 1.5 MB are damaged. {LONG_REMEDY}",
        }
        for number in range(12)
    ]
    alarm = node.call("PUT", f"/v1/stores/{store_name}/alarms/hot", HOT)
    alarm |= {"name": "trouble", "problem": {"kind": "problem", "warnings": True}, "firing": firing}
    page.route("**/alarms", lambda route: route.fulfill(json={"alarms": [alarm]}))
    visit("streams")
    banner = page.locator("#status .notice", has_text="shed-11")
    expect(banner).to_have_text(f"{level.title()}: shed-11: 1.5 MB are damaged, and 11 more Mute")
    press(banner, "Mute")
    expect(page.get_by_role("dialog")).to_contain_text(LONG_REMEDY)
    press(page.get_by_role("dialog"), "Cancel")
    follow(banner, level.title())
    page.get_by_text("It fires in 2 more cases.").click()
    expect(card(page, "trouble").get_by_text(firing[-1]["message"])).to_be_visible()
    page.unroute_all(behavior="wait")


@pytest.mark.parametrize("route", ["cluster", "alarms", "health"])
def test_an_error_keeps_its_whole_remedy(page, visit, expected_errors, route) -> None:
    expected_errors.append("400")
    error = {"code": "invalid-request", "detail": f"This failed. {LONG_REMEDY}", "retryable": False}
    page.route(
        f"**/{route}",
        lambda each: each.fulfill(status=400, json=error, content_type="application/problem+json"),
    )
    visit("streams")
    expect(page.locator("#status")).to_contain_text(LONG_REMEDY)
    page.unroute_all(behavior="wait")


def test_a_conflict_keeps_its_whole_remedy(page, visit, node) -> None:
    cluster = node.call("GET", "/v1/cluster") | {"conflict": f"Two nodes are called barn. {LONG_REMEDY}"}
    page.route("**/cluster", lambda route: route.fulfill(json=cluster))
    visit("streams")
    expect(page.locator("#status")).to_contain_text(LONG_REMEDY)
    page.unroute_all(behavior="wait")
