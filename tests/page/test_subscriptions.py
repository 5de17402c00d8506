"""The view Subscriptions marks what is in trouble, and offers only what the node allows."""

from __future__ import annotations

import os
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from tests.support.fixtures.page import card, check_view, confirm, follow
from tests.support.processes.shoald import free_port

IMPATIENT = """
from shoal.store.subscriptions import activity
from shoal.types import SubscriptionOptions
activity.STALLED_MS = SubscriptionOptions.stall_after_ms = 0
"""


@pytest.fixture
def impatient_node(own_node, tmp_path_factory, monkeypatch):
    """A node for which a subscription stalls at once, and not after five minutes."""
    folder = tmp_path_factory.mktemp("impatient")
    (folder / "sitecustomize.py").write_text(IMPATIENT, "utf-8")
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    own_node.kill()
    own_node.start()
    return own_node


def test_what_has_stalled_comes_first_and_says_why(impatient_node, page) -> None:
    node = impatient_node
    node.call("POST", "/v1/streams/order", [{"event_type": "placed", "data": {}}])
    node.call("PUT", "/v1/subscriptions/audit", {"type": "stream", "selector": "other"})
    node.call("PUT", "/v1/subscriptions/billing", {"type": "all", "start_from": "beginning"})
    for name, position in (("done", 1), ("ledger", 0)):
        node.call("PUT", f"/v1/projections/{name}", {"selection": {}, "position": position})
    page.goto(f"{node.url}/#/subscriptions")
    expect(page.locator("td[data-label=Name]")).to_have_text(
        ["$projection:ledgerstalled", "billingstalled", "$projection:done", "audit"]
    )
    expect(page.locator("td[data-label=Consumers]").first).to_have_text("its own program")
    check_view(page, "subscriptions-stalled")
    follow(page, "$projection:ledger")
    expect(page.locator("main .warning")).to_contain_text("projection ledger has made no progress")
    expect(card(page, "Progress")).to_contain_text("raise the projection's revision")
    expect(page.locator("main button")).to_have_count(0)
    check_view(page, "projection")


def test_the_subscription_of_an_output_offers_no_reset(page, visit, node, store_name) -> None:
    node.call("PUT", f"/v1/stores/{store_name}/outputs/copy", {"url": f"mqtt://127.0.0.1:{free_port()}"})
    visit(f"subscription?name={quote('$output:copy')}")
    expect(card(page, "Progress")).to_be_visible()
    expect(page.locator("main button")).to_have_count(0)


def test_an_emptied_page_of_parked_events_leads_back(page, visit, node, store, store_name) -> None:
    path = f"/v1/stores/{store_name}/subscriptions/billing"
    for number in range(26):
        store.streams.append(f"order-{number}", ANY_VERSION, [NewEvent("placed", {})])
    node.call("PUT", path, {"type": "all", "start_from": "beginning"})
    while events := node.call("POST", f"{path}/pull", {"consumer": "till", "wait_ms": 300})["events"]:
        node.call("POST", f"{path}/nack", {"leases": [each["lease"] for each in events], "action": "park"})
    visit("subscription?name=billing")
    follow(page, "More parked events")
    rows = page.locator("tbody tr")
    expect(rows).to_have_count(1)
    confirm(rows, "Skip", "never get the event")
    expect(page.get_by_text("This page has no parked events any more")).to_be_visible()
    follow(page, "First page")
    expect(rows).to_have_count(25)


def test_an_event_that_keeps_failing_is_shown_and_skipped(page, visit, node, store, store_name) -> None:
    path = f"/v1/stores/{store_name}/subscriptions/billing"
    store.streams.append("order-7", ANY_VERSION, [NewEvent("placed", {})] * 2)
    node.call("PUT", path, {"type": "all", "backoff_ms": []})
    for _ in range(3):
        (event,) = node.call("POST", f"{path}/pull", {"count": 1})["events"]
        node.call("POST", f"{path}/nack", {"leases": [event["lease"]], "reason": "<b>no address</b>"})
    visit("subscription?name=billing")
    failing = card(page, "Events that keep failing")
    expect(failing.locator("td")).to_contain_text(["position 1", "order-7", "<b>no address</b>", "3"])
    expect(card(page, "Progress")).to_contain_text("2 events")
    check_view(page, "subscription-failing")
    confirm(failing, "Skip", "its stream continues")
    expect(failing).to_have_count(0)
    assert node.call("GET", f"{path}/stats")["lag"] == 1
