"""Browser tests for the banners of firing alarms above every view."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from tests.support.fixtures.page import check_view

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
