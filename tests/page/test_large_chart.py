"""Tests for the web page's full-width chart: its lines, its controls and its URL."""

from __future__ import annotations

import csv
import re
from datetime import datetime, timedelta
from urllib.parse import parse_qsl, quote, urlencode

from playwright.sync_api import Page, expect

from tests.support.farm import HOSTILE_FIELD, HOSTILE_STATE, HOSTILE_STREAM, record, record_hostile
from tests.support.fixtures.page import check_view, fill, follow, press


def chart(**parameters: str) -> str:
    return f"chart?{urlencode(parameters, quote_via=quote)}"


def address(page: Page) -> dict[str, str]:
    return dict(parse_qsl(page.evaluate("location.hash").partition("?")[2]))


def downloaded(page: Page) -> list[dict[str, str]]:
    with page.expect_download() as download:
        press(page, "Download CSV")
    with download.value.path().open(encoding="utf-8-sig", newline="") as file:
        return [*csv.DictReader(file)]


def test_a_pattern_draws_a_line_for_each_stream_and_downloads_what_is_shown(page, visit, store, farm) -> None:
    visit(chart(stream_pattern="air-*", field="celsius", unit="°C", range="Week"))
    expect(page.locator(".chart")).to_contain_text("highest 48.5 °C")
    lines = page.locator(".line")
    assert [line.get_attribute("d").count("M") for line in lines.all()] == [2, 1], "only the outage is a gap"
    page.get_by_role("img", name="Temperature").hover()
    expect(page.locator(".tip")).to_contain_text("air-greenhouse")
    check_view(page, "chart-pattern")
    page.get_by_role("button", name="air-cellar").click()
    follow(page, "All")
    page.reload()
    expect(lines).to_have_count(1)
    rows = downloaded(page)
    assert {row["stream_id"] for row in rows} == {"air-greenhouse"}
    assert (sum(int(row["count"]) for row in rows), max(float(row["max"]) for row in rows)) == (2016, 48.5)
    record(store, "air-shed", "air_measured", [(0, {"celsius": -3})])
    expect(page.get_by_role("button", name="air-shed")).to_contain_text("-3 °C")


def test_dragging_zooms_and_the_address_keeps_the_range(page, visit, farm) -> None:
    visit(chart(stream="tank", field="litres", range="Week"))
    expect(page.locator(".values")).to_contain_text("silent")
    week_ago = page.get_by_label("From").input_value()
    box = page.get_by_role("img", name="litres").bounding_box()
    page.mouse.move(box["x"] + box["width"] * 4 / 7, box["y"] + 50)
    page.mouse.down()
    page.mouse.move(box["x"] + box["width"] * 3 / 7, box["y"] + 50)
    page.mouse.up()
    expect(page).to_have_url(re.compile("until="))
    since, until = (datetime.fromisoformat(address(page)[name]) for name in ("from", "until"))
    assert abs(until - since - timedelta(days=1)) < timedelta(hours=1)
    expect(page.get_by_label("From")).not_to_have_value(week_ago)  # the form is replaced after the address
    fill(page, {"From": "2020-01-02T05:30", "To": "2020-01-01T05:30"})
    press(page, "Show")
    expect(page.get_by_role("alert")).to_have_text("From must be earlier than To.")
    fill(page, {"To": "2020-01-04T05:30"})
    press(page, "Show")
    expect(page.locator(".chart")).to_contain_text("No values in this time")
    assert address(page)["from"] == "2020-01-02T00:00:00.000Z"
    press(page, "Zoom out")
    expect(page.get_by_label("From")).to_have_value("2020-01-01T05:30")
    page.go_back()
    expect(page.get_by_label("From")).to_have_value("2020-01-02T05:30")


def test_held_values_and_states_are_read_by_keyboard_and_touch(page, visit, store, farm) -> None:
    visit(chart(stream="thermostat", field="target_celsius", range="Hour"))
    expect(page.locator(".line")).to_have_attribute("d", re.compile(r"M0,50.*H100V50$"))
    expect(page.locator(".values")).to_have_text("19.5 °C 2 days ago")
    follow(page, "Week")
    expect(page.locator(".chart")).to_contain_text("Lowest 17")
    for key, value in (("Home", "18"), ("ArrowRight", "20"), ("End", "19.5"), ("ArrowLeft", "21")):
        page.get_by_role("img", name="target").press(key)
        expect(page.locator(".tip b")).to_have_text(f"{value} °C")
    check_view(page, "chart-held")
    visit(chart(stream="door", field="open", range="Week"))
    expect(page.locator(".state:not(.inactive)")).to_have_count(21)
    box = page.get_by_role("img", name="open").bounding_box()
    touch = page.context.new_cdp_session(page)
    finger = {"x": box["x"] + box["width"] - 1, "y": box["y"] + 20}
    touch.send("Input.dispatchTouchEvent", {"type": "touchStart", "touchPoints": [finger]})
    touch.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})
    expect(page.locator(".tip b")).to_have_text("closed")
    record(store, "door", "door_moved", [(0, {"open": True})])
    expect(page.locator(".values strong")).to_have_text("open")
    press(page, "Make an alarm")
    fill(page, {"Name": "draught"})
    expect(page.get_by_label("Or equals the text")).to_have_value("true")
    press(page, "Save")
    expect(page.locator(".chart")).to_contain_text("Alarm draught watches for open.")
    check_view(page, "chart-states")


def test_an_alarm_is_made_from_a_chart_and_drawn_in_it(page, visit, store, farm) -> None:
    visit(chart(stream="air-greenhouse", field="celsius", range="Day"))
    press(page, "Make an alarm")
    fill(page, {"Name": "hot", "Above": "30"})
    press(page, "Save")
    expect(page.locator("text.limit")).to_have_text("hot: above 30 °C")
    expect(page.locator("path.limit")).to_have_count(1)
    record(store, "air-greenhouse", "air_measured", [(0, {"celsius": 33}), (0, {"celsius": 20})])
    expect(page.locator(".chart")).to_contain_text("Alarm hot fired")
    page.get_by_role("img", name="Temperature").press("End")
    expect(page.locator(".tip")).to_contain_text("Alarm hot")
    check_view(page, "chart-alarm")
    visit(chart(stream="air-cellar", field="celsius"))
    expect(page.get_by_role("img", name="air-cellar")).to_be_visible()
    expect(page.locator(".limit, .firing")).to_have_count(0)


def test_hostile_names_stay_text_in_the_chart_and_in_the_download(page, visit, store) -> None:
    record_hostile(store)
    visit(chart(stream_pattern="x<*", field="<script>", range="Hour"))
    expect(page.locator(".chart")).to_contain_text(HOSTILE_STATE)
    check_view(page, "chart-hostile")
    assert {row["last"] for row in downloaded(page)} == {HOSTILE_STATE, "'=1+1"}
    visit(chart(stream=HOSTILE_STREAM, field=HOSTILE_FIELD, range="Hour"))
    expect(page.locator(".chart")).to_contain_text("Lowest 2, highest 57")
    assert {(row["stream_id"], row["field"]) for row in downloaded(page)} == {
        (HOSTILE_STREAM, f"'{HOSTILE_FIELD}")
    }


def test_a_sample_is_marked_until_the_exact_values_arrive(page, visit, store) -> None:
    record(store, "well", "measured", [(1, {"metres": 4})])
    sampled = True

    def respond(route) -> None:
        route.fulfill(json=route.fetch().json() | {"sampled": sampled})

    page.route(re.compile(r"/series\?"), respond)
    visit(chart(stream="well", field="metres"))
    expect(page.locator(".chart")).to_contain_text("This is a sample")
    sampled = False
    expect(page.locator(".chart")).not_to_contain_text("This is a sample")
    page.unroute_all(behavior="wait")


def test_a_broken_address_is_explained(page, visit) -> None:
    for parameters, message in (
        ({"stream": "a"}, "names no field"),
        ({"lines": "[{"}, "is damaged"),
        ({"field": "a", "from": "yesterday"}, "needs two times"),
    ):
        visit(chart(**parameters))
        expect(page.get_by_role("alert")).to_contain_text(message)
