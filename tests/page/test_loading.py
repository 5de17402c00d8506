"""Tests that the first view is small, and that the other views load when they are opened."""

from __future__ import annotations

from playwright.sync_api import expect

from tests.support.fixtures.page import follow


def test_the_first_view_transfers_less_than_150_kb(page, visit) -> None:
    requests = []
    page.context.on("requestfinished", lambda request: requests.extend([request]))
    page.clock.install()
    visit("now")
    expect(page.get_by_role("heading", level=1)).to_be_visible()
    page.clock.run_for(10_000)  # nothing is loaded later either
    expect(page.get_by_text("Loading…")).to_have_count(0)
    files = [request for request in requests if "/v1/" not in request.url]
    sizes = [request.sizes() for request in files]
    transferred = sum(size["responseHeadersSize"] + size["responseBodySize"] for size in sizes)
    assert 20_000 < transferred < 150_000
    views = {request.url.rpartition("/views/")[2] for request in files}
    assert "now.js" in views
    assert not views & {"chart.js", "events.js", "streams.js", "alarms.js", "cluster.js"}


def test_a_view_opens_when_the_node_is_back(page, visit, expected_errors) -> None:
    expected_errors.append("ERR_CONNECTION_REFUSED")
    visit("events")
    expect(page.get_by_role("heading", name="Events", level=1)).to_be_visible()
    page.route("**/page/**", lambda route: route.abort("connectionrefused"))
    follow(page, "Streams")
    expect(page.get_by_role("alert")).to_contain_text("This opens when it is back")
    page.unroute("**/page/**")
    expect(page.get_by_role("heading", name="Streams", level=1)).to_be_visible()


def test_a_view_of_another_release_is_not_mixed_into_the_page(page, visit) -> None:
    visit("events")
    expect(page.get_by_role("heading", name="Events", level=1)).to_be_visible()
    page.route("**/page/main.js", lambda route: route.fulfill(headers={"Shoal-Page-Digest": "new"}), times=1)
    page.evaluate("window.isFirstLoad = true")
    follow(page, "Streams")
    expect(page.get_by_role("alert")).to_contain_text("The node was updated")
    expect(page.get_by_role("heading", name="Streams", level=1)).to_be_visible()
    assert not page.evaluate("window.isFirstLoad")
