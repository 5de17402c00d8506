"""Every view recovers by itself from a failed request, whether for data or for a file of the page."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from tests.support.farm import record
from tests.support.fixtures.page import card, fill, follow, press

FAILURES = {
    "lost": lambda route: route.abort(),
    "internal": lambda route: route.fulfill(
        status=500,
        json={"code": "internal-error", "detail": "it broke", "retryable": False},
        content_type="application/problem+json",
    ),
    "hotspot": lambda route: route.fulfill(body="<html>Sign in to the hotel", content_type="text/html"),
}


@pytest.fixture
def fail_once(page, expected_errors):
    """Returns a function that lets the next request for a pattern fail. The test must cause that request."""
    expected_errors.extend(("ERR_FAILED", "status of 500"))
    failed = []

    def arrange(pattern: str, how: str = "lost") -> None:
        page.route(re.compile(pattern), lambda route: (failed.append(route), FAILURES[how](route)), times=1)

    yield arrange
    assert failed


@pytest.fixture
def tank(store) -> None:
    record(store, "tank", "measured", [(2, {"litres": 3}), (1, {"litres": 4})])


@pytest.mark.usefixtures("tank")
@pytest.mark.parametrize(
    ("view", "request_pattern", "shown", "how"),
    [
        *(("stream?id=tank", "/aggregate", "The state after version 1", how) for how in FAILURES),
        ("stream?id=tank", "/snapshots", "This stream has no snapshots", "lost"),
        ("stream?id=tank", "/series", "Lowest 3, highest 4", "internal"),
        ("streams", "/latest", "tank", "internal"),
        ("events", r"/events\?.*board_readings", "measured", "lost"),
        ("retention", "/retention$", "No policies yet", "lost"),
        ("now", "/v1/info", "tank", "internal"),
    ],
)
def test_a_view_recovers_from_a_failed_read(
    page, visit, fail_once, view, request_pattern, shown, how
) -> None:
    fail_once(request_pattern, how)
    visit(view)
    expect(page.locator("main")).to_contain_text(shown)
    expect(page.get_by_role("alert")).to_have_count(0)


def test_the_causes_of_an_event_recover(page, visit, store, fail_once) -> None:
    store.streams.append("order", ANY_VERSION, [NewEvent("paid", {}, metadata={"causation_id": "gone"})])
    fail_once("/graph")
    visit("event?stream=order&version=0")
    expect(card(page, "Causes and effects")).to_contain_text("No readable event has the id")


def test_the_warnings_of_a_policy_recover(page, visit, node, store_name, fail_once) -> None:
    node.call("PUT", f"/v1/stores/{store_name}/retention/tanks", {"pattern": "tank*", "max_count": 9})
    fail_once("/retention/tanks")
    visit("retention")
    expect(page.get_by_role("alert")).to_have_text("The node does not respond.")
    expect(card(page, "tanks")).to_be_visible()
    expect(page.get_by_role("alert")).to_have_count(0)


@pytest.mark.usefixtures("tank")
def test_the_parts_of_the_alarm_form_recover(page, visit, fail_once) -> None:
    visit("chart?stream=tank&field=litres")
    expect(page.locator(".chart strong")).to_have_text("4")
    for pattern in ("/alarm-targets", r"/latest\?stream=tank&consistency", r"/latest\?limit=100"):
        fail_once(pattern)
    press(page, "Make an alarm")
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("It notifies nobody")
    expect(dialog).to_contain_text("Litres is now 4")
    expect(dialog.locator("datalist option[value=tank]")).to_have_count(1)
    expect(dialog).not_to_contain_text("The node does not respond")


@pytest.mark.usefixtures("tank")
@pytest.mark.parametrize(
    ("view", "action", "label"),
    [
        ("stream?id=tank", "Edit", "Title"),
        ("chart?stream=tank&field=litres", "Mend the history", "Continues"),
    ],
)
def test_a_dialog_opens_once_its_data_has_come(page, visit, fail_once, view, action, label) -> None:
    fail_once("/overrides")
    visit(view)
    press(page, action)
    expect(page.get_by_role("dialog").get_by_label(label, exact=True)).to_be_visible()
    expect(page.get_by_role("dialog")).to_have_count(1)


@pytest.mark.parametrize(
    ("view", "file", "shown"),
    [
        ("now", "main.js", "No sensors yet"),
        ("now", "charts/tile.js", "No sensors yet"),
        ("now", "recovery.js", "No sensors yet"),
        ("now", "views/welcome.js", "No sensors yet"),
        ("streams", "views/append.js", "There are no streams yet"),
        ("streams", "views/streams.css", "There are no streams yet"),
    ],
)
def test_the_page_says_that_a_file_is_missing_and_recovers(
    page, visit, expected_errors, view, file, shown
) -> None:
    expected_errors.append("ERR_FAILED")
    page.route(
        f"**/page/{file}", lambda route: route.abort() if route.request.method == "GET" else route.continue_()
    )
    visit(view)
    expect(page.get_by_role("alert")).to_contain_text("A part of the page could not be loaded")
    page.unroute_all(behavior="ignoreErrors")
    expect(page.locator("main")).to_contain_text(shown)
    expect(page.get_by_role("alert")).to_have_count(0)


def test_the_page_gets_a_style_sheet_that_was_lost(page, visit, fail_once) -> None:
    fail_once("/page/style.css")
    visit("now")
    expect(page.locator("header")).to_have_css("display", "flex")


def test_the_page_is_not_reloaded_before_the_node_is_back(page, visit, expected_errors) -> None:
    expected_errors.append("ERR_FAILED")
    page.route("**/page/*.js", lambda route: route.abort())
    visit("now")
    page.evaluate("window.isFirstLoad = true")
    expect(page.get_by_role("alert")).to_contain_text("The node does not respond")
    assert page.evaluate("window.isFirstLoad")
    page.unroute("**/page/*.js")
    expect(page.locator("h1")).to_have_text("Now")


def test_live_events_start_although_their_script_was_lost(page, visit, store, fail_once) -> None:
    page.add_init_script(
        "delete window.SharedWorker"
    )  # Playwright cannot intercept a shared worker's requests.
    fail_once("/page/live-worker.js")
    visit("events")
    expect(page.get_by_text("There are no events yet")).to_be_visible()
    store.streams.append("door", ANY_VERSION, [NewEvent("opened", {})])
    expect(page.get_by_role("link", name="opened")).to_be_visible()
    expect(page.locator("#status")).to_be_empty()


def test_a_view_that_was_left_is_not_tried_again(page, visit, fail_once) -> None:
    page.clock.install()
    fail_once(r"/latest\?limit=50")
    visit("streams")
    expect(page.locator("h1")).to_have_text("This cannot be shown")
    follow(page, "Events")
    fill(page, {"Type": "typed"})
    page.clock.run_for(10_000)
    expect(page.get_by_label("Type")).to_have_value("typed")
