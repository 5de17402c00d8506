"""Browser tests for the list of streams, and for a stream's charts, table and CSV download."""

from __future__ import annotations

import csv
import re

import pytest
from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from tests.support.farm import record
from tests.support.fixtures.page import card, check_view, fill, follow, press


@pytest.mark.usefixtures("farm")
def test_a_stream_is_listed_with_its_last_event_and_has_charts_a_table_and_a_download(
    page, visit, store
) -> None:
    store.streams.append("shed", ANY_VERSION, [NewEvent("built", {}, occurred_at="2020-03-01T12:00:00Z")])
    visit("streams")
    expect(page.get_by_role("row", name="shed")).to_contain_text("2020-03-01 17:30:00 +05:30")
    check_view(page, "streams-farm")
    follow(page, "air-greenhouse")
    expect(page.locator(".chart h2")).to_have_text(["Temperature", "Humidity"])
    expect(page.locator("th")).to_have_text(["Version", "Time", "Type", "celsius", "humidity"])
    follow(page, "Month")
    expect(page.locator(".chart").first).to_contain_text("48.5")
    check_view(page, "stream-farm")
    with page.expect_download() as download:
        press(page, "Download CSV")
    rows = list(csv.DictReader(download.value.path().read_text("utf-8-sig").splitlines()))
    assert {row["field"] for row in rows} == {"celsius", "humidity"}
    assert max(float(row["max"]) for row in rows if row["field"] == "celsius") == 48.5
    follow(page, "Temperature")
    expect(page.locator("h1")).to_have_text("air-greenhouse: Temperature")
    page.go_back()
    page.locator("td[data-label=Type] a").first.click()
    follow(page, "humidity")
    expect(page.get_by_role("button", name="Add to dashboard")).to_be_visible()


def test_every_field_has_its_own_column_whatever_its_name(page, visit, store) -> None:
    odd = {
        "Time": "noon",
        "7": False,
        "__proto__": 0,
        "a": {"b": 1},
        "a.b": 2,
        "<b>": [None],
        "id": 2**62 + 1,
    }
    store.streams.append("odd", ANY_VERSION, [NewEvent("bare", 21.5), NewEvent("odd", odd)])
    store.streams.append(
        "wide", ANY_VERSION, [NewEvent("wide", {f"text-{n}": "word " * 20 for n in range(23)})]
    )
    visit("stream?id=odd")
    names = ["7", "Time", "__proto__", "a.b", '"a.b"', "<b>", "id", "Data"]
    expect(page.locator("th")).to_have_text(["Version", "Time", "Type", *names])
    cells = page.locator("tbody td:nth-child(n+4)")
    expect(cells).to_have_text(["false", "noon", "0", "1", "2", "[null]", str(2**62 + 1), *[""] * 8, "21.5"])
    visit("stream?id=wide")
    expect(page.get_by_text("The table leaves out 3 fields")).to_be_visible()
    check_view(page, "stream-wide")


def test_fields_that_a_tile_leaves_out_are_counted_and_shown_with_the_stream(page, visit, store) -> None:
    record(store, "pump", "measured", [(7_200, {"rare": 77})])
    record(store, "pump", "measured", [(1, {f"f{number}": 1 for number in range(25)})] * 20)
    record(store, "wide", "measured", [(1, {"spectrum": [1] * 300})])
    visit("now")
    expect(card(page, "wide")).to_contain_text("too many fields to list them all")
    card(page, "pump").get_by_text("More values").click()
    card(page, "pump").get_by_role("link", name="2 more fields").click()
    expect(card(page, "More fields")).to_contain_text(re.compile(r"[Rr]are 77\s+\(5 days ago\)"))


def test_a_stream_whose_latest_values_are_uncertain_is_marked_in_each_view(page, visit, store) -> None:
    for stream in ("late", "punctual"):
        record(store, stream, "measured", [(1, {"metres": 4})])

    def respond(route) -> None:
        found = route.fetch().json()
        for each in found["streams"]:
            each["sampled"] = each["stream_id"] == "late"
        route.fulfill(json=found)

    page.route(re.compile(r"/latest\?"), respond)
    for view, place in (
        ("now", card(page, "late")),
        ("streams", page.get_by_role("row", name=re.compile("^late"))),
        ("stream?id=late", page.locator("main", has_text="Stream late")),
    ):
        visit(view)
        expect(place).to_contain_text("newer values may exist")
        expect(page.get_by_text("newer values may exist")).to_have_count(1)
    page.unroute_all(behavior="wait")


def test_a_download_that_lacks_a_chart_is_named_partial(page, visit, store, expected_errors) -> None:
    record(store, "well", "measured", [(2, {"metres": 3}), (1, {"metres": 4})])
    expected_errors.append("/series?")
    page.route(re.compile(r"/series\?"), lambda route: route.abort())
    visit("stream?id=well")

    def downloaded_name() -> str:
        with page.expect_download() as download:
            press(page, "Download CSV")
        return download.value.suggested_filename

    assert downloaded_name() == "shoal-partial.csv"
    page.unroute_all(behavior="wait")
    expect(page.locator(".chart")).to_contain_text("Lowest 3, highest 4")
    assert downloaded_name() == "shoal.csv"


def test_the_age_of_a_long_value_stays_on_one_line(page, visit, store) -> None:
    record(store, "meter", "measured", [(5, {"total": -987_654_321_096.76})])
    visit("stream?id=meter")
    age = page.locator(".values small")
    expect(age).to_contain_text("minutes ago")
    for width in range(320, 420, 20):
        page.set_viewport_size({"width": width, "height": 740})
        assert age.evaluate("(age) => age.getClientRects().length") == 1


def test_the_search_finds_any_part_of_a_name_or_title_on_any_page(
    page, visit, node, store, store_name
) -> None:
    long_name = "zigbee2mqtt/Ground floor/Living room/Window sensor on the left"
    for stream in (*(f"a-{number}" for number in range(51)), long_name, "zz"):
        store.streams.append(stream, ANY_VERSION, [NewEvent("seen", {})])
    node.call("PATCH", f"/v1/stores/{store_name}/overrides?stream=zz", {"title": "Küche", "hidden": True})
    visit("streams")
    for typed, found in (("KÜCH", "^Küche"), (" living ROOM", long_name)):
        fill(page, {"Name or title": typed})
        press(page, "Search")
        expect(page.locator("td[data-label=Stream]")).to_have_text([re.compile(found)])
    check_view(page, "streams-search")
    visit("events")
    expect(page.get_by_role("link", name=long_name, exact=True)).to_be_visible()
