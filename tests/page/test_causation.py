"""Tests for the web page's graph of an event's causes and effects."""

from __future__ import annotations

from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from tests.support.fixtures.page import card, check_view, follow

HTML = '<img src=x onerror="document.title=1">'


def append(store, stream: str, kind: str, cause: str | None = None) -> None:
    metadata = {} if cause is None else {"causation_id": cause}
    store.streams.append(stream, ANY_VERSION, [NewEvent(kind, {}, metadata, event_id=kind)])


def test_an_event_shows_its_causes_and_effects_as_links(page, visit, store) -> None:
    append(store, "drafts", "ordered")
    append(store, "orders", "ordered")
    append(store, "payments", "paid", "ordered")
    append(store, "stock", "reserved", "paid")
    append(store, "mail", HTML, "paid")
    append(store, "stock", "shipped", "reserved")
    visit("event?stream=payments&version=0")
    graph = card(page, "Causes and effects")
    expect(graph.get_by_role("link")).to_have_text(["ordered", "paid", "reserved", "shipped", HTML])
    expect(graph.locator("[aria-current]")).to_contain_text("payments@0")
    expect(graph.locator(".box").first).to_contain_text("ambiguous")
    check_view(page, "causation")
    follow(page, "shipped")
    expect(graph.locator("[aria-current]")).to_contain_text("stock@1")


def test_a_cycle_is_reported_and_drawn_once(page, visit, store) -> None:
    append(store, "farm", "hen", "egg")
    append(store, "farm", "egg", "hen")
    visit("event?stream=farm&version=0")
    graph = card(page, "Causes and effects")
    expect(graph).to_contain_text("The causes form a cycle")
    expect(graph.locator(".box")).to_have_text(["henfarm@0", "eggfarm@1", "Back to hen"])
