"""Tests for the web page's views of events and streams."""

from __future__ import annotations

import json
import re

import pytest
from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from tests.support.fixtures.page import card, check_view, fill, follow, press

HTML = '<img src=x onerror="document.title=1"><script>throw 1</script>'


def types(page):
    return page.locator("td[data-label=Type]")


def test_new_events_appear_live_and_a_link_leads_to_older_ones(page, visit, store) -> None:
    visit("events")
    expect(page.get_by_text("There are no events yet")).to_be_visible()
    for first in (0, 15):
        events = [NewEvent(f"step-{number}", {"celsius": 21.5}) for number in range(first, first + 15)]
        store.streams.append("kitchen", ANY_VERSION, events)
        expect(types(page).first).to_have_text(f"step-{first + 14}")
    expect(types(page)).to_have_text([f"step-{number}" for number in range(29, 4, -1)])
    press(page, "Pause")
    store.streams.append("kitchen", ANY_VERSION, [NewEvent("during-the-pause", {})])
    check_view(page, "events")
    expect(types(page).first).to_have_text("step-29")
    press(page, "Resume")
    expect(types(page).first).to_have_text("during-the-pause")
    follow(page, "Older events")
    expect(types(page)).to_have_text([f"step-{number}" for number in range(5, -1, -1)])
    expect(page.get_by_role("link", name="Older events")).to_have_count(0)


def test_events_are_found_by_stream_type_tag_and_the_viewers_time(page, visit, store) -> None:
    store.streams.append("bed 1", ANY_VERSION, [NewEvent("sown", {}, occurred_at="2026-03-01T12:00:00Z")])
    store.streams.append("bed 2", ANY_VERSION, [NewEvent("watered", {}, tags=["a+b"])])
    store.streams.append("shed", ANY_VERSION, [NewEvent("locked", {})])
    visit("events")
    for search, found in (
        ({"Stream": "bed *"}, ["watered", "sown"]),
        ({"Type": "locked"}, ["locked"]),
        ({"Tag": "a+b"}, ["watered"]),
        ({"From": "2026-03-01T17:29", "Until": "2026-03-01T17:31"}, ["sown"]),
    ):
        fill(page, {"Stream": "", "Type": "", "Tag": ""} | search)
        press(page, "Search")
        expect(types(page)).to_have_text(found)
    expect(page.locator("td time")).to_have_text("2026-03-01 17:30:00 +05:30")


def test_links_lead_along_correlation_and_causation(page, visit, store) -> None:
    order = {"correlation_id": "order-7"}
    ordered = NewEvent(
        "ordered", {"item": "seed", "serial": 2**63 - 1}, order, tags=["shop:7"], event_id="first"
    )
    store.streams.append("orders", ANY_VERSION, [ordered, NewEvent("unrelated", {})])
    store.streams.append("payments", ANY_VERSION, [NewEvent("paid", {}, order | {"causation_id": "first"})])
    visit("event?stream=payments&version=0")
    follow(page, "first")
    expect(page.locator("pre").last).to_contain_text(f'"serial": {2**63 - 1}')
    check_view(page, "event")
    follow(page, "order-7")
    expect(types(page)).to_have_text(["paid", "ordered"])
    page.go_back()
    follow(page, "Events that this one caused")
    expect(types(page)).to_have_text(["paid"])


def test_a_stream_has_its_history_snapshots_and_the_aggregate_at_any_version(page, visit, store) -> None:
    store.streams.append("tank", ANY_VERSION, [NewEvent("filled", {"litres": {"$sum": 10}})] * 27)
    store.snapshots.save("tank", 4, {"litres": {"$sum": 50}})
    visit("streams")
    follow(page, "tank")
    expect(card(page, "Aggregate")).to_contain_text('"litres": 270')
    page.get_by_role("slider").press("ArrowLeft")
    expect(card(page, "Aggregate")).to_contain_text('"litres": 260')
    page.get_by_text("Version 4,").click()
    expect(page.get_by_text('"$sum": 50')).to_be_visible()
    check_view(page, "stream")
    follow(page, "Older events")
    expect(page.locator("td[data-label=Version]")).to_have_text(["1", "0"])


def test_100_000_streams_are_paged_and_their_flood_does_not_stop_the_live_view(
    page, visit, node, store_name
) -> None:
    visit("events")
    for first in range(0, 100_000, 250):
        writes = [
            {"stream_id": f"cow-{number:05}", "events": [{"event_type": "tagged", "data": {}}]}
            for number in range(first, first + 250)
        ]
        node.call("POST", f"/v1/stores/{store_name}/append", {"writes": writes})
    streams = page.locator("td[data-label=Stream]")
    expect(streams.first).to_have_text("cow-99999")
    follow(page, "Streams")
    follow(page, "More streams")
    expect(streams).to_have_text([f"cow-{number:05}" for number in range(50, 100)])
    fill(page, {"Name or title": "cow-7777"})
    page.keyboard.press("Enter")
    expect(streams).to_have_text([f"cow-7777{digit}" for digit in range(10)])
    check_view(page, "streams")


@pytest.mark.parametrize(
    ("name", "text", "shown"),
    [
        ("html", HTML, HTML[:40]),
        ("rtl", "\u202eשמש #?%/&", "\\u202eשמש #?%/&"),
        ("long", "W" * 1_000_000, "W" * 40),
    ],
    ids=["html", "rtl", "long"],
)
def test_every_text_of_an_event_is_escaped(page, visit, store, name, text, shown) -> None:
    short = text[:128]
    metadata = {"correlation_id": short, "causation_id": short}
    visit("events")
    store.streams.append(
        short, ANY_VERSION, [NewEvent(short, {short: text}, metadata, tags=[short], event_id=short)]
    )
    page.locator("td[data-label=Stream] a").click()
    expect(page.locator("h1")).to_contain_text(f"Stream {shown}")
    expect(types(page)).to_contain_text(shown)
    types(page).get_by_role("link").click()
    expect(page.locator("dd", has_text=shown)).to_have_count(6)
    expect(page.locator("main img, main script")).to_have_count(0)
    check_view(page, f"text-{name}")
    if name == "long":
        with page.expect_download() as download:
            page.get_by_role("button", name="Download all").click()
        assert json.loads(download.value.path().read_bytes()) == {short: text}


def test_the_append_dialog_shows_its_version_check(page, visit, store, expected_errors) -> None:
    expected_errors.append("409")
    visit("events")
    press(page, "Append an event")
    dialog = page.get_by_role("dialog")
    fill(dialog, {"Stream": "door", "Event type": "opened", "Data (JSON)": "{key: 1}", "Tags": "a, b"})
    expect(dialog).to_contain_text("the stream does not exist")
    press(dialog, "Append")
    expect(dialog.get_by_role("alert")).to_contain_text("The data is not valid JSON")
    store.streams.append("door", ANY_VERSION, [NewEvent("closed", {})])
    fill(dialog, {"Data (JSON)": '{"key": 9007199254740993}'})
    press(dialog, "Append")
    expect(dialog.get_by_role("alert")).to_contain_text("nothing was stored")
    expect(dialog).to_contain_text("is at version 0")
    check_view(page, "append")
    press(dialog, "Append")
    expect(page.locator("h1")).to_have_text("Event opened")
    _, stored = store.streams.read("door")
    assert (stored.data, list(stored.tags)) == ({"key": 9007199254740993}, ["a", "b"])


def test_an_append_whose_response_was_lost_is_stored_once(page, visit, store, expected_errors) -> None:
    expected_errors.append("ERR_FAILED")
    page.route("**/streams/door", lambda route: (route.fetch(), route.abort()), times=1)
    visit("streams")
    press(page, "Append an event")
    fill(page, {"Stream": "door", "Event type": "opened"})
    page.get_by_label("Append at any version").check()
    press(page, "Append")
    expect(page.get_by_role("alert")).to_contain_text("may have made the change")
    press(page, "Append")
    expect(page.locator("h1")).to_have_text("Event opened")
    assert len(store.streams.read("door")) == 1


def test_nothing_is_appended_while_the_version_cannot_be_read(page, visit, store, expected_errors) -> None:
    expected_errors.append("ERR_FAILED")
    page.route(re.compile("prefix=door"), lambda route: route.abort())
    visit("streams")
    press(page, "Append an event")
    fill(page, {"Stream": "door", "Event type": "opened"})
    press(page, "Append")
    expect(page.get_by_role("alert")).to_have_text(["The node does not respond."] * 2)
    assert store.streams.get_version("door") == -1


def test_a_list_that_reaches_removed_events_says_so(page, visit, store) -> None:
    store.streams.append("till", ANY_VERSION, [NewEvent(f"paid-{number}", {}) for number in range(32)])
    store.streams.scavenge("till", keep_versions=27, require_snapshot=False)
    visit("events")
    gap = page.get_by_text("retention or scavenging has removed some")
    expect(types(page).first).to_have_text("paid-31")
    expect(gap).to_have_count(0)
    follow(page, "Older events")
    expect(types(page).last).to_have_text("paid-5")
    expect(gap).to_be_visible()
    check_view(page, "events-gap")


def test_a_long_number_is_charted_under_its_own_name(page, visit, node, store_name) -> None:
    data = {"big": 12345678901234567890, "all": [12345678901234567891]}
    node.call("POST", f"/v1/stores/{store_name}/streams/till", [{"event_type": "counted", "data": data}])
    visit("event?stream=till&version=0")
    expect(page.locator("a[href^='#/chart']")).to_have_text(["big", "all.0"])
    follow(page, "big")
    expect(page.locator(".chart strong")).to_have_text("1.235e+19")


def test_every_later_page_leads_back_to_the_first(page, visit, store) -> None:
    store.streams.append("till", ANY_VERSION, [NewEvent("paid", {}), NewEvent("closed", {})])
    for view, back, newest in (
        ("events?after=2", "Newest events", "closed"),
        ("stream?id=till&from=0", "Newest events", "closed"),
        ("streams?after=till", "First page", "till"),
    ):
        visit(view)
        follow(page, back)
        expect(page.get_by_role("link", name=newest)).to_be_visible()
