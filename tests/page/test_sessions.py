"""Browser tests for signing in with tokens, using several tabs or the keyboard, and losing the node."""

from __future__ import annotations

import signal

import pytest
from playwright.sync_api import expect

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal.security.tokens import TokenFile, find
from tests.support.fixtures.page import check_view, fill, follow, press
from tests.support.waiting import equal_to, eventually_sync


def sign_in(tab, node, token: str) -> None:
    tab.goto(f"{node.url}/#/events")
    fill(tab, {"Token": f" {token} "})
    press(tab, "Sign in")


def until_token_required(page, node) -> None:
    eventually_sync(lambda: page.request.get(f"{node.url}/v1/info").status, equal_to(401))


def test_a_token_stays_in_its_tab_until_it_is_revoked(own_node, page, expected_errors) -> None:
    expected_errors.append("401")
    tokens, urls = TokenFile(own_node.data_dir), []
    token = tokens.add("append")
    until_token_required(page, own_node)
    page.on("request", lambda request: urls.append(request.url))
    sign_in(page, own_node, "wrong")
    expect(page.get_by_role("alert")).to_contain_text("not known here")
    check_view(page, "sign-in")
    sign_in(page, own_node, token)
    expect(page.get_by_text("Role: append")).to_be_visible()
    page.reload()
    expect(page.get_by_role("button", name="Append an event")).to_be_visible()
    assert token not in str((urls, page.url, page.context.storage_state()))
    tokens.remove(find(tokens.tokens(), token).id)
    expect(page.get_by_text("no longer accepts this session")).to_be_visible()


def test_a_tab_gets_only_the_events_and_controls_that_its_token_allows(own_node, page) -> None:
    tokens = TokenFile(own_node.data_dir)
    admin, limited = tokens.add("admin"), tokens.add("read", streams=["bed-*"])
    until_token_required(page, own_node)
    sign_in(page.context.new_page(), own_node, admin)
    sign_in(page, own_node, limited)
    expect(page.get_by_text("There are no events yet")).to_be_visible()
    page.evaluate(
        "window.received = []; import('./page/live.js').then((live) => live.onEvents(new AbortController().signal, "
        "({events}) => received.push(...events.map((event) => event.stream_id))))"
    )
    with shoal.sync.connect(own_node.url, token=admin) as store:

        def received() -> set[str]:
            for stream in ("wages", "bed-1"):
                store.streams.append(stream, ANY_VERSION, [NewEvent("noted", {})])
            return set(page.evaluate("received"))

        eventually_sync(received)
        assert received() == {"bed-1"}
    for view in ("Now", "Events", "Streams", "Subscriptions", "Cluster", "Alarms", "Connectors", "Board"):
        follow(page, view)
        expect(page.locator("h1")).to_have_text(view)
        expect(page.get_by_text("Loading…")).to_have_count(0)
        assert set(page.locator("main button").all_inner_texts()) <= {"Search", "Pause"}
    press(page, "Sign out")
    expect(page.locator("h1")).to_have_text("Sign in")


def test_more_tabs_than_connections_stay_live_after_the_first_tab_closes(page, visit, store) -> None:
    visit("events")
    tabs = [page.context.new_page() for _ in range(7)]
    for tab in tabs:
        tab.goto(page.url)
        expect(tab.get_by_text("There are no events yet")).to_be_visible()
    page.close()
    store.streams.append("door", ANY_VERSION, [NewEvent("opened", {})])
    for tab in tabs:
        expect(tab.get_by_role("link", name="opened")).to_be_visible()


@pytest.mark.parametrize("script", ["", "delete window.SharedWorker"], ids=["shared", "own worker"])
def test_the_page_reports_an_unreachable_node_and_continues_when_it_returns(
    own_node, page, expected_errors, script
) -> None:
    expected_errors.append("net::ERR_")
    own_node.kill()
    own_node.start(freezable=True)
    # Requests never time out here, so the warning has to come while they are still waiting.
    page.add_init_script(f"{script}; AbortController.prototype.abort = () => {{}}")
    page.goto(f"{own_node.url}/#/events")
    expect(page.get_by_text("There are no events yet")).to_be_visible()
    own_node.process.send_signal(signal.SIGSTOP)
    expect(page.locator("#status")).to_contain_text("The node does not respond")
    own_node.kill()
    own_node.start()
    for kind in ("missed", "live"):
        own_node.call("POST", "/v1/streams/door", [{"event_type": kind, "data": {}}])
        expect(page.get_by_role("link", name=kind)).to_be_visible()
    expect(page.locator("#status")).to_be_empty()


def test_the_keyboard_reaches_a_view_and_returns_from_a_dialog(page, visit) -> None:
    visit("now")
    expect(page.locator("h1")).to_have_text("Now")
    for key in ("Tab", "Tab", "Tab", "Enter"):
        page.keyboard.press(key)
    expect(page.get_by_role("heading", name="Events", exact=True)).to_be_focused()
    for key in ("Tab", "Enter"):
        page.keyboard.press(key)
    expect(page.get_by_role("dialog").get_by_label("Stream")).to_be_focused()
    page.keyboard.press("Escape")
    expect(page.get_by_role("button", name="Append an event")).to_be_focused()


def test_an_admin_makes_a_token_that_a_tablet_remembers_until_it_is_revoked(
    own_node, page, expected_errors
) -> None:
    def remember(tab, token: str) -> None:
        tab.goto(own_node.url)
        fill(tab, {"Token": token})
        tab.get_by_label("Remember").check()
        press(tab, "Sign in")

    def revoke(row: int) -> None:
        page.get_by_role("button", name="Revoke").nth(row).click()
        page.get_by_role("dialog").get_by_role("button", name="Revoke").click()

    expected_errors.extend(("400", "401"))
    admin = TokenFile(own_node.data_dir).add("admin", name="laptop")
    until_token_required(page, own_node)
    remember(page, admin)
    expect(page.get_by_role("alert")).to_contain_text("Only a token with the role read")
    assert admin not in str(page.context.storage_state())
    page.get_by_label("Remember").uncheck()
    press(page, "Sign in")
    follow(page, "Tokens")
    press(page, "Create a token")
    fill(page, {"Name": "<b>tablet</b>"})
    page.get_by_role("button", name="Create", exact=True).click()
    reader = page.get_by_label("New token").input_value()
    expect(page.get_by_role("row").filter(has_text="<b>tablet</b>")).to_contain_text("laptop")
    check_view(page, "tokens")
    with page.context.new_page() as tab:
        remember(tab, reader)
        expect(tab.get_by_text("Role: read")).to_be_visible()
    tablet = page.context.new_page()
    tablet.goto(own_node.url)
    expect(tablet.get_by_text("Role: read")).to_be_visible()
    expect(tablet.get_by_role("link", name="Tokens")).to_have_count(0)
    revoke(1)
    expect(tablet.get_by_text("no longer accepts this session")).to_be_visible()
    assert reader not in str(page.context.storage_state())
    press(page, "Create a token")
    page.get_by_role("dialog").get_by_label("Role").select_option("consume")
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_role("cell", name="consume")).to_be_visible()
    with page.context.new_page() as tab:
        remember(tab, page.get_by_label("New token").input_value())
        expect(tab.get_by_text("Role: consume")).to_be_visible()
        expect(tab.get_by_text("An admin can connect an MQTT broker")).to_be_visible()
    revoke(0)
    expect(page.get_by_role("alert")).to_contain_text("last admin")


def test_a_limited_token_is_told_what_it_cannot_see_and_is_offered_no_tokens(own_node, page) -> None:
    own_node.call("PUT", "/v1/subscriptions/billing", {"type": "all"})
    token = TokenFile(own_node.data_dir).add("read", streams=["bed-*"])
    until_token_required(page, own_node)
    sign_in(page, own_node, token)
    for view in ("Events", "Now", "Streams", "Subscriptions"):
        follow(page, view)
        expect(page.locator("h1")).to_have_text(view)
        expect(page.locator("main")).to_contain_text("bed-*. The store may have others.")
    expect(page.locator("main")).not_to_contain_text("There are no subscriptions")
    page.goto(f"{own_node.url}/#/tokens")
    expect(page.locator("main")).to_contain_text("sign in with an admin's token")
    expect(page.locator("main button")).to_have_count(0)


def test_the_links_of_a_phone_are_high_enough_for_a_finger(page, visit, store) -> None:
    store.streams.append("tank", ANY_VERSION, [NewEvent("measured", {"litres": 4})])
    page.set_viewport_size({"width": 390, "height": 720})
    visit("now")
    expect(page.get_by_role("navigation", name="Time range")).to_be_visible()
    assert min(each.bounding_box()["height"] for each in page.locator("nav a").all()) >= 44
