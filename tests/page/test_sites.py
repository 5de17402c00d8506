"""Tests what the web page shows about sites, both at their centre and at a site itself."""

from __future__ import annotations

import shutil
from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from shoal.model.event_copies import encode_copies
from shoal.model.sites.reports import SITE, Report, Tally, encode_report
from shoal.security.tokens import TokenFile
from shoal_host.local.cluster_layout import places_on_free_ports
from tests.support.fixtures.page import card, check_view, confirm, fill, follow, press
from tests.support.processes.shoald import BlockingNode, free_port, running
from tests.support.released.nodes import previous_release
from tests.support.waiting import equal_to, eventually_sync

MARKUP = "<img src=x onerror=alert(1)>"


def sell(node, times: int, store: str = "main") -> None:
    node.call("POST", f"/v1/stores/{store}/streams/till", [{"event_type": "sold", "data": {}}] * times)


def send(site, centre_url: str, store: str = "main", **fields) -> None:
    site.call("PUT", f"/v1/stores/{store}/outputs/central", {"url": f"shoal+{centre_url}", **fields})


def until_sent(site, store: str = "main") -> None:
    def progress() -> tuple[str, int]:
        status = site.call("GET", f"/v1/stores/{store}/outputs/central")["status"]
        return status["state"], status["lag"]

    eventually_sync(progress, equal_to(("running", 0)))


def report(page, centre, prefix: str, *, lost: int = 0, store: str = "main", token: str = "") -> None:
    """Send the empty batch of a site, which needs no node of its own."""
    own = f"{len(prefix)}-{prefix.encode().hex()[-20:]}"
    tally = Tally("count", sent=1_234_567, lost=lost)
    sender = Report(prefix, own, own, "branch", "central", "id", tally=tally)
    headers = {SITE: encode_report(sender), "Content-Type": "application/json"}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    response = page.request.post(
        f"{centre.url}/v1/stores/{store}/copies", headers=headers, data=encode_copies([])
    )
    assert response.ok, response.text()


def site(page, name: str):
    return card(page, "Sites").locator("tbody", has=page.get_by_text(name, exact=True))


def cells(within, label: str):
    return within.locator(f"td[data-label='{label}']")


def streams(node) -> dict[str, int]:
    ids = [each["stream_id"] for each in node.call("GET", "/v1/events")["events"]]
    return {each: ids.count(each) for each in ids if not each.startswith("$")}


def test_a_loss_is_shown_and_dismissed_and_the_site_is_forgotten(
    own_node, page, tmp_path, expected_errors
) -> None:
    expected_errors.append("net::ERR_")  # while the centre is off
    name = f"north/{MARKUP} 50%?#/"
    page.goto(f"{own_node.url}/#/connectors")
    expect(card(page, "No inputs or outputs yet")).to_be_visible()
    expect(card(page, "Sites")).to_have_count(0)
    with running(tmp_path / "site", "kiosk") as (kiosk,):
        sell(kiosk, 10)
        send(kiosk, own_node.url, prefix=name)
        until_sent(kiosk)
        expect(cells(site(page, name), "Sent")).to_have_text("10")
        expect(cells(site(page, name), "Last sent")).to_contain_text("+05:30")
        expect(site(page, name).get_by_role("button")).to_have_text(["Forget"])
        own_node.kill()
        sell(kiosk, 9)
        removal = {"keep_versions": 2, "require_snapshot": False, "force": True}
        kiosk.call("POST", "/v1/streams/till/scavenge", removal)
        own_node.start()
        until_sent(kiosk)
    expect(cells(site(page, name), "Lost")).to_have_text("7")
    expect(site(page, name).locator(".notice")).to_contain_text(f"site {name} has lost 7 events")
    expect(page.locator("main img")).to_have_count(0)
    confirm(site(page, name), "Dismiss", name)
    expect(site(page, name).locator(".notice")).to_have_count(0)
    expect(cells(site(page, name), "Lost")).to_have_text("7")
    confirm(site(page, name), "Forget", "Its events and its token remain")
    expect(card(page, "Sites")).to_have_count(0)
    assert streams(own_node) == {f"{name}till": 12}


def test_a_refused_store_is_listed_with_the_owner_of_the_prefix_until_it_merges(
    page, visit, node, store_name, own_node
) -> None:
    report(page, own_node, "k1/")
    sell(node, 3, store_name)
    send(node, own_node.url, store_name, prefix="k1/")
    centre = page.context.new_page()
    centre.goto(f"{own_node.url}/#/connectors")
    expect(cells(site(centre, "k1/"), "Site")).to_have_text(["k1/", "k1/refused"])
    expect(site(centre, "k1/").locator(".notice")).to_contain_text("belongs to another store")
    expect(site(centre, "k1/").get_by_role("button")).to_have_text(["Dismiss", "Forget"])
    check_view(centre, "sites-refused")
    visit("connectors")
    press(page, "Edit")
    page.get_by_text("More options").click()
    page.get_by_label("Merge with").check()
    press(page, "Save")
    expect(card(page, "central")).to_contain_text("Merges")
    expect(cells(site(centre, "k1/"), "Sent")).to_have_text(["3"])
    centre.close()
    node.call("DELETE", f"/v1/stores/{store_name}/outputs/central")


def test_of_100_sites_those_with_problems_come_first(own_node, page) -> None:
    long = "pump-station-" * 15
    for number in range(98):
        report(page, own_node, f"kiosk-{number:02}/", lost=5 * (number in {50, 97}))
    report(page, own_node, long, lost=1)
    report(page, own_node, "..")  # A URL cannot hold this name, so the site is named after its origin.
    page.goto(f"{own_node.url}/#/connectors")
    names = cells(card(page, "Sites"), "Site")
    expect(names).to_have_count(20)
    assert names.all_inner_texts()[:5] == ["kiosk-50/", "kiosk-97/", long, "2-2e2e", "kiosk-00/"]
    expect(card(page, "Sites")).to_contain_text("3 with problems")
    check_view(page, "sites")
    page.set_viewport_size({"width": 820, "height": 800})  # A tablet has little room for the columns.
    assert page.evaluate("document.documentElement.scrollWidth") <= 820
    press(page, "Show all 100 sites")
    expect(names).to_have_count(100)
    confirm(site(page, "kiosk-96/"), "Forget", "kiosk-96/")
    expect(names).to_have_count(99)


def test_a_token_sees_only_what_it_may(own_node, page) -> None:
    tokens = TokenFile(own_node.data_dir)
    sender, reader = tokens.add("append", name=MARKUP), tokens.add("read")
    limited = tokens.add("admin", streams=["k1/*"])
    eventually_sync(lambda: page.request.get(f"{own_node.url}/v1/info").status, equal_to(401))
    report(page, own_node, "k1/", lost=2, token=sender)
    page.goto(f"{own_node.url}/#/connectors")
    fill(page, {"Token": reader})
    press(page, "Sign in")
    expect(cells(site(page, "k1/"), "Token")).to_have_text(MARKUP)
    expect(site(page, "k1/")).to_contain_text("has lost 2 events")
    expect(page.locator("main").locator("button, img")).to_have_count(0)
    check_view(page, "sites-of-a-reader")
    press(page, "Sign out")
    fill(page, {"Token": limited})
    press(page, "Sign in")
    expect(page.locator("main")).to_contain_text("sign in with a token for all streams")


def test_a_failure_of_the_sites_leaves_the_connectors_and_passes(
    page, visit, node, store_name, expected_errors
) -> None:
    expected_errors.append("502")
    report(page, node, "k1/", store=store_name)
    page.route("**/sites", lambda route: route.fulfill(status=502))
    visit("connectors")
    expect(card(page, "Sites").get_by_role("alert")).to_contain_text("502")
    expect(card(page, "No inputs or outputs yet")).to_be_visible()
    page.unroute("**/sites")
    expect(site(page, "k1/")).to_be_visible()


def test_the_counts_of_a_site_with_the_previous_release_are_unknown(
    own_node, page, tmp_path, monkeypatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(previous_release()))
    with running(tmp_path / "site", "kiosk") as (kiosk,):
        sell(kiosk, 1)
        send(kiosk, own_node.url, prefix="k1/")
        until_sent(kiosk)
    page.goto(f"{own_node.url}/#/connectors")
    for label in ("Sent", "Parked", "Lost"):
        expect(cells(card(page, "Sites"), label)).to_have_text("unknown")
    expect(card(page, "Sites")).to_contain_text("release 0.10 reports none")


def test_outputs_are_shown_and_edited_under_a_leader_with_the_previous_release(
    page, tmp_path, monkeypatch, expected_errors
) -> None:
    expected_errors += ["404", "503", "net::ERR_"]  # the last two while the cluster forms or stops
    places = places_on_free_ports(tmp_path, ("old", "new"))
    old, new = (BlockingNode(place, places) for place in places)
    with ExitStack() as stack:
        new.start()
        stack.callback(new.kill)
        monkeypatch.setenv("PYTHONPATH", str(previous_release()))
        old.start()
        stack.callback(old.kill)

        def old_leads() -> bool:
            page.request.post(f"{new.url}/v1/cluster/transfer-leader", data={"node_id": "old"})
            return page.request.get(f"{old.url}/readyz?leader=true").ok

        eventually_sync(old_leads)
        send(old, f"http://127.0.0.1:{free_port()}")
        with page.expect_response("**/sites") as sites:
            page.goto(f"{new.url}/#/connectors")
        assert sites.value.status == 404
        press(card(page, "central"), "Edit")
        fill(page, {"Streams": "till"})
        press(page, "Save")
        expect(card(page, "central")).to_contain_text("Streamstill")
        expect(card(page, "Sites")).to_have_count(0)


def test_the_findings_of_a_site_lead_to_the_connectors_of_its_store(own_node, page) -> None:
    own_node.call("PUT", "/v1/stores/shops")
    report(page, own_node, "k1/", lost=2, store="shops")
    problem = {"condition": {"kind": "problem", "warnings": True}, "for_ms": 0, "notify": []}
    own_node.call("PUT", "/v1/alarms/trouble", problem)
    page.goto(f"{own_node.url}/#/board")
    follow(page.locator("main .notice", has_text="has lost 2 events"), "Connectors")
    expect(site(page, "k1/")).to_be_visible()
    page.goto(own_node.url)
    banner = page.locator("#status .notice", has_text="has lost 2 events")
    expect(banner).to_be_visible(timeout=120_000)
    follow(banner, "Warning")
    expect(site(page, "k1/")).to_be_visible()


def test_a_site_that_is_behind_its_centre_says_so_until_that_is_dismissed(own_node, page, tmp_path) -> None:
    with running(tmp_path / "site", "kiosk") as (kiosk,):
        sell(kiosk, 1)
        send(kiosk, own_node.url, prefix="k1/")
        until_sent(kiosk)
        kiosk.kill()
        earlier = shutil.copytree(
            kiosk.data_dir, tmp_path / "earlier", ignore=shutil.ignore_patterns("*.sock")
        )
        kiosk.start()
        sell(kiosk, 2)
        until_sent(kiosk)
        kiosk.kill()
        shutil.rmtree(kiosk.data_dir)
        earlier.rename(kiosk.data_dir)
        kiosk.start()
        page.goto(f"{kiosk.url}/#/connectors")
        central = card(page, "central")
        expect(central).to_contain_text("events of this site that this store lacks")
        check_view(page, "output-behind")
        confirm(central, "Dismiss", "does not bring back")
        expect(central).not_to_contain_text("this store lacks")
        page.goto("about:blank")


def test_skipped_events_are_shown_apart_from_stored_ones(page, visit, node, store_name, own_node) -> None:
    path = f"/v1/stores/{store_name}/outputs/central"
    sell(node, 3, store_name)
    send(node, own_node.url, store_name)
    until_sent(node, store_name)
    node.call("DELETE", path)
    sell(node, 2, store_name)
    send(node, own_node.url, store_name, stream_pattern="ti*")
    visit("connectors")
    expect(card(page, "central")).to_contain_text("Stored2 since it last startedSkipped3 that")
    node.call("DELETE", path)


def test_an_edit_keeps_and_changes_the_excluded_streams_and_the_merge(
    page, visit, node, store_name, expected_errors
) -> None:
    def saved() -> tuple[object, ...]:
        press(page, "Save")
        expect(page.get_by_role("dialog")).to_have_count(0)
        found = node.call("GET", path)
        return found["stream_pattern"], found.get("exclude"), found.get("merge")

    expected_errors.append("400")
    path = f"/v1/stores/{store_name}/outputs/central"
    visit("connectors")
    press(page, "Add an output")
    page.get_by_text("More options").click()
    address = f"shoal+http://127.0.0.1:{free_port()}"
    fill(page, {"Name": "central", "Address": address, "Prefix": "k1/", "Excluded streams": "*"})
    page.get_by_label("Merge with").check()
    press(page, "Save")
    expect(page.get_by_label("Excluded streams")).to_have_attribute("aria-invalid", "true")
    fill(page, {"Excluded streams": " board/* \n\nlog"})
    assert saved() == (None, ["board/*", "log"], True)
    expect(card(page, "central")).to_contain_text("Excludedboard/* logPrefixk1/Merges")
    press(page, "Edit")
    fill(page, {"Streams": "*l*"})
    assert saved() == ("*l*", ["board/*", "log"], True)
    press(page, "Edit")
    page.get_by_text("More options").click()
    expect(page.get_by_label("Excluded streams")).to_have_value("board/*\nlog")
    fill(page, {"Excluded streams": ""})
    page.get_by_label("Merge with").uncheck()
    assert saved() == ("*l*", None, None)
    node.call("DELETE", path)


@pytest.mark.parametrize(("start", "resent"), [("now", 0), ("beginning", 3)])
def test_a_new_prefix_needs_a_choice_of_the_start(
    page, visit, node, store_name, own_node, start, resent
) -> None:
    sell(node, 3, store_name)
    send(node, own_node.url, store_name)
    until_sent(node, store_name)
    visit("connectors")
    press(page, "Edit")
    page.get_by_text("More options").click()
    choice = page.get_by_label("Start from")
    fill(page, {"Prefix": "k"})
    fill(page, {"Prefix": " "})
    expect(choice).to_have_value("beginning")
    fill(page, {"Prefix": "k1/"})
    press(page, "Save")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("the target has twice")
    expect(choice).to_be_focused()
    check_view(page, "output-prefix")
    choice.select_option(start)
    press(page, "Save")
    expect(card(page, "central")).to_contain_text("Prefixk1/")
    sell(node, 1, store_name)
    until_sent(node, store_name)
    assert streams(own_node) == {"till": 3, "k1/till": resent + 1}
    node.call("DELETE", f"/v1/stores/{store_name}/outputs/central")
