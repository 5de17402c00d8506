"""Browser tests for past incidents, and for the suggestions in the form of an alarm."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from queue import Queue
from threading import Thread

import msgspec
import pytest
from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from shoal.base.findings import Finding
from tests.support.fixtures.page import card, check_view, confirm, fill, press
from tests.support.processes.shoald import free_port

HOT = {"condition": {"kind": "value", "field": "celsius", "above": 30}, "for_ms": 0, "notify": []}


def measure(store, stream: str, **data) -> None:
    store.streams.append(stream, ANY_VERSION, [NewEvent("measured", data)])


@pytest.fixture
def phone():
    """The URL of a webhook, and a queue of the texts that it gets."""
    texts = Queue()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            texts.put(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"])
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/secret-topic", texts
        server.shutdown()


def test_a_new_user_sets_a_phone_and_an_alarm_and_gets_its_message(
    page, visit, store, phone, expected_errors
) -> None:
    url, texts = phone
    shown, dialog = url.replace("secret-topic", "***"), page.get_by_role("dialog")
    measure(store, "attic", celsius=20)
    visit("alarms")
    check_view(page, "defaults-none")
    press(page, "New alarm")
    expect(dialog).to_contain_text("It notifies nobody")
    press(page, "Cancel")
    press(page, "Set targets")
    expect(dialog).to_contain_text("Install the app ntfy")
    expected_errors.append("alarm-targets")
    fill(page, {"Notify": "my phone"})
    press(page, "Save")
    expect(dialog.get_by_role("alert")).to_contain_text("must begin with")
    fill(page, {"Notify": url})
    check_view(page, "defaults-form")
    press(page, "Save")
    expect(page.get_by_text("The new alarm trouble tells you")).to_be_visible()
    confirm(card(page, "Default targets"), "Send a test", "gets a test message")
    assert texts.get(timeout=20) == "[test] trouble: this is a test"
    press(page, "New alarm")
    fill(page, {"Name": "hot", "Field": "celsius", "Above": "30"})
    expect(dialog).to_contain_text(f"It notifies the default targets: {shown}")
    check_view(page, "defaults-new-alarm")
    press(page, "Save")
    expect(card(page, "Default targets")).to_contain_text("hot, trouble")
    press(page, "Set targets")
    expect(page.get_by_label("Notify", exact=True)).to_have_value(shown)
    press(page, "Save")
    expect(dialog).to_have_count(0)
    measure(store, "attic", celsius=31)
    assert texts.get(timeout=20) == "[firing] hot: celsius in attic is 31, above 30"
    check_view(page, "defaults")
    assert "secret-topic" not in page.content()


def test_a_user_mutes_an_incident_on_a_phone_and_is_told_again_when_the_mute_ends(
    page, visit, store, phone
) -> None:
    url, texts = phone
    dialog, banner = page.get_by_role("dialog"), page.locator("#status .alarm", has_text="Alarm warm")
    page.set_viewport_size({"width": 360, "height": 740})
    measure(store, "freezer", celsius=12)
    visit("alarms")
    press(page, "New alarm")
    fill(page, {"Name": "warm", "Field": "celsius", "Above": "-10", "Notify": url})
    press(page, "Save")
    expect(card(page, "warm")).to_contain_text("every 24 hours")
    assert "freezer is 12" in texts.get(timeout=20)
    confirm(banner, "Mute", "celsius in freezer is 12")
    expect(banner).to_contain_text("muted until")
    expect(card(page, "warm")).to_contain_text("freezer (celsius) is muted until")
    measure(store, "fridge", celsius=5)
    assert "fridge is 5" in texts.get(timeout=20)
    expect(banner).to_contain_text("fridge")
    check_view(page, "muted")
    press(banner, "Mute")
    fill(dialog, {"Mute for": "721"})
    press(dialog, "Mute")
    expect(dialog).to_contain_text("at most 30 days")
    fill(dialog, {"Mute for": "0.02"})
    dialog.get_by_label("Unit").select_option("minutes")
    check_view(page, "mute-form")
    press(dialog, "Mute")
    assert "fridge is 5, above -10, firing since" in texts.get(timeout=20)
    confirm(page.locator("main .notice", has_text="freezer (celsius) is muted"), "Unmute", "This mute ends")
    assert "freezer is 12, above -10, firing since" in texts.get(timeout=20)


def test_a_tab_in_the_background_shows_a_firing_alarm(page, visit, node, store, store_name) -> None:
    node.call("PUT", f"/v1/stores/{store_name}/alarms/hot", HOT)
    visit("alarms")
    page.evaluate("() => { Object.defineProperty(document, 'hidden', {value: true}) }")
    for celsius, title in ((31, "^◆ Alarm firing: hot · Alarms"), (20, "^Alarms")):
        measure(store, "attic", celsius=celsius)
        expect(page).to_have_title(re.compile(title))
        icon = page.evaluate("document.querySelector('link[rel=icon]').href")
        assert page.request.get(icon).ok
        assert ("firing" in icon) == ("firing" in title)


def test_a_phone_shows_the_whole_link_of_every_view(page, visit) -> None:
    page.set_viewport_size({"width": 360, "height": 740})
    visit("board")
    links = page.get_by_role("navigation", name="Views").get_by_role("link")
    expect(links).to_have_count(8)
    for link in links.all():
        expect(link).to_be_in_viewport(ratio=0.99)


def test_editing_keeps_an_alarm_with_the_defaults_or_with_nobody(page, visit, node, store_name) -> None:
    path = f"/v1/stores/{store_name}"
    node.call("PUT", f"{path}/alarm-targets", {"notify": ["http://127.0.0.1:1/a"]})
    node.call("PUT", f"{path}/alarms/muted", HOT | {"notify": ["none"]})
    visit("alarms")
    expect(card(page, "muted")).to_contain_text("only on this page")
    expect(card(page, "muted").get_by_role("button")).to_have_text(["Edit", "Remove"])
    for name, notify in (("muted", ["none"]), ("trouble", [])):
        press(card(page, name), "Edit")
        fill(page, {"For at least (minutes)": "7"})
        press(page, "Save")
        expect(card(page, name)).to_contain_text("7 minutes")
        assert node.call("GET", f"{path}/alarms/{name}")["notify"] == notify


def test_an_incident_that_has_ended_is_listed_under_the_title_of_its_stream(
    page, visit, node, store, store_name
) -> None:
    measure(store, "bed-1", celsius=35)
    node.call("PATCH", f"/v1/stores/{store_name}/overrides?stream=bed-1", {"title": "Tomatoes"})
    node.call("PUT", f"/v1/stores/{store_name}/alarms/hot", HOT)
    visit("alarms")
    expect(card(page, "hot").locator(".badge")).to_have_text("firing")
    expect(card(page, "hot")).to_contain_text("1 sensor: Tomatoes")
    expect(card(page, "Past incidents")).to_contain_text("No incident has ended")
    measure(store, "bed-1", celsius=20)
    expect(card(page, "hot").locator(".badge")).to_have_text("ok")
    expect(page.locator("tbody tr")).to_have_text(re.compile(r"hotTomatoesbed-1.*\+05:30.*\+05:30\d+ second"))
    check_view(page, "incidents")


def test_the_incidents_of_all_alarms_are_paged_newest_first(page, visit, node, store_name) -> None:
    def incident(hour: int) -> dict[str, str]:
        since = datetime(2026, 3, 1, tzinfo=UTC) + timedelta(hours=hour)
        until = since + timedelta(minutes=hour + 220)
        return {"subject": f"gone-{hour}", "since": since.isoformat(), "until": until.isoformat()}

    alarm = node.call("PUT", f"/v1/stores/{store_name}/alarms/hot", HOT)
    alarms = [
        alarm | {"name": name, "past": [incident(hour) for hour in range(first, 25, 2)]}
        for first, name in enumerate(("even", "odd"))
    ]
    page.route("**/alarms", lambda route: route.fulfill(json={"alarms": alarms}))
    visit("alarms")
    subjects = page.locator("td[data-label=For]")
    expect(subjects).to_have_text([f"gone-{hour}" for hour in range(24, 4, -1)])
    press(page, "Older incidents")
    expect(subjects).to_have_text([f"gone-{hour}" for hour in range(4, -1, -1)])
    expect(page.locator("tbody tr").last.locator("td")).to_have_text(
        ["even", "gone-0", "2026-03-01 05:30:00 +05:30", "2026-03-01 09:10:00 +05:30", "3 hours 40 minutes"]
    )
    press(page, "Newer incidents")
    expect(subjects).to_have_count(20)
    page.unroute_all(behavior="wait")


def test_the_form_offers_streams_by_their_titles_and_fields_by_their_labels(
    page, visit, node, store, store_name
) -> None:
    measure(store, "bed-1", t1=21.5, humidity=40)
    override = {"title": "Tomatoes", "fields": {"t1": {"label": "Soil", "unit": "°C"}}}
    node.call("PATCH", f"/v1/stores/{store_name}/overrides?stream=bed-1", override)
    visit("alarms")
    press(page, "New alarm")
    expect(page.locator("option[value=bed-1]")).to_have_text("Tomatoes")
    fill(page, {"Name": "warm", "Stream": "bed-*", "Above": "30"})
    press(page, "Soil (°C)")
    expect(page.get_by_role("dialog")).to_contain_text("Soil is now 21.5 °C")
    check_view(page, "alarm-fields")
    press(page, "Save")
    expect(card(page, "warm")).to_contain_text("t1 in bed-* is above 30")


def test_the_form_presets_the_alarming_state_and_a_phone_marks_the_firing_sensor(page, visit, store) -> None:
    measure(store, "zigbee2mqtt/Front door", contact=True)
    measure(store, "zigbee2mqtt/Kitchen", temperature=20)
    visit("alarms")
    press(page, "New alarm")
    fill(page, {"Name": "draught", "Stream": "zigbee2mqtt/Front door"})
    press(page, "Contact")
    states = page.get_by_label("State", exact=True)
    expect(states.locator("option")).to_have_text(["Choose a state", "open", "closed"])
    expect(states.locator("option:checked")).to_have_text("open")
    check_view(page, "alarm-states")
    press(page, "Save")
    expect(card(page, "draught").locator(".badge")).to_have_text("ok")
    visit("now")
    measure(store, "zigbee2mqtt/Front door", contact=False)
    expect(page.locator(".tile", has_text="firing").locator("h3")).to_have_text(["Front door"])
    check_view(page, "tile-firing")
    visit("board")
    expect(page.get_by_role("heading", level=1)).to_contain_text("Board")
    expect(page.get_by_role("link", name="Alarms", exact=True)).to_be_in_viewport(ratio=0.95)


def test_a_leak_comes_first_and_each_problem_is_shown_once_in_its_colour(
    page, visit, node, store, store_name
) -> None:
    def firing(subject: str, message: str) -> dict[str, str]:
        return {"subject": subject, "since": "2026-03-01T00:00:00Z", "message": message}

    measure(store, "bed-1", celsius=20)
    calm = node.call("PUT", f"/v1/stores/{store_name}/alarms/calm", HOT)
    lost = Finding("alarm-sensor-lost", "warning", "Attic is silent", "", "main/attic")
    damage = Finding("damage", "critical", "A page is torn", "", "main", {"node": "barn"})
    warnings = [
        firing(f"warning: {lost.cause}", lost.what),
        firing("warning: backup-failed on barn", "No disk"),
    ]
    critical = [
        firing("critical: damage main on barn", damage.what),
        firing("critical: tokens on shed", "No tokens"),
    ]
    problem = calm | {"problem": {"kind": "problem", "warnings": True}}
    alarms = [
        calm | {"warning": "has lost attic: check the sensor"},
        problem | {"name": "mild", "firing": warnings, "heartbeat": "https://example.org/***"},
        problem | {"name": "trouble", "firing": critical + warnings},
        calm | {"name": "water", "firing": [firing("washer", "Washer is wet")]},
    ]
    health = node.call("GET", "/v1/health") | {"findings": msgspec.to_builtins([damage, lost])}
    page.route("**/alarms", lambda route: route.fulfill(json={"alarms": alarms}))
    page.route("**/alarms/mild", lambda route: route.fulfill(json={}))
    page.route("**/health", lambda route: route.fulfill(json=health))
    visit("alarms")
    red, orange = page.locator("#status .alarm"), page.locator("#status .warning")
    expect(red).to_have_text(
        ["Alarm water: Washer is wet Mute", "Critical: A page is torn Mute", "Critical: No tokens Mute"]
    )
    expect(orange).to_have_text(["Not watched: Attic is silent Mute", "Warning: No disk Mute"])
    assert red.last.bounding_box()["y"] < orange.first.bounding_box()["y"]
    expect(page.locator(".cards h2")).to_have_text(["water", "trouble", "mild", "calm"])
    expect(card(page, "mild").locator(".alarm")).to_have_count(0)
    expect(card(page, "mild")).to_contain_text("Heartbeathttps://example.org/***")
    expect(page.locator(".notice:visible", has_text="attic")).to_have_count(1)
    card(page, "calm").get_by_text("Lost sensors").click()
    check_view(page, "alarms-and-problems")
    alarms[0]["description"] = "Refreshed"
    expect(card(page, "calm")).to_contain_text("Refreshed")
    expect(page.get_by_text("check the sensor")).to_be_visible()
    press(card(page, "mild"), "Edit")
    with page.expect_response("**/alarms/mild") as saved:
        press(page, "Save")
    assert saved.value.request.post_data_json["heartbeat"] == "https://example.org/***"
    page.unroute_all(behavior="wait")


def test_the_form_makes_and_keeps_an_alarm_for_a_value_that_does_not_change(page, visit, store) -> None:
    measure(store, "attic", celsius=20)
    visit("alarms")
    press(page, "New alarm")
    page.get_by_label("When").select_option("unchanged")
    fill(page, {"Name": "frozen", "Field": "celsius", "For at least (minutes)": "0.05"})
    check_view(page, "unchanged-form")
    press(page, "Save")
    expect(card(page, "frozen")).to_contain_text("celsius in attic is 20, and has not changed for 3 seconds")
    press(card(page, "frozen"), "Edit")
    expect(page.get_by_label("When")).to_have_value("unchanged")
    expect(page.get_by_label("Field", exact=True)).to_have_value("celsius")


def test_an_edit_keeps_what_the_form_cannot_show(page, visit, node, store_name) -> None:
    path = f"/v1/stores/{store_name}/alarms/"
    typed = HOT["condition"] | {"types": ["read, twice"]}
    node.call("PUT", f"{path}hot", {"condition": typed})
    node.call("PUT", f"{path}trouble", {"condition": {"kind": "problem"}})
    visit("alarms")
    press(card(page, "hot"), "Edit")
    fill(page, {"Above": "35"})
    press(page, "Save")
    expect(card(page, "hot")).to_contain_text("is above 35")
    assert node.call("GET", f"{path}hot")["condition"] == typed | {"above": 35}
    press(card(page, "trouble"), "Edit")
    beating = {"condition": {"kind": "problem"}, "heartbeat": f"http://127.0.0.1:{free_port()}/beat"}
    heartbeat = node.call("PUT", f"{path}trouble", beating)["heartbeat"]
    page.get_by_label("When").select_option("away")
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text("--unset heartbeat")
    page.get_by_label("When").select_option("problem")
    fill(page, {"For at least (minutes)": "2"})
    press(page, "Save")
    expect(card(page, "trouble")).to_contain_text("for 2 minutes")
    assert node.call("GET", f"{path}trouble")["heartbeat"] == heartbeat
    node.call("DELETE", f"{path}trouble")
