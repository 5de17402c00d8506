"""Tests that the web page's start view shows the user's sensors without any configuration."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import Locator, Page, expect

import shoal.sync
from shoal.security.tokens import TokenFile
from tests.support.farm import DAY, HOUR, every_five_minutes, record, record_hostile
from tests.support.fixtures.page import card, check_view, fill, follow, press
from tests.support.waiting import equal_to, eventually_sync

PAGE = 500
FARM = ["air-cellar", "air-greenhouse", "door", "pump", "tank", "thermostat"]


def sensors(page: Page) -> Locator:
    return page.locator(".tile h3")


def shown_range(page: Page) -> Locator:
    return page.get_by_role("navigation", name="Time range").locator("[aria-current]")


@pytest.mark.usefixtures("farm")
def test_a_week_of_six_sensors_appears_by_itself(page, visit) -> None:
    visit("now")
    expect(sensors(page)).to_have_text(FARM)
    expect(shown_range(page)).to_have_text("Week")
    greenhouse = card(page, "air-greenhouse")
    expect(greenhouse.locator(".others a")).to_have_text(["Humidity"])
    expect(greenhouse.get_by_role("img", name="highest 48.5 °C")).to_be_visible()
    expect(greenhouse).to_contain_text("minutes ago")
    expect(card(page, "pump").get_by_role("img", name="States: OFF, ON")).to_be_visible()
    expect(card(page, "door").get_by_role("img", name="States: closed, open")).to_be_visible()
    expect(page.locator(".sensors section", has_text="silent").locator("h3")).to_have_text(["tank"])
    check_view(page, "first-view")
    cellar = card(page, "air-cellar").locator(".line").first
    assert cellar.get_attribute("d").count("M") == 2, "the outage is a gap, and the late batch is none"
    page.set_viewport_size({"width": 1280, "height": 720})
    follow(page, "Hour")
    expect(
        card(page, "thermostat").get_by_role("img", name="Lowest 19.5 °C, highest 19.5 °C")
    ).to_be_visible()
    expect(card(page, "tank")).to_contain_text("24 hours ago")
    check_view(page, "first-view-hour")


@pytest.mark.parametrize(
    ("ages", "expected"),
    [
        pytest.param(every_five_minutes(30 * DAY), "Day", id="five minutes"),
        pytest.param(every_five_minutes(HOUR), "Hour", id="a new sensor"),
        pytest.param([0], "Hour", id="one reading"),
        pytest.param([second / 60 for second in range(900, 0, -1)], "10 min", id="every second"),
        pytest.param(range(90 * DAY, 0, -DAY), "Year", id="daily"),
        pytest.param(every_five_minutes(801 * DAY, 800 * DAY), "All", id="an old import"),
        pytest.param([-DAY], "Hour", id="a clock that is ahead"),
    ],
)
def test_the_first_range_fits_the_data(page, visit, store, ages, expected) -> None:
    record(store, "well", "measured", [(ago, {"metres": 3}) for ago in ages])
    visit("now")
    expect(shown_range(page)).to_have_text(expected)


def test_a_chosen_range_is_remembered_and_an_unknown_one_is_ignored(page, visit, store) -> None:
    record(store, "well", "measured", [(0, {"metres": 3})])
    visit("now")
    follow(page, "Month")
    expect(shown_range(page)).to_have_text("Month")
    visit("now?range=Fortnight")
    page.reload()
    expect(shown_range(page)).to_have_text("Month")


def test_the_view_opens_when_the_browsers_storage_is_full(page, visit, store) -> None:
    record(store, "well", "measured", [(0, {"metres": 3})])
    page.add_init_script(
        "Storage.prototype.setItem = () => { throw new DOMException('', 'QuotaExceededError') }"
    )
    visit("now?range=Day")
    expect(card(page, "well").locator(".head strong")).to_have_text("3")


def test_new_streams_and_fields_appear_while_the_view_is_open(page, visit, store) -> None:
    record(store, "diary", "noted", [(0, {"note": "The bees were calm today, and the queen was seen."})])
    visit("now")
    expect(card(page, "No sensors yet")).to_be_visible()
    check_view(page, "first-view-empty")
    page.set_viewport_size({"width": 1280, "height": 720})
    record(
        store, "hive", "weighed", [(ago, {"scale/1": {"net.kg": 31.5}}) for ago in every_five_minutes(DAY)]
    )
    expect(card(page, "hive").locator(".head strong")).to_have_text("31.5")
    expect(shown_range(page)).to_have_text("Day")
    plot = card(page, "hive").locator("[role=img]")
    plot.focus()
    record(store, "bath", "weighed", [(0, {"scale/1": {"net.kg": 99}})])
    expect(sensors(page)).to_have_text(["bath", "hive"])
    expect(plot).to_be_focused()
    record(store, "hive", "checked", [(0, {"bees": 9000})])
    expect(card(page, "hive")).to_contain_text("9,000")


def test_the_other_fields_show_their_latest_value(page, visit, store) -> None:
    values = {"a": 1, "b": 2, "c": 3, "d": 4, "battery_percent": 80, "state": "ON"}
    record(store, "plug", "reported", [(ago, values) for ago in every_five_minutes(HOUR)])
    record_hostile(store)
    visit("now")
    expect(card(page, "plug").locator("[role=img]")).to_have_count(1)
    record(store, "plug", "reported", [(0, values | {"battery_percent": 79})])
    expect(card(page, "plug")).to_contain_text("Battery 79 %")
    expect(card(page, "x<img src=x")).to_contain_text(re.compile(r"<i>ON</i>|=1\+1"))
    expect(page.locator("main").locator("img, script, i")).to_have_count(0)
    card(page, "plug").locator("summary").click()
    check_view(page, "first-view-hostile")
    press(page, "plug")
    follow(page, "Battery")
    expect(page.locator("h1")).to_contain_text(re.compile("plug: battery", re.IGNORECASE))


def test_1000_streams_are_paged_and_searched(page, visit, node, store_name) -> None:
    names = [f"Bed-{number:03}" for number in range(1000)]
    for start in range(0, 1000, 100):
        events = [{"event_type": "measured", "data": {"moisture": 40}}]
        writes = [{"stream_id": name, "events": events} for name in names[start : start + 100]]
        node.call("POST", f"/v1/stores/{store_name}/appends", {"appends": writes})
    visit("now")
    expect(sensors(page)).to_have_text(names[:PAGE])
    follow(page, "Next page")
    expect(sensors(page)).to_have_text(names[PAGE : 2 * PAGE])
    search = page.get_by_role("searchbox")
    search.press_sequentially("bed-01")
    expect(sensors(page)).to_have_text(names[10:20])
    expect(search).to_be_focused()
    expect(page.get_by_role("link", name="Next page")).to_have_count(0)
    follow(page, "Week")
    page.reload()
    expect(sensors(page)).to_have_text(names[10:20])
    search.fill("%")
    expect(page.get_by_text("No stream with values was found.")).to_be_visible()


def test_a_token_for_some_streams_sees_only_their_sensors(own_node, page) -> None:
    with shoal.sync.connect(own_node.url) as store:
        for stream in ("bed-1", "wages"):
            record(store, stream, "measured", [(0, {"amount": 40})])
    token = TokenFile(own_node.data_dir).add("read", streams=["bed-*"])
    eventually_sync(lambda: page.request.get(f"{own_node.url}/v1/info").status, equal_to(401))
    page.goto(own_node.url)
    fill(page, {"Token": token})
    press(page, "Sign in")
    expect(sensors(page)).to_have_text(["bed-1"])
    expect(card(page, "bed-1").locator(".head strong")).to_have_text("40")
