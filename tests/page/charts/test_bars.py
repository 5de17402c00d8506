"""Tests the bars of counters, and that charts use the descriptions of their fields."""

from __future__ import annotations

import csv
import json
import re
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import Page, expect

from shoal import ANY_VERSION, NewEvent
from tests.support.farm import DAY, record
from tests.support.fixtures.page import check_view, follow, press
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import eventually_sync

METER = {"label": "Energy", "unit": "kWh", "counter": True}


@pytest.fixture
def describe(node, store_name):
    """Returns a function that gives a stream a title, and one of its fields a description."""

    def override(stream: str, title: str, field: str, description: dict) -> None:
        body = {"title": title, "fields": {field: description}}
        node.call("PATCH", f"/v1/stores/{store_name}/overrides?stream={stream}", body)

    return override


def hourly(store, start: datetime, readings) -> None:
    """Append one reading in each hour, 10 minutes after it begins."""
    events = [
        NewEvent("read", {"total": total}, occurred_at=start + timedelta(hours=hour, minutes=10))
        for hour, total in enumerate(readings)
    ]
    store.streams.append("meter", ANY_VERSION, events)


def read_bars(page: Page) -> list[str]:
    """The tooltip of each bar, as the keyboard reaches it."""
    tips = []
    for index in range(page.locator(".bar").count()):
        page.locator(".plot > svg").press("ArrowRight" if index else "Home")
        tips.append(" ".join(page.locator(".tip").text_content().split()))
    return tips


def test_a_counter_has_live_bars_and_can_show_its_readings(page, visit, store, describe) -> None:
    record(store, "meter", "read", [(ago, {"total": 5000 - ago / 10}) for ago in range(610, 0, -10)])
    describe("meter", "Heat pump", "total", METER)
    visit("chart?stream=meter&field=total&range=Day")
    expect(page.locator("h1")).to_have_text("Heat pump: Energy")
    total = page.locator(".values strong")
    expect(total).to_have_text("60 kWh")
    expect(page.locator(".axis span").last).to_have_text("0")
    assert read_bars(page)[5].endswith(":00: 6 kWh")
    check_view(page, "chart-bars")
    # The meter goes on, sends a false zero, goes on, and is reset.
    for reading, expected in ((5001, 62), (0, 62), (5002, 63), (3, 66)):
        record(store, "meter", "read", [(0, {"total": reading})])
        if not reading:
            page.wait_for_event("requestfinished", lambda request: "/series?" in request.url)
        expect(total).to_have_text(f"{expected} kWh")
    for name, period in (("Week", "day"), ("Year", "month"), ("All", "hour")):
        follow(page, name)
        expect(page.locator(".chart")).to_contain_text(f"Increase per {period}")
        expect(total).to_have_text("66 kWh")
    press(page, "Show readings")
    expect(total).to_have_text("3 kWh")
    expect(page.locator(".bar")).to_have_count(0)


@pytest.mark.parametrize(
    ("zone", "since", "hours"),
    [("Europe/Berlin", "2024-03-29T23:00Z", 23), ("Australia/Adelaide", "2024-03-29T13:30Z", 24)],
)
def test_the_bars_are_whole_days_of_the_browsers_zone(
    browser, node, store, describe, zone, since, hours
) -> None:
    midnight = datetime.fromisoformat(since)
    hourly(store, midnight - timedelta(hours=1), range(1000, 1130))
    since, until = (f"{midnight + timedelta(hours=each):%FT%TZ}" for each in (5, 90))
    describe("meter", "Meter", "total", METER)
    with browser.new_context(timezone_id=zone, locale="en-GB") as context:
        page = context.new_page()
        page.goto(
            f"{node.url}/?store={store.name}#/chart?stream=meter&field=total&from={since}&until={until}"
        )
        expect(page.locator(".bar")).to_have_count(4)
        expect(page.locator("text.time")).to_have_text(["30 Mar", "31 Mar", "1 Apr", "2 Apr"])
        assert [tip.replace(",", "") for tip in read_bars(page)] == [
            "Sat 30 Mar 2024: 24 kWh",
            f"Sun 31 Mar 2024: {hours} kWh",
            "Mon 1 Apr 2024: 24 kWh",
            "Tue 2 Apr 2024: 24 kWh",
        ]


def test_the_hour_that_occurs_twice_has_two_bars_that_name_their_zones(
    browser, node, store, describe
) -> None:
    hourly(store, datetime(2024, 10, 26, 20, tzinfo=UTC), range(1000, 1010))
    describe("meter", "Meter", "total", METER)
    night = "from=2024-10-26T23:00:00Z&until=2024-10-27T03:00:00Z"
    with browser.new_context(timezone_id="Europe/Berlin", locale="en-GB") as context:
        page = context.new_page()
        page.goto(f"{node.url}/?store={store.name}#/chart?stream=meter&field=total&{night}")
        expect(page.locator(".bar")).to_have_count(4)
        assert [re.findall(r"\d\d:00(?: CES?T)?", tip) for tip in read_bars(page)] == [
            ["01:00", "02:00"],
            ["02:00 CEST", "02:00 CET"],
            ["02:00 CET", "03:00 CET"],
            ["03:00", "04:00"],
        ]


def test_a_small_dip_keeps_the_baseline_and_an_outage_is_named(page, visit, store, describe) -> None:
    readings = {600: 100, 540: 102, 480: 101.99, 120: 110}
    record(store, "meter", "read", [(ago, {"total": total}) for ago, total in readings.items()])
    describe("meter", "Meter", "total", METER)
    visit("chart?stream=meter&field=total&range=Day")
    expect(page.locator(".values strong")).to_have_text("10 kWh")
    expect(page.locator(".axis span").last).to_have_text("0")
    *_, dip, after_outage = read_bars(page)
    assert dip.endswith("-0.01 kWh")
    assert "8.01 kWh since the reading of" in after_outage


def test_bars_are_no_finer_than_the_roll_ups(page, visit, store, describe) -> None:
    start = datetime(2024, 5, 1, tzinfo=UTC)
    hourly(store, start, range(1000, 1100))
    store.retention.set("meter", max_count=100_000, roll_up_ms=DAY * 60_000)
    store.streams.scavenge("meter", keep_versions=1, require_snapshot=False)
    describe("meter", "Meter", "total", METER)
    visit("chart?stream=meter&field=total&from=2024-05-02T00:00Z&until=2024-05-03T12:00Z")
    expect(page.locator(".chart")).to_contain_text("Increase per day, at most 24 kWh")


def test_a_sample_has_no_bars_and_no_total(page, visit, store, describe) -> None:
    record(store, "meter", "read", [(9, {"total": 4}), (1, {"total": 6})])
    sampled = True
    page.route(
        re.compile(r"/series\?"),
        lambda route: route.fulfill(json=route.fetch().json() | {"sampled": sampled}),
    )
    describe("meter", "Meter", "total", METER)
    visit("chart?stream=meter&field=total")
    expect(page.locator(".chart")).to_contain_text("still adding up")
    expect(page.locator(".values strong")).to_have_text("–")  # noqa: RUF001 - the page shows this dash
    sampled = False
    expect(page.locator(".values strong")).to_have_text("2 kWh")
    page.unroute_all(behavior="wait")


def test_the_lines_of_a_pattern_have_their_titles_and_units(page, visit, store, describe) -> None:
    for stream, title, unit in (("a", "Attic", "°C"), ("b", "Barn", "°F"), ("c", "Barn", "°F")):
        record(store, stream, "read", [(5, {"air": 20})])
        describe(stream, title, "air", {"unit": unit})
    visit("chart?stream_pattern=*&field=air")
    expect(page.locator(".values button bdi")).to_have_text(
        ["Attic", "20 °C", "Barn (b)", "20 °F", "Barn (c)", "20 °F"]
    )


def test_states_are_shown_in_their_words(page, visit, store) -> None:
    record(store, "door", "moved", [(50, {"contact": False}), (30, {"contact": True})])
    visit("chart?stream=door&field=contact&range=Hour")
    expect(page.locator(".values strong")).to_have_text("closed")
    expect(page.locator("text.inside.inactive")).to_have_text("closed")
    page.locator(".plot > svg").press("Home")
    expect(page.locator(".tip b")).to_have_text("open")


def test_an_assumed_reset_is_shown_on_bars_tiles_and_in_the_file(page, visit, store, describe) -> None:
    readings = {600: 100, 540: 102, 480: 106, 420: 0, 360: 0, 300: 0, 240: 5, 180: 9, 120: 3, 60: 4}
    record(store, "meter", "read", [(ago, {"total": total}) for ago, total in readings.items()])
    describe("meter", "Meter", "total", METER)
    visit("chart?stream=meter&field=total&range=Day")
    expect(page.locator(".plot .reset")).to_have_count(2)
    assert [at for at, tip in enumerate(read_bars(page)) if tip.endswith(" kWh, reset assumed")] == [3, 8]
    check_view(page, "chart-resets")
    with page.expect_download() as download:
        press(page, "Download CSV")
    rows = [*csv.DictReader(download.value.path().read_text("utf-8-sig").splitlines())]
    assert [row["increase"] for row in rows if row["reset"] == "true"] == ["0", "3"]
    assert [*rows[0]][-3:] == ["increase", "reset", "local_time"]
    page.set_viewport_size({"width": 1366, "height": 768})
    visit("now?range=Day")
    expect(page.locator(".tile", has_text="Meter")).to_contain_text("Reset assumed.")
    check_view(page, "tile-resets")
    visit("chart?stream=meter&field=total&range=Hour")
    expect(page.locator(".chart")).not_to_contain_text("Reset assumed.")


def test_co2_has_ppm_only_while_its_reading_cannot_be_a_percentage(page, visit, store) -> None:
    for ago, reading, shown in ((9, 0, "0"), (5, 640, "640 ppm")):
        record(store, "room", "read", [(ago, {"co2": reading})])
        visit("chart?stream=room&field=co2&range=Hour")
        page.reload()
        expect(page.locator(".values strong")).to_have_text(shown)


def test_the_bars_of_a_net_meter_go_below_zero_also_live(page, visit, node, store) -> None:
    config = {
        "state_topic": "grid",
        "name": "Grid",
        "state_class": "total",
        "unit_of_measurement": "kWh",
        "device_class": "energy",
    }
    with closing(Mosquitto()) as broker:
        broker.start()
        broker.publish("homeassistant/sensor/grid/config", json.dumps(config), retain=True)
        node.call("PUT", f"/v1/stores/{store.name}/inputs/home", {"url": broker.url, "discover": True})
        readings = {600: 10, 540: 50, 480: 48, 420: 20, 360: -30, 300: -40, 1: -40}
        record(store, "home/grid", "message", [(ago, {"value": total}) for ago, total in readings.items()])
        latest = f"/v1/stores/{store.name}/latest?stream=home/grid"
        eventually_sync(lambda: node.call("GET", latest)["streams"][0]["fields"][0]["counter"])
        visit("chart?stream=home/grid&field=value&range=Day")
        total = page.locator(".values strong")
        expect(total).to_have_text("-50 kWh")
        assert [tip.rpartition(": ")[2] for tip in read_bars(page)[1:4]] == ["40 kWh", "-2 kWh", "-28 kWh"]
        expect(page.locator(".chart")).to_contain_text("at least -50 kWh and at most 40 kWh")
        for reading in (-41, -43, -90):
            record(store, "home/grid", "message", [(0, {"value": reading})])
            expect(total).to_have_text(f"{reading - 10} kWh")
        expect(page.locator(".reset")).to_have_count(0)
        check_view(page, "chart-net-meter")


def test_a_small_step_back_of_a_net_meter_is_no_noise_and_needs_no_reload(page, visit) -> None:
    script = """async (resets) => {
        const { addReading, barExtent, periodFor, runsBothWays } = await import("./page/charts/bars.js");
        const { Line, single } = await import("./page/charts/line.js");
        const line = new Line("grid", "", [single(1000, -40)], { resets });
        const bars = [{ value: 40, reading: 50 }, { value: -2, reading: 48 }];
        return [addReading(line, single(2000, -41), periodFor(1)), barExtent(bars, runsBothWays(line))];
    }"""
    visit("streams")
    assert [page.evaluate(script, resets) for resets in (False, None)] == [[True, [-2, 40]], [False, [0, 40]]]
