"""Tests for the web page's dashboard, including editing charts, concurrent edits and access tokens."""

from __future__ import annotations

import json

import pytest
from playwright.sync_api import expect

from shoal.security.tokens import TokenFile
from tests.page.test_sessions import sign_in, until_token_required
from tests.support.fixtures.page import check_view, confirm, fill, follow, press

HTML = "<img src=x onerror=alert(1)>"


def chart(title: str, stream: str, field: str = "celsius") -> dict:
    return {"title": title, "unit": "", "query": {"stream": stream, "field": field}}


CELLAR, TANK, DOOR = (
    chart("Cellar", "air-cellar"),
    chart("Tank", "tank", "litres"),
    chart("Door", "door", "open"),
)


@pytest.fixture
def stored(node, store_name):
    """Returns a function that gets the dashboard's charts, or replaces them if it is called with charts."""
    path = f"/v1/stores/{store_name}/dashboard"
    return lambda *charts: (node.call("PUT", path, {"charts": charts}) if charts else node.call("GET", path))[
        "charts"
    ]


def shown(page):
    return page.locator("details:has(> summary > h2:text-is('Dashboard')) .chart")


def edit(page, title: str):
    press(shown(page).filter(has=page.get_by_role("heading", name=title)), "Edit")
    return page.get_by_role("dialog")


@pytest.mark.usefixtures("farm")
def test_a_chart_is_added_edited_and_removed(page, visit, stored) -> None:
    stored(TANK, DOOR)
    visit("chart?stream_pattern=air-*&field=celsius&range=Week")
    press(page, "Add to dashboard")
    fill(page.get_by_role("dialog"), {"Title": HTML, "Unit": "°C"})
    press(page, "Add")
    expect(shown(page).locator("h2")).to_have_text(["Tank", "Door", HTML])
    expect(shown(page).last).to_contain_text("air-greenhouse")

    dialog = edit(page, HTML)
    fill(dialog, {"Title": "Air"})
    dialog.get_by_label("Position").select_option("1 of 3")
    check_view(page, "dashboard-edit")
    press(dialog, "Save")
    expect(shown(page).locator("h2")).to_have_text(["Air", "Tank", "Door"])
    check_view(page, "dashboard")

    press(edit(page, "Tank"), "Remove chart")
    press(page, "Remove")
    expect(shown(page).locator("h2")).to_have_text(["Air", "Door"])
    air = {"title": "Air", "unit": "°C", "query": {"stream_pattern": "air-*", "field": "celsius"}}
    assert stored() == [air, DOOR]


def test_edits_from_elsewhere_appear_and_are_never_overwritten(page, visit, stored, expected_errors) -> None:
    expected_errors.append("409")
    stored(CELLAR, TANK)
    visit("now")
    dialog = edit(page, "Tank")
    fill(dialog, {"Title": "Rain water"})
    stored(TANK | {"unit": "l"}, CELLAR)
    expect(shown(page).locator("h2")).to_have_text(["Tank", "Cellar"])

    def save_first(route) -> None:
        if route.request.method == "PUT" and DOOR not in stored():
            stored(*stored(), DOOR)
        route.continue_()

    page.route("**/dashboard", save_first)
    press(dialog, "Save")
    expect(dialog).to_have_count(0)
    assert stored() == [TANK | {"title": "Rain water", "unit": "l"}, CELLAR, DOOR]

    dialog = edit(page, "Cellar")
    stored(DOOR)
    press(dialog, "Save")
    expect(dialog).to_contain_text("Somebody has removed this chart")
    assert stored() == [DOOR]


@pytest.mark.usefixtures("farm")
def test_pins_stay_in_the_browser_until_they_are_shared(
    page, visit, stored, store_name, expected_errors
) -> None:
    expected_errors.append("ERR_FAILED")
    pins = [
        {"query": {"type": "level_measured", "field": "litres", "stream": "tank"}, "unit": "l"},
        {"query": {"type": "air_measured", "field": "humidity", "stream": ""}, "unit": "%"},
    ]
    stored(CELLAR)
    visit("streams")
    page.evaluate(
        "([key, pins]) => localStorage.setItem(key, pins)", [f"pins/{store_name}", json.dumps(pins)]
    )
    follow(page, "Now")
    titles = ["Cellar", "tank: litres", "air_measured: humidity"]
    expect(shown(page).locator("h2")).to_have_text(titles)
    check_view(page, "dashboard-pins")

    def lose_response(route) -> None:
        if route.request.method != "PUT":
            return route.continue_()
        route.fetch()
        return route.abort()

    page.route("**/dashboard", lose_response)
    press(page, "Share pins")
    press(page.get_by_role("dialog"), "Share pins")
    expect(page.get_by_role("dialog")).to_contain_text("does not respond")
    assert page.evaluate("(key) => localStorage.getItem(key)", f"pins/{store_name}")
    page.unroute("**/dashboard")
    press(page.get_by_role("dialog"), "Share pins")
    expect(page.get_by_text("pinned chart")).to_have_count(0)
    expect(shown(page).locator("h2")).to_have_text(titles)
    assert [(each["unit"], each["query"]) for each in stored()[1:]] == [
        ("l", pins[0]["query"]),
        ("%", {"type": "air_measured", "field": "humidity", "stream_pattern": "*"}),
    ]


def test_a_limited_token_sees_its_own_charts_and_can_only_discard_pins(own_node, page) -> None:
    own_node.call("PUT", "/v1/dashboard", {"charts": [TANK, CELLAR]})
    token = TokenFile(own_node.data_dir).add("admin", streams=["air-*"])
    until_token_required(page, own_node)
    sign_in(page, own_node, token)
    pins = [{"query": {"type": "t", "field": "n", "stream": "air-attic"}, "unit": ""}]
    page.evaluate("(pins) => localStorage.setItem('pins/main', pins)", json.dumps(pins))
    follow(page, "Now")
    expect(shown(page).locator("h2")).to_have_text(["Cellar", "air-attic: n"])
    expect(page.get_by_role("button", name="Edit").or_(page.get_by_text("Share pins"))).to_have_count(0)
    confirm(page.locator("main"), "Discard pins", "This browser forgets them")
    expect(shown(page).locator("h2")).to_have_text(["Cellar"])
