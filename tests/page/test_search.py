"""A search finds what the user sees, however the keyboard has typed it."""

from __future__ import annotations

from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent, StreamWrite
from tests.support.farm import record
from tests.support.fixtures.page import fill, press


def test_now_is_searched_by_labels_and_units_too(page, visit, store) -> None:
    for stream, data in {
        "attic": {"temperature_celsius": 20},
        "living-room": {"temperature_celsius": 21, "humidity": 40},
        "temple-door": {"contact": True},
        "well": {"metres": 3},
    }.items():
        record(store, stream, "measured", [(0, data)])
    visit("now")
    for search, found in {
        "temp": ["attic", "living-room", "temple-door"],
        "°C": ["attic", "living-room"],
        " HUMID ": ["living-room"],
        "℃": ["attic", "living-room"],
        "temperature living": ["living-room"],
        "tmp": [],
    }.items():
        page.get_by_role("searchbox").fill(search)
        expect(page.locator(".tile h3")).to_have_text(found)


def test_a_label_is_found_beyond_the_first_page_of_tiles(page, visit, store) -> None:
    for first in range(0, 600, 100):
        events = [NewEvent("measured", {"humidity": 40})]
        store.streams.append_many(
            [StreamWrite(f"bed-{n}", ANY_VERSION, events) for n in range(first, first + 100)]
        )
    record(store, "shed", "measured", [(0, {"temperature_celsius": 4})])
    visit("now?search=°C")
    expect(page.locator(".tile h3")).to_have_text(["shed"])
    expect(page.get_by_role("link", name="Next page")).to_have_count(0)


def test_spaces_around_a_typed_text_are_ignored_but_those_of_a_name_are_kept(page, visit, store) -> None:
    store.streams.append("door", ANY_VERSION, [NewEvent("opened", {}, tags=["front"]), NewEvent("odd ", {})])
    types = page.locator("td[data-label=Type]")
    visit("events?type=odd%20")
    fill(page, {"Stream": "door "})
    press(page, "Search")
    page.wait_for_url("**stream=door&type=odd%20")
    expect(types).to_have_text(["odd"])
    fill(page, {"Stream": " door", "Type": "opened ", "Tag": "front\u00a0"})
    press(page, "Search")
    expect(types).to_have_text(["opened"])
