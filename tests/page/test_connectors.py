"""Tests the web page's view of inputs and outputs."""

from __future__ import annotations

import subprocess
from contextlib import closing

import pytest
from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from tests.support.fixtures.page import card, check_view, confirm, fill, press
from tests.support.processes.shoald import free_port, running
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import eventually_sync

PASSWORD = "p@ss/w#rd %s?:ü"


@pytest.fixture
def broker():
    with closing(Mosquitto()) as started:
        started.start()
        yield started


def require_login(broker: Mosquitto) -> None:
    file = broker.directory / "passwords"
    subprocess.run(["mosquitto_passwd", "-b", "-c", file, "ada", PASSWORD], check=True)
    file.chmod(0o644)
    broker.start("allow_anonymous false", f"password_file {file}")


def results(page):
    return page.locator("main [role=status]")


def save(page, values: dict[str, str]) -> None:
    fill(page.get_by_role("dialog"), values)
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_have_count(0)


def assert_refused(page, values: dict[str, str], label: str, reason: str) -> None:
    dialog = page.get_by_role("dialog")
    fill(dialog, values)
    press(dialog, "Save")
    expect(dialog.get_by_role("alert")).to_contain_text(reason)
    expect(dialog.get_by_label(label, exact=True)).to_have_attribute("aria-invalid", "true")
    expect(dialog.get_by_label(label, exact=True)).to_be_focused()


def definition(node, path: str) -> dict:
    return {name: value for name, value in node.call("GET", path).items() if name != "status"}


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
    press(home, "Test")
    expect(results(page).locator(".warning")).to_contain_text("mqtt://***@127.0.0.1")
    expect(page.locator("body")).not_to_contain_text("s3cret")
    check_view(page, "connectors")
    for each in (home, central):
        confirm(each, "Remove", "Transferred events remain")
        expect(each).to_have_count(0)


def test_an_input_is_added_once_and_errors_are_at_their_fields(
    page, visit, node, store_name, broker, expected_errors
) -> None:
    expected_errors.append("400")
    visit("connectors")
    press(page, "Add an input")
    address = f" 127.0.0.1:{broker.port} "
    assert_refused(page, {"Name": "my home", "Address": address}, "Name", "letters, digits")
    assert_refused(page, {"Name": "home", "Address": "http://127.0.0.1"}, "Address", "mqtt, mqtts")
    assert_refused(page, {"Address": "mqtt://ada:***@127.0.0.1"}, "Address", "only stands for a secret")
    assert_refused(page, {"Address": address, "Topics": "a\nb/#/c"}, "Topics", "not a topic filter")
    page.get_by_text("More options").click()
    fill(page, {"Topics": "zigbee2mqtt/* \n\n", "Seconds to gather messages": "0,5", "Time zone": "+01:00"})
    page.get_by_text("More options").click()
    assert_refused(page, {}, "Time zone", "set a time field too")
    check_view(page, "input-form")
    fill(page, {"Time zone": ""})
    methods = []
    page.on("request", lambda request: methods.append(request.method))
    page.get_by_role("button", name="Save").evaluate("button => { button.click(); button.click(); }")
    expect(results(page)).to_contain_text("can be reached")
    assert methods.count("PUT") == 1
    expect(card(page, "home")).to_contain_text("* is no wildcard in 'zigbee2mqtt/*'")
    path = f"/v1/stores/{store_name}/inputs/home"
    saved = definition(node, path)
    assert (saved["topics"], saved["gather_ms"], saved["discover"]) == (["zigbee2mqtt/*"], 500, True)
    press(page, "Add an input")
    assert_refused(page, {"Name": "home", "Address": address}, "Name", "already an input")
    assert definition(node, path) == saved
    node.call("DELETE", path)


def test_an_edit_keeps_the_login_and_the_other_options(page, visit, node, store_name, broker) -> None:
    require_login(broker)
    path = f"/v1/stores/{store_name}/inputs/home"
    node.call("PUT", path, {"url": broker.url, "discover": True, "exclude": [" a"], "gather_ms": 1001})
    visit("connectors")
    press(page, "Edit")
    expect(page.get_by_label("Topics", exact=True)).to_have_value("")
    save(page, {"User": "ada", "Password": "wrong"})
    expect(results(page)).to_contain_text("is saved and keeps trying, but does not work yet")
    expect(card(page, "home")).to_contain_text("***@")
    press(page, "Edit")
    save(page, {"User": "ada", "Password": PASSWORD})
    expect(results(page)).to_contain_text("can be reached")
    press(page, "Edit")
    expect(page.get_by_label("Password")).to_have_attribute("placeholder", "Saved")
    page.get_by_label("Address").press("Enter")
    expect(results(page)).to_contain_text("Nothing changed")

    press(page, "Edit")
    fill(page, {"Topics": "plugs/+"})
    page.get_by_label("Discover sensors").uncheck()
    meanwhile = definition(node, path) | {"time_field": "ts"}
    node.call("PUT", path, meanwhile)
    with page.expect_response(lambda response: response.url.endswith("/inputs")):
        pass
    save(page, {})
    expect(results(page)).to_contain_text("keeps its client id")
    expect(results(page)).to_contain_text("can be reached")
    assert definition(node, path) == meanwhile | {"topics": ["plugs/+"], "discover": False}

    press(page, "Edit")
    assert PASSWORD not in page.content()
    assert_refused(page, {"User": "bob"}, "Password", "Type the password too")
    other = f"mqtt://127.0.0.1:{free_port()}"
    assert_refused(page, {"User": "", "Address": other}, "Password", "not sent to another address")
    page.get_by_label("Forget the saved login").check()
    save(page, {})
    expect(results(page)).to_contain_text("If this is another broker")
    assert definition(node, path)["url"] == other
    node.call("DELETE", path)


@pytest.mark.parametrize("cause", ["too large", "deleted stream"])
def test_a_button_excludes_the_topic_that_the_advice_names(
    page, visit, node, store, store_name, broker, cause
) -> None:
    path = f"/v1/stores/{store_name}/inputs/home"
    if cause == "deleted stream":
        store.streams.append("home/camera/image", ANY_VERSION, [NewEvent("message", {})])
        store.streams.delete("home/camera/image", hard=True)
    broker.publish("camera/image", "x" * (200 if cause == "too large" else 1), retain=True)
    node.call("PUT", path, {"url": broker.url, "topics": ["#"], "exclude": ["a"], "max_message_bytes": 100})
    visit("connectors")
    confirm(card(page, "home"), "Exclude the topic", "no longer stored")
    expect(card(page, "home")).to_contain_text("camera/image had a problem, and is excluded now")
    assert definition(node, path)["exclude"] == ["a", "camera/image"]
    node.call("DELETE", path)


@pytest.mark.parametrize(
    ("target", "typed", "user", "saved"),
    [
        ("PostgreSQL", "{}/home", "ada", "postgresql://***@{}/home"),
        ("InfluxDB 1", "https://{}/home", "ada", "influxdbs://***@{}/home"),
        ("InfluxDB 2 or 3", "{}?org=a&bucket=b", "", "influxdb://***@{}?org=a&bucket=b"),
        ("Another shoal", "http://{}", "", "shoal+http://***@{}"),
    ],
)
def test_each_kind_of_output_is_added_and_edited(
    page, visit, node, store_name, target, typed, user, saved
) -> None:
    host, path = f"127.0.0.1:{free_port()}", f"/v1/stores/{store_name}/outputs/central"
    visit("connectors")
    press(page, "Add an output")
    page.get_by_label("Destination").select_option(target)
    page.get_by_label("Start from").select_option("now")
    save(
        page,
        {"Name": "central", "Address": typed.format(host), "User": user, "Password or token": "s3cret=="},
    )
    expect(results(page)).to_contain_text("does not work yet")
    node.call("PUT", path, definition(node, path) | {"retention_hold_max_ms": 172_800_000})
    expect(card(page, "central")).to_contain_text("Holds eventsfor at most 2 days")
    press(page, "Edit")
    save(page, {"Streams": "home/#"})
    expect(card(page, "central")).to_contain_text("no wildcards + and #")
    found = definition(node, path)
    assert (found["url"], found["start"]) == (saved.format(host), "now")
    assert found["retention_hold_max_ms"] == 172_800_000
    node.call("DELETE", path)


def test_parked_events_are_given_up(page, visit, node, store, store_name, broker) -> None:
    store.streams.append("a" * 200, ANY_VERSION, [NewEvent("noted", {"text": "x" * 2000})])
    broker.start("max_packet_size 1000")
    node.call("PUT", f"/v1/stores/{store_name}/outputs/live", {"url": broker.url})
    visit("connectors")
    live = card(page, "live")
    expect(live).to_contain_text("Parked1")
    confirm(live, "Send parked events again", "parked again")
    confirm(live, "Give up parked events", "stay in the store")
    expect(live).to_contain_text("Parked0")
    confirm(live, "Remove", "Transferred events remain")


def test_an_output_is_added_and_moved_through_a_follower(page, tmp_path, broker, expected_errors) -> None:
    expected_errors += ["503", "net::ERR_"]  # while the cluster forms, and after it has stopped
    with running(tmp_path, "a", "b") as nodes, broker.listening("site/#") as received:
        page.goto(f"{nodes[0].url}/#/connectors")
        expect(card(page, "No inputs or outputs yet")).to_be_visible()
        follower = next(each for each in nodes if each.call("GET", "/v1/info")["node"]["role"] != "leader")
        follower.call("POST", "/v1/streams/tank", [{"event_type": "level", "data": {"litres": 3}}])
        page.goto(f"{follower.url}/#/connectors")
        press(page, "Add an output")
        page.get_by_label("Destination").select_option("MQTT")
        page.get_by_label("Start from").select_option("now")
        save(page, {"Name": "live", "Address": f"127.0.0.1:{broker.port}/old/{{stream_id}}"})
        expect(card(page, "live")).to_contain_text("running")
        press(page, "Edit")
        save(page, {"Address": f"{broker.url}/site/{{stream_id}}"})
        expect(results(page)).to_contain_text("unless it starts from the beginning")
        press(page, "Edit")
        page.get_by_label("Start from").select_option("beginning")
        save(page, {})
        expect(results(page)).to_contain_text("sends all events again")
        eventually_sync(lambda: received)
        assert received[0][0] == "site/tank"
