"""Tests the web page's view of inputs and outputs."""

from __future__ import annotations

from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from tests.support.fixtures.page import card, check_view, confirm
from tests.support.processes.shoald import free_port


def test_failing_connectors_are_shown_tested_and_removed(page, visit, node, store, store_name) -> None:
    visit("connectors")
    expect(card(page, "No inputs or outputs yet")).to_be_visible()
    store.streams.append("home/cellar", ANY_VERSION, [NewEvent("message", {"celsius": 12})])
    url, path = f"mqtt://ada:s3cret@127.0.0.1:{free_port()}", f"/v1/stores/{store_name}"
    node.call("PUT", f"{path}/inputs/home", {"url": url, "topics": ["zigbee2mqtt/+", "tele/+/SENSOR"]})
    node.call("PUT", f"{path}/outputs/central", {"url": url, "stream_pattern": "home/*"})
    home, central = card(page, "home"), card(page, "central")
    expect(home).to_contain_text("connection refused")
    expect(central).to_contain_text("Lag1")
    expect(page.locator("#status")).to_contain_text("Failing connectors: home, central", timeout=20_000)
    confirm(home, "Test", "transfers nothing")
    expect(page.locator("main [role=status] .warning")).to_contain_text("mqtt://***@127.0.0.1")
    expect(page.locator("body")).not_to_contain_text("s3cret")
    check_view(page, "connectors")
    for each in (home, central):
        confirm(each, "Remove", "Transferred events remain")
        expect(each).to_have_count(0)
