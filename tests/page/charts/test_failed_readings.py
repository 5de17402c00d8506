"""Tests that tiles and charts show no failed or retained reading as current, also when it arrives live."""

from __future__ import annotations

import re
from contextlib import closing

import pytest
from playwright.sync_api import Locator, Page, expect

from shoal import ANY_VERSION, NewEvent
from tests.support.farm import record
from tests.support.fixtures.page import card, check_view, press
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import eventually_sync

WATCH = """() => {
    window.seen = new Set();
    const shown = () => document.querySelectorAll(".tile strong, .others span, .values strong, .plot > svg");
    const note = () => shown().forEach((each) => seen.add(each.ariaLabel ?? each.textContent));
    new MutationObserver(note).observe(document.body, { subtree: true, childList: true, characterData: true });
}"""
HOLD_READS = """() => {
    const send = fetch;
    window.fetch = (url, options) => (/(series|latest)[?]/.test(url) ? new Promise(() => {}) : send(url, options));
}"""
NOTE_LIVE_EVENTS = """window.SharedWorker = class extends SharedWorker {
    constructor(script) {
        super(script);
        this.port.addEventListener("message", ({ data }) => (window.isLive ||= data.events.length > 0));
    }
};"""
PHONE = {"width": 360, "height": 740}


def history(store, stream: str, data: dict) -> None:
    record(store, stream, "read", [(age, data) for age in range(60, 0, -5)])


def send(store, stream: str, *messages: dict) -> None:
    for data in messages:
        record(store, stream, "read", [(0, data)])


def follow_live(page: Page, visit, store, view: str) -> Locator:
    """Open a view, and wait until it gets live events. Return the part with the first field's value."""
    page.add_init_script(NOTE_LIVE_EVENTS)
    visit(view)
    expect(page.locator(".plot > svg").first).to_have_accessible_name(re.compile("Lowest 20"))
    eventually_sync(lambda: send(store, "other", {}) or page.evaluate("window.isLive"))
    return page.locator(".tile .head, .chart .values").first


def seen(page: Page) -> str:
    return page.evaluate("[...seen].join('|')")


@pytest.mark.parametrize("view", ["now?range=Hour", "stream?id=probe&range=Hour"])
@pytest.mark.parametrize(
    ("good", "failed"),
    [
        ({"temperature": 20.5}, {"temperature": -127}),
        ({"v": 20.5, "q": True}, {"v": -127, "q": False}),
        ({"v": 20.5}, {"v": -127, "quality": "bad"}),
        ({"Value": {"Body": 20.5}}, {"Value": {"Body": -127}, "StatusCode": 0x80310000}),
        ({"v": 20.5, "q": True}, {"q": False}),
    ],
    ids=["code", "flag", "new flag", "wrapper", "no value"],
)
def test_a_live_failure_is_named_and_its_value_never_shown(page, visit, store, view, good, failed) -> None:
    history(store, "probe", good)
    shown = follow_live(page, visit, store, view)
    page.evaluate(WATCH)
    # The second failure follows the node's verdict on the first.
    for _ in range(2):
        send(store, "probe", good, failed)
        expect(shown).to_contain_text("sensor failed")
        expect(shown).not_to_contain_text(re.compile("20.5|just now"))
        send(store, "probe", good)
        expect(shown.locator("strong")).to_contain_text("20.5")
        expect(shown).not_to_contain_text("sensor failed")
    assert "20.5" in seen(page)
    assert "127" not in seen(page)


def test_a_bad_flag_with_the_time_and_the_value_of_the_last_good_reading_is_not_trusted(page, visit) -> None:
    script = """async () => {
        const { hasUnknownFlags, noteLatest } = await import("./page/charts/readings.js");
        const timestamp = "2027-01-01T00:00:00Z";
        const event = (version, q) => ({ stream_id: "s", version, event_type: "t", timestamp, data: { v: 1, q } });
        const field = { type: "t", field: "v", epoch_us: Date.parse(timestamp) * 1000 };
        const verdict = (version, more) => noteLatest([{ stream_id: "s", version, fields: [{ ...field, ...more }] }]);
        const waits = (version, q) => hasUnknownFlags(event(version, q), "v");
        const found = [waits(1, false)];
        verdict(1, { failed: true });
        found.push(waits(2, false));
        verdict(3);
        found.push(waits(3, true), waits(4, false));
        verdict(4, { epoch_us: field.epoch_us + 5000 }); // so that event was a late one
        return [...found, waits(5, false), waits(6, true)];
    }"""
    visit("streams")
    assert page.evaluate(script) == [True, True, False, True, True, False]


@pytest.mark.parametrize("view", ["now?range=Hour", "stream?id=probe&range=Hour"])
@pytest.mark.parametrize("flag", [{"q": True}, {"status": "ok"}])
def test_a_good_flag_does_not_wait_for_the_node_once_it_was_accepted(page, visit, store, view, flag) -> None:
    history(store, "probe", {"v": 20} | flag)
    value = follow_live(page, visit, store, view).locator("strong")
    plot = page.locator(".plot > svg").first
    for reading in (21, 22, 23, 24):
        if reading == 23:
            page.evaluate(HOLD_READS)
        send(store, "probe", {"v": reading} | flag)
        expect(value).to_have_text(str(reading))
        expect(plot).to_have_accessible_name(re.compile(f"highest {reading}"))


def test_a_tile_names_the_field_that_has_failed_also_on_a_phone(page, visit, store, node) -> None:
    history(store, "boiler", {"power": 900, "temperature": 55.5})
    history(store, "cellar", {"temperature": 11.5, "humidity": 70})
    history(store, "shed", {"temperature": -127})
    send(store, "boiler", {"power": 950, "temperature": -127})
    send(store, "cellar", {"temperature": -127, "humidity": 71})
    node.call("PATCH", f"/v1/stores/{store.name}/overrides?stream=boiler", {"fields": {"power": {"rank": 0}}})
    visit("now?range=Hour")
    boiler, cellar, shed = (card(page, name) for name in ("boiler", "cellar", "shed"))
    expect(boiler.locator(".others").filter(has_text="Temperature")).to_have_text("Temperature sensor failed")
    expect(cellar).to_contain_text("1 reading ignored as faulty.")
    for _ in ("wide", "phone"):
        expect(boiler.locator(".head strong")).to_contain_text("950")
        expect(boiler.locator(".head .badge")).to_have_text("Temperature: sensor failed")
        for tile in (cellar, shed):
            expect(tile.locator(".head strong")).to_have_text("–")  # noqa: RUF001 - the page shows this dash
            expect(tile.locator(".head .badge")).to_have_text("sensor failed")
        expect(page.locator(".tiles").first).not_to_contain_text(re.compile(r"55\.5|11\.5|127|null"))
        page.set_viewport_size(PHONE)
    for tile in (boiler, cellar):
        tile.locator(".head").click()
    expect(boiler.locator(".chart")).to_have_count(2)
    check_view(page, "tiles-failed")


def test_the_long_name_of_a_failed_field_does_not_cover_the_value_on_a_phone(
    page, visit, store, node
) -> None:
    record(store, "boiler", "read", [(0, {"power": 12345.67, "temperature": -127})])
    fields = {"power": {"rank": 0, "unit": "W"}, "temperature": {"label": "Warm water at the upper outlet"}}
    node.call("PATCH", f"/v1/stores/{store.name}/overrides?stream=boiler", {"fields": fields})
    page.set_viewport_size(PHONE)
    visit("now")
    badge, value = (page.locator(f".tile .head {each}").bounding_box() for each in (".badge", "strong"))
    assert badge["x"] + badge["width"] <= value["x"]


def test_a_detector_that_fails_keeps_its_state_of_danger_but_no_other(page, visit, store) -> None:
    for stream, is_wet in (("bath", True), ("sink", False)):
        record(store, stream, "read", [(10, {"water_leak": is_wet})])
        send(store, stream, {"water_leak": False, "StatusCode": "BadSensorFailure"})
    visit("now")
    bath, sink = (card(page, name).locator(".head") for name in ("bath", "sink"))
    expect(bath).to_contain_text(re.compile("wet.*sensor failed.*10 minutes ago"))
    expect(sink).to_contain_text("sensor failed")
    expect(sink).not_to_contain_text("dry")


def test_the_form_of_an_alarm_does_not_call_the_last_good_value_current(page, visit, store) -> None:
    history(store, "cellar", {"temperature": 11.5})
    send(store, "cellar", {"temperature": -127})
    visit("chart?stream=cellar&field=temperature&range=Hour")
    check_view(page, "chart-failed")
    press(page, "Make an alarm")
    expect(page.get_by_role("dialog")).to_contain_text("Temperature: sensor failed.")


def test_a_retained_value_has_an_unknown_age_until_a_new_one_arrives(page, own_node) -> None:
    with closing(Mosquitto()) as broker:
        broker.start()
        broker.publish("cellar", '{"temperature": 11.5, "humidity": 70}', retain=True)
        own_node.call("PUT", "/v1/inputs/home", {"url": broker.url, "topics": ["cellar"]})
        page.goto(own_node.url)
        tile = card(page, "cellar")
        expect(tile.locator(".head")).to_contain_text("age unknown")
        expect(tile.locator(".head strong")).to_have_class("old")
        expect(tile).to_contain_text("70 % (age unknown)")
        check_view(page, "tile-retained")
        expect(tile.locator(".head")).to_contain_text("age unknown")
        page.set_viewport_size({"width": 1280, "height": 800})
        broker.publish("cellar", '{"temperature": 12.5, "humidity": 71}', retain=True)
        expect(tile.locator(".head")).to_contain_text("just now")
        expect(tile).not_to_contain_text("age unknown")
        page.close()


@pytest.mark.parametrize("view", ["now?range=Hour", "stream?id=probe&range=Hour"])
def test_a_live_event_says_whether_its_value_was_retained(page, visit, store, view) -> None:
    history(store, "probe", {"level": 20})
    shown = follow_live(page, visit, store, view)
    page.evaluate(HOLD_READS)
    # A point of line protocol may have a tag of that name, which is text.
    for level, retained, count in ((22, True, 1), (23, "true", 0)):
        store.streams.append(
            "probe", ANY_VERSION, [NewEvent("read", {"level": level}, {"retained": retained})]
        )
        expect(shown.locator("strong")).to_have_text(str(level))
        expect(shown.get_by_text("age unknown")).to_have_count(count)
