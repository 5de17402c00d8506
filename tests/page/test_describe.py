"""Browser tests for the editor of a stream's title, group and fields."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

import shoal.sync
from shoal.security.tokens import TokenFile
from tests.support.farm import record
from tests.support.fixtures.page import check_view, fill, press
from tests.support.waiting import equal_to, eventually_sync


@pytest.fixture
def call(node, store_name):
    return lambda method, path, body=None: node.call(method, f"/v1/stores/{store_name}/{path}", body)


def field(page, name: str):
    return page.get_by_role("group", name=name, exact=True)


def save(page) -> None:
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_have_count(0)


def order(call) -> list[tuple[str, bool]]:
    return [
        (each["field"], each["diagnostic"])
        for each in call("GET", "latest?stream=air")["streams"][0]["fields"]
    ]


def test_only_what_was_changed_is_stored_and_the_defaults_come_back(page, visit, store, call) -> None:
    for stream in ("air", "lamp"):
        record(store, stream, "measured", [(1, {"celsius": 21, "humidity": 40, "linkquality": 90})])
    call("PATCH", "overrides?stream=lamp", {"group": "Kitchen"})
    visit("stream?id=air")
    press(page, "Edit")
    expect(page.locator("datalist option")).to_have_attribute("value", "Kitchen")
    fill(page, {"Title": "<b>Cellar</b>", "Group": "Kitchen"})
    fill(field(page, "celsius"), {"Unit": ""})
    page.get_by_label("Hide in Now").check()
    check_view(page, "describe")
    call("PATCH", "overrides?stream=air", {"fields": {"humidity": {"label": "Damp"}}})  # by another admin
    save(page)
    expect(page.locator("h1")).to_have_text("<b>Cellar</b>")
    others = {"group": "Kitchen", "fields": {"celsius": {"unit": ""}, "humidity": {"label": "Damp"}}}
    assert call("GET", "overrides?stream=air")["override"] == others | {
        "title": "<b>Cellar</b>",
        "hidden": True,
    }
    press(page, "Edit")
    fill(page, {"Title": " "})
    page.get_by_label("Hide in Now").uncheck()
    save(page)
    expect(page.locator("h1")).to_have_text("Stream air")
    assert call("GET", "overrides?stream=air")["override"] == others
    press(page, "Edit")
    press(page, "Use the defaults")
    expect(field(page, "celsius").get_by_label("Unit")).to_have_value("°C")
    save(page)
    assert call("GET", "overrides?stream=air")["override"] == {}


def test_fields_are_moved_with_the_keyboard(page, visit, store, call) -> None:
    data = {"celsius": 21, "humidity": 40, "7": 1, "__proto__": 2, "z": 3, "linkquality": 90, "rssi": -60}
    record(store, "air", "measured", [(1, data)])
    wanted = order(call)
    visit("stream?id=air")

    def move(index: int, steps: int) -> None:
        """Move a field, which becomes a diagnostic or a measurement like the one whose place it takes."""
        name, is_diagnostic = wanted[index][0], wanted[index + steps][1]
        wanted.pop(index)
        wanted.insert(index + steps, (name, is_diagnostic))
        press(page, "Edit")
        field(page, name).get_by_label("Move up" if steps < 0 else "Move down").focus()
        for _ in range(abs(steps)):
            page.keyboard.press("Enter")
        expect(page.locator("legend")).to_have_text([name for name, _ in wanted])
        save(page)
        assert order(call) == wanted

    move(1, -1)
    assert [*call("GET", "overrides?stream=air")["override"]["fields"]] == ["humidity"]
    move(0, 1)
    assert call("GET", "overrides?stream=air")["override"] == {}
    move(4, -1)  # between two fields of the same rank
    move(6, -1)  # among the diagnostics
    move(5, -5)  # from the diagnostics to the top


def test_an_admin_of_some_streams_is_offered_no_editors_and_no_incidents(own_node, page) -> None:
    with shoal.sync.connect(own_node.url) as store:
        record(store, "bed-1", "measured", [(1, {"celsius": 21})])
    token = TokenFile(own_node.data_dir).add("admin", streams=["bed-*"])
    eventually_sync(lambda: page.request.get(f"{own_node.url}/v1/info").status, equal_to(401))
    page.add_init_script(f"sessionStorage.setItem('token', '{token}')")
    page.goto(f"{own_node.url}/#/stream?id=bed-1")
    expect(page.locator("h1")).to_have_text("Stream bed-1")
    expect(page.get_by_role("button", name="Edit")).to_have_count(0)
    for view in ("Retention", "Alarms"):
        page.goto(f"{own_node.url}/#/{view.lower()}")
        expect(page.locator("main")).to_have_text(re.compile(f"^{view}To see .* token for all streams.$"))
