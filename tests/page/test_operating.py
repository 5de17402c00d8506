"""Tests the web page's views of subscriptions, alarms, the cluster and the board."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest
from msgspec.structs import asdict
from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent, __version__
from shoal.base.findings import Finding
from shoal.firmware.update import Firmware, UpdateFailure
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal_device.updates.record import UpdateRecord
from shoal_host.local.cluster_layout import Place
from tests.support.fixtures.page import card, check_view, confirm, fill, follow, press
from tests.support.processes.process_board import ProcessBoard
from tests.support.processes.shoald import free_port, running
from tests.support.waiting import equal_to, eventually_sync

SHORTEST_PAUSE_MS = """() => {
    const polls = performance.getEntriesByType("resource").filter((each) => each.name.endsWith("/v1/cluster")).slice(1);
    return Math.min(...polls.slice(1).map((each, at) => each.startTime - polls[at].responseEnd));
}"""


def test_parked_events_are_replayed_and_skipped_after_a_confirmation(
    page, visit, node, store, store_name
) -> None:
    path = f"/v1/stores/{store_name}/subscriptions/billing"

    def pull() -> dict[str, str]:
        """Lease all that is due. A pull returns as soon as it has one event, so the rest may need another."""
        leases = {}
        while events := node.call("POST", f"{path}/pull", {"consumer": "till-1", "wait_ms": 300})["events"]:
            leases |= {event["stream_id"]: event["lease"] for event in events}
        return leases

    visit("subscriptions")
    expect(page.get_by_text("There are no subscriptions yet")).to_be_visible()
    for stream in "abc":
        store.streams.append(stream, ANY_VERSION, [NewEvent("ordered", {})])
    node.call("PUT", path, {"type": "all", "start_from": "beginning"})
    leases = pull()
    node.call(
        "POST",
        f"{path}/nack",
        {"leases": [leases["a"], leases["b"]], "action": "park", "reason": "<b>No VAT</b>"},
    )
    expect(page.locator("td")).to_contain_text(["billing", "till-1", "1 event", "2 events"])
    check_view(page, "subscriptions")
    node.call("POST", f"{path}/ack", {"leases": [leases["c"]]})
    follow(page, "billing")
    rows = page.locator("tbody tr", has_text="<b>No VAT</b>")
    press(page, "Skip all")
    page.keyboard.press("Enter")  # Enter dismisses the dialog, because Cancel has the focus
    check_view(page, "subscription")
    expect(rows).to_have_count(2)
    confirm(rows.first, "Skip", "never get the event at position 1")
    confirm(rows, "Replay", "get the event at position 2 again")
    assert list(pull()) == ["b"]
    confirm(card(page, "Progress"), "Reset to the beginning", "all matching events again")
    assert list(pull()) == ["a", "b", "c"]
    confirm(card(page, "Progress"), "Skip to the end", "up to position 3")
    assert node.call("GET", path)["checkpoint"] == 3


def test_an_alarm_is_made_fires_above_every_view_and_is_removed(page, visit, store) -> None:
    visit("alarms")
    expect(card(page, "No alarms yet")).to_be_visible()
    press(page, "New alarm")
    dead_url = f"http://127.0.0.1:{free_port()}/hook"
    fill(page, {"Name": "too-hot", "Stream": "bed-*", "Field": "celsius", "Above": "30", "Notify": dead_url})
    check_view(page, "new-alarm")
    press(page, "Save")
    alarm = card(page, "too-hot")
    expect(alarm).to_contain_text("Has seen no value")
    store.streams.append("bed-2", ANY_VERSION, [NewEvent("measured", {"celsius": 34.5})])
    expect(page.locator("#status")).to_contain_text(re.compile(r"Alarm too-hot: .*34\.5"))
    expect(alarm).to_contain_text("was not delivered")
    confirm(alarm, "Send a test", "gets a test message")
    expect(page.locator("main [role=status] .warning")).to_contain_text("http://127.0.0.1")
    check_view(page, "alarms")
    press(alarm, "Edit")
    fill(page, {"Above": "32"})
    press(page, "Save")
    expect(alarm).to_contain_text("celsius in bed-* is above 32")
    confirm(alarm, "Remove", "notifies nobody")
    expect(page.locator("#status")).to_be_empty()


def test_an_alarm_on_a_text_counts_the_streams_beyond_its_limit(page, visit, store) -> None:
    visit("alarms")
    press(page, "New alarm")
    fill(page, {"Name": "leak", "Field": "state", "Or equals the text": "ON"})
    press(page, "Save")
    alarm = card(page, "leak")
    press(alarm, "Edit")
    expect(page.get_by_label("Or equals the text")).to_have_value("ON")
    press(page, "Save")
    for number in range(102):
        store.streams.append(f"pipe-{number}", ANY_VERSION, [NewEvent("measured", {"state": "ON"})])
    expect(alarm).to_contain_text("and 2 more: pipe-101, pipe-100")
    expect(page.locator("#status")).to_contain_text("is ON, and 101 more")
    check_view(page, "crowded-alarm")


def test_the_form_makes_every_other_kind_of_alarm(page, visit, node, store_name) -> None:
    node.call("PUT", f"/v1/stores/{store_name}/subscriptions/billing", {"type": "all"})
    visit("alarms")
    for kind, values in {
        "silent": {"Stream": "pump"},
        "disk": {},
        "lag": {"Subscription": "billing"},
        "away": {},
    }.items():
        press(page, "New alarm")
        page.get_by_label("When").select_option(kind)
        fill(page, {"Name": kind, "For at least (minutes)": "2"} | values)
        press(page, "Save")
        expect(card(page, kind)).to_be_visible()
        alarm = node.call("GET", f"/v1/stores/{store_name}/alarms/{kind}")
        assert (alarm["condition"]["kind"], alarm["for_ms"]) == (kind, 120_000)


@pytest.fixture
def cluster(tmp_path):
    with running(tmp_path, "barn", "boat", "shed") as nodes:
        yield nodes


def test_a_killed_node_is_shown_at_once_and_members_can_be_changed(cluster, page, expected_errors) -> None:
    expected_errors.append("503")  # requests fail with 503 while there is no leader
    eventually_sync(lambda: all(each.call("GET", "/v1/info")["stores"] for each in cluster))
    leader = cluster[0].call("GET", "/v1/cluster")["leader"]
    own, other = (each for each in cluster if each.name != leader)
    page.goto(f"{own.url}/#/cluster")
    expect(page.get_by_text("up to date")).to_have_count(3)
    expect(page.locator("main")).to_contain_text("1 node may fail")
    other.kill()
    expect(card(page, other.name)).to_contain_text("unreachable")
    # A busy machine can only lengthen a pause, so the shortest one shows how often the page polls.
    eventually_sync(lambda: page.evaluate(SHORTEST_PAUSE_MS), lambda pause_ms: pause_ms < 1_500)
    expect(page.locator("main")).to_contain_text("No further node may fail")
    check_view(page, "cluster")
    other.start()
    expect(page.locator("main")).to_contain_text("1 node may fail")
    confirm(card(page, own.name), "Make leader", "takes over as the leader")
    expect(card(page, own.name).locator("strong")).to_have_text("leader")
    confirm(card(page, other.name), "Remove", "0 nodes may fail")
    expect(card(page, other.name)).to_have_count(0)
    other.kill()
    shutil.rmtree(other.data_dir)
    other.start()
    confirm(card(page, "Other nodes on the network"), "Add", "a copy of all events")
    expect(page.locator("main")).to_contain_text("1 node may fail")
    follow(page, "Board")
    expect(card(page, "Certificate in the cluster")).to_contain_text(own.name)


@pytest.fixture
def board_after_a_fall_back():
    failure = UpdateFailure(
        1, Firmware("3", 2), "The store ended.", booted=True, banned=True, log="ImportError: apsw"
    )
    with TemporaryDirectory() as root:  # pytest's own paths are too long for a socket
        place = Place("barn", f"127.0.0.1:{free_port()}", "", Path(root) / "data/store")
        board = ProcessBoard(place, [place], "2")
        board.paths.update_record.write_bytes(msgspec.json.encode(UpdateRecord(failures=(failure,))))
        board.power_on("")
        try:
            status = (sys.executable, "-m", "shoal_host.cli", "ota", "status", "--url", board.url)
            eventually_sync(lambda: subprocess.run(status, check=False).returncode, equal_to(0))
            yield board
        finally:
            board.power_off()


def test_the_board_shows_its_state_and_why_an_update_fell_back(board_after_a_fall_back, page) -> None:
    page.goto(f"{board_after_a_fall_back.url}/#/board")
    expect(card(page, "Firmware")).to_contain_text(
        "Version 3 failed, and the board fell back: The store ended."
    )
    expect(card(page, "Firmware")).to_contain_text("ImportError: apsw")
    expect(card(page, "Disk")).to_contain_text(re.compile(r"[0-9]+ % of [0-9.]+ .B"))
    expect(card(page, "Software")).to_contain_text(f"shoal {__version__}")
    expect(card(page, "Log")).to_contain_text("ready")
    check_view(page, "board")


def test_only_a_version_that_can_read_the_data_is_offered_as_a_way_back(board_after_a_fall_back, page):
    previous = {"version": "1", "feature_level": LATEST_LEVEL}

    def updated(route):
        device = route.fetch().json()
        route.fulfill(json=device | {"update": device["update"] | {"previous": previous}})

    page.route("**/v1/device", updated)
    page.goto(f"{board_after_a_fall_back.url}/#/board")
    expect(card(page, "Firmware")).to_contain_text("Can go back to")
    previous["feature_level"] -= 1
    expect(card(page, "Firmware")).not_to_contain_text("Can go back to")
    page.unroute_all(behavior="ignoreErrors")


def test_a_disk_that_fills_up_is_shown_above_every_view(page, visit):
    problem = Finding("disk-filling", "warning", "12 days are left", "Run `shoal retention set '<b>-*'`")

    def filling(route):
        route.fulfill(json=route.fetch().json() | {"days_until_full": 12.2, "findings": [asdict(problem)]})

    page.route("**/v1/health", filling)
    visit("streams")
    expect(page.get_by_text(str(problem).replace("`", ""))).to_be_visible()
    expect(page.locator("#status code")).to_have_text("shoal retention set '<b>-*'")
    visit("board")
    expect(card(page, "Disk")).to_contain_text("about 12 days")
    page.unroute_all(behavior="ignoreErrors")


def test_damage_is_shown_above_every_view(page, visit):
    def with_damage(route):
        damage = Finding("damage", "critical", "position 7 cannot be read", "Run `shoal salvage`")
        route.fulfill(json=route.fetch().json() | {"findings": [asdict(damage)]})

    page.route("**/v1/health", with_damage)
    visit("streams")
    expect(page.get_by_text("position 7 cannot be read")).to_be_visible()
    page.unroute_all(behavior="wait")
