"""Tests what the tiles of the view Now say, how they are arranged, and when their charts are loaded."""

from __future__ import annotations

import re
import time
from urllib.parse import parse_qs, quote, unquote_plus, urlsplit

import pytest
from playwright.sync_api import Page, expect

from tests.support.farm import DAY, HOUR, every_five_minutes, record
from tests.support.fixtures.page import card, check_view, press
from tests.support.home.connected import connected
from tools.simulated_home.house import Home, stream_of

CLIMATE = {"battery": 87, "humidity": 50.5, "linkquality": 90, "temperature_celsius": 18.25}
BOXES = "all => all.map(each => each.getBoundingClientRect().toJSON())"
HEADS = """all => all.map((head) => [head.querySelector("h3 a").hash, head.querySelector("strong").textContent])"""
HOLD_SERIES = """const [send, released] = [fetch, new Promise((resolve) => (window.release = resolve))];
window.fetch = (url, options) =>
    (url.includes("/series?") ? released : Promise.resolve()).then(() => send(url, options));"""
BROKEN_WORDS = """() => [...document.querySelectorAll(".tile h3")].flatMap((title) => {
    const texts = document.createTreeWalker(title, NodeFilter.SHOW_TEXT);
    const broken = [];
    while (texts.nextNode())
        for (const word of texts.currentNode.data.matchAll(/[a-z0-9]+/gi)) {
            const range = new Range();
            range.setStart(texts.currentNode, word.index);
            range.setEnd(texts.currentNode, word.index + word[0].length);
            if (new Set([...range.getClientRects()].map(({ top }) => top)).size > 1) broken.push(word[0]);
        }
    return broken;
})"""


@pytest.fixture
def override(node, store_name):
    def patch(stream: str, **values) -> None:
        node.call("PATCH", f"/v1/stores/{store_name}/overrides?stream={quote(stream)}", values)

    return patch


@pytest.fixture
def charted(page) -> list[str]:
    """The streams whose series the page has requested, in that order."""
    streams = []

    def note(request) -> None:
        if "/series?" in request.url:
            streams.extend(parse_qs(urlsplit(request.url).query)["stream"])

    page.on("request", note)
    return streams


def record_rooms(node, store_name: str, rooms: int) -> list[str]:
    names = [f"room-{number:03}" for number in range(rooms)]
    writes = [{"stream_id": name, "events": [{"event_type": "measured", "data": CLIMATE}]} for name in names]
    for start in range(0, rooms, 100):
        node.call("POST", f"/v1/stores/{store_name}/appends", {"appends": writes[start : start + 100]})
    return names


def value(page: Page, title: str):
    return card(page, title).locator(".head strong")


def test_a_tile_leads_with_what_the_sensor_is_for(page, visit, store) -> None:
    record(store, "bedroom", "message", [(ago, CLIMATE) for ago in every_five_minutes(HOUR)])
    record(store, "door", "message", [(0, {"battery": 7, "contact": True})])
    record(store, "cellar", "message", [(2 * DAY, {"linkquality": 70, "water_leak": False})])
    record(store, "radiator", "set", [(2 * DAY, {"target_celsius": 19})])
    record(store, "valve/battery", "message", [(0, {"battery": 5})])
    visit("now")
    expect(page.locator(".tile h3")).to_have_text(["bedroom", "cellar", "door", "radiator"])
    expect(page.locator(".head strong")).to_have_text(["18.25 °C", "dry", "closed", "19 °C"])
    expect(page.locator(".tile", has_text="low battery").locator("h3")).to_have_text(["door"])
    expect(page.locator(".tile", has_text="silent").locator("h3")).to_have_text(["cellar"])
    expect(page.locator(".attention")).to_have_text("Low battery: door (7 %); valve/battery (5 %)")
    bedroom = card(page, "bedroom")
    expect(bedroom.get_by_role("img", name="highest 18.25 °C")).to_be_visible()
    expect(bedroom.locator(".others a:visible")).to_have_text(["Humidity"])
    page.get_by_text("Only diagnostics: 1 stream").click()
    expect(value(page, "valve/battery")).to_contain_text("5")
    check_view(page, "tiles")


def test_only_the_tile_of_a_damaged_stream_says_so(page, visit, node, store_name) -> None:
    def as_damaged(route) -> None:
        document = route.fetch().json()
        for stream in document["streams"][:1]:
            stream.update({"incomplete": "damaged", "fields": [], "epoch_us": 0, "first_epoch_us": 0})
        route.fulfill(json=document)

    record_rooms(node, store_name, 3)
    page.route("**/latest?*", as_damaged)
    visit("now")
    expect(page.locator(".tile:visible")).to_have_count(3)
    expect(page.get_by_text("Damaged events are left out")).to_be_visible()
    page.unroute_all(behavior="wait")


def test_a_chart_of_several_streams_names_the_damaged_one(page, visit, node, store_name) -> None:
    record_rooms(node, store_name, 2)
    page.route("**/series?*", lambda route: route.fulfill(json=route.fetch().json() | {"damaged": ["<b>"]}))
    visit("chart?stream_pattern=*&field=celsius")
    expect(page.get_by_text("Left out because of damage: <b>")).to_be_visible()
    page.unroute_all(behavior="wait")


def test_indexing_is_mentioned_once_until_it_ends(page, visit, node, store_name) -> None:
    def as_indexing(route) -> None:
        document = route.fetch().json()
        for stream in document["streams"]:
            stream["incomplete"] = "indexing"
        route.fulfill(json=document)

    record_rooms(node, store_name, 3)
    page.route("**/latest?*", as_indexing)
    visit("now")
    expect(page.locator(".tile")).to_have_count(3)
    expect(page.get_by_text("still being read")).to_have_count(1)
    page.unroute_all(behavior="wait")
    record_rooms(node, store_name, 1)
    expect(page.get_by_text("still being read")).to_have_count(0)


def test_a_counter_has_bars_and_says_what_was_consumed(page, visit, store) -> None:
    readings = [(3 * DAY, 100), (2 * DAY, 104), (DAY, 1), (1, 3.5)]
    record(store, "meter", "read", [(ago, {"energy_kwh": kwh}) for ago, kwh in readings])
    record(store, "plug", "read", [(ago, {"energy_kwh": kwh, "power": 60}) for ago, kwh in readings])
    visit("now?range=Week")
    expect(card(page, "meter")).to_contain_text("7.5 kWh since")
    expect(card(page, "meter").get_by_role("img", name="per day, at most 4 kWh")).to_be_visible()
    expect(value(page, "plug")).to_contain_text("60")
    expect(card(page, "plug").get_by_text("7.5 kWh since")).to_be_visible()
    record(store, "meter", "read", [(0, {"energy_kwh": 4.5})])
    expect(card(page, "meter")).to_contain_text("8.5 kWh since")


def test_small_groups_share_a_row_and_charts_line_up_below_whole_words(page, visit, store, override) -> None:
    groups = {
        "home/shellies/shellyht-F3A2B1/sensor/office_air_quality_monitor/humidity": "Attic",
        "b": "Bath",
        "c": "Bath",
        "W" * 80: "W" * 80,
    }
    for stream, group in groups.items():
        record(store, stream, "measured", [(0, {"open": True} if stream == "b" else CLIMATE)])
        override(stream, group=group, title=stream[:80])
    visit("now")
    expect(page.locator(".tiles h2")).to_have_text(["Attic", "Bath", "Other sensors"])
    expect(page.get_by_role("group", name="Bath").locator("h3")).to_have_text(["b", "c"])
    expect(page.locator(".tile .plot")).to_have_count(4)
    plots = page.locator(".tile .plot").evaluate_all(BOXES)
    assert len({(each["top"], each["height"]) for each in plots}) == 1
    assert page.evaluate(BROKEN_WORDS) == []
    check_view(page, "tiles-groups")
    assert page.evaluate(BROKEN_WORDS) == []


def test_values_are_whole_and_line_up_beside_a_warning(page, visit, store) -> None:
    record(store, "bedroom", "message", [(0, CLIMATE | {"battery": 3})])
    record(store, "garden", "message", [(0, {"temperature_celsius": -0.0})])
    record(store, "meter", "read", [(0, {"energy_kwh": 123_456_789.12})])
    page.set_viewport_size({"width": 1100, "height": 800})
    visit("now")
    values = page.locator(".head strong")
    expect(values).to_have_text(["18.25 °C", "0 °C", "123,456,789.12 kWh"])
    bedroom, garden, _ = values.evaluate_all(BOXES)
    assert bedroom["top"] == garden["top"]
    for width in (1100, 360):
        page.set_viewport_size({"width": width, "height": 800})
        assert values.evaluate_all("all => all.every((each) => each.scrollWidth <= each.clientWidth)")


def test_a_tile_keeps_its_size_when_its_chart_arrives(page, visit, store) -> None:
    record(store, "bedroom", "message", [(0, CLIMATE)])
    page.add_init_script(HOLD_SERIES)
    visit("now")
    tile = card(page, "bedroom")
    expect(tile).to_contain_text("Loading…")
    height = tile.bounding_box()["height"]
    page.evaluate("release()")
    expect(tile).not_to_contain_text("Loading…")
    assert tile.bounding_box()["height"] == height


def test_a_title_does_not_repeat_the_heading_of_its_device(page, visit, store) -> None:
    for name in ("temperature", "humidity"):
        record(store, f"home/attic/sensor/{name}/state", "message", [(0, {"value": 21})])

    def respond(route) -> None:
        found = route.fetch().json()
        for each in found["streams"]:
            each |= {"device": "Attic", "group": "Attic", "title": f"Attic {each['fields'][0]['label']}"}
        route.fulfill(json=found)

    page.route(re.compile(r"/latest\?"), respond)
    visit("now")
    expect(page.locator(".tile h3")).to_have_text(["Attic Temperature", "Attic Humidity"])
    title = card(page, "Attic Humidity").locator("h3")
    assert title.get_by_text("Humidity", exact=True).bounding_box()["x"] == title.bounding_box()["x"]
    page.unroute_all(behavior="wait")


def test_an_admin_hides_a_stream_and_brings_it_back(page, visit, node, store_name, override) -> None:
    record_rooms(node, store_name, 2)
    override("room-001", title="Pantry")
    visit("now")
    page.get_by_role("searchbox").fill("pant")
    expect(page.locator(".tile h3")).to_have_text(["Pantry"])
    page.get_by_role("searchbox").fill("")
    for hidden, titles in ((True, ["room-000"]), (False, ["Pantry", "room-000"])):
        press(page, "Edit Pantry")
        page.get_by_role("dialog").get_by_label(re.compile("^Hid")).set_checked(hidden)
        press(page, "Save")
        expect(page.locator(".sensors > .tiles h3")).to_have_text(titles)
        if hidden:
            page.get_by_text("Hidden: 1 stream").click()
    expect(page.get_by_text("Hidden:")).to_be_hidden()


@pytest.mark.parametrize("in_group", [1, 2])
def test_a_phone_lists_eight_sensors_and_a_tap_gives_the_charts(
    page, visit, node, store_name, override, charted, in_group
) -> None:
    for index, name in enumerate(record_rooms(node, store_name, 10)):
        override(name, group=f"Floor {index // in_group}")
    chart = {"title": "Air", "query": {"stream": "room-009", "field": "humidity"}}
    node.call("PUT", f"/v1/stores/{store_name}/dashboard", {"charts": [chart]})
    page.set_viewport_size({"width": 360, "height": 664})
    visit("now")
    expect(page.locator(".head strong").nth(7)).to_be_in_viewport(ratio=1)
    assert charted == []
    value(page, "room-001").click()
    expect(card(page, "room-001").get_by_role("img", name="highest")).to_have_count(2)
    assert set(charted) == {"room-001"}
    press(page, "room-001")
    expect(card(page, "room-001").get_by_role("img")).to_have_count(0)


def test_the_screen_loads_first_and_updates_disturb_nothing(
    page, visit, node, store, store_name, charted
) -> None:
    names = record_rooms(node, store_name, 210)
    chart = {"title": "Air", "query": {"stream": "room-100", "field": "humidity"}}
    node.call("PUT", f"/v1/stores/{store_name}/dashboard", {"charts": [chart]})
    visit("now")
    expect(page.locator(".tile h3")).to_have_text(names)
    # While `expect` misses an element, it describes the whole page. With so many tiles, that starves its scripts.
    card(page, "room-003").get_by_role("img", name="highest").wait_for()
    expect(page.get_by_text("Loading…")).to_have_count(0)
    assert "room-100" in charted[:3], "two charts load at a time, and the dashboard's reads its fields first"
    assert set(charted) <= {"room-100", *names[:8]}

    last = card(page, "room-209")
    last.get_by_text("Diagnostics").click()
    last.get_by_role("img", name="highest 18.25 °C").wait_for()
    expect(page.get_by_text("Loading…")).to_have_count(0)
    top = last.bounding_box()["y"]
    for name in ("room-000", "room-209"):
        record(store, name, "measured", [(0, CLIMATE | {"temperature_celsius": 30, "battery": 9})])
    expect(last).to_contain_text("low battery")
    expect(value(page, "room-209")).to_have_text("30 °C")
    expect(last.get_by_role("link", name="Battery")).to_be_visible()
    expect(last.get_by_text("Diagnostics")).to_be_focused()
    assert last.bounding_box()["y"] == pytest.approx(top, abs=3)
    card(page, "room-000").scroll_into_view_if_needed()
    card(page, "room-000").get_by_role("img", name="highest 30 °C").wait_for()


@pytest.fixture(scope="module")
def home() -> Home:
    return Home(time.time())


@pytest.fixture(scope="module")
def connection(home, tmp_path_factory):
    with connected(home, tmp_path_factory.mktemp("home")) as started:
        yield started


@pytest.fixture
def measuring(home) -> list:
    return [sensor for sensor in home.sensors if sensor.first]


@pytest.fixture
def home_page(page, connection, measuring):
    page.goto(connection[0].url)
    expect(page.locator(".tile")).to_have_count(len(measuring))
    return page


def test_every_tile_of_a_home_shows_the_right_value_first(home_page, connection, measuring):
    heads = home_page.locator(".tile .head").evaluate_all(HEADS)
    shown = {unquote_plus(link.partition("id=")[2]): value for link, value in heads}
    streams = {each["stream_id"]: each for each in connection[0].call("GET", "/v1/latest")["streams"]}
    for sensor in measuring:
        field = next(each for each in streams[stream_of(sensor)]["fields"] if each["field"] == sensor.first)
        value, _, unit = shown[stream_of(sensor)].partition(" ")
        assert unit == (sensor.unit or ""), sensor.topic
        if field["kind"] == "number":
            assert float(value.replace(",", "")) == pytest.approx(field["value"], abs=0.01), sensor.topic
        else:
            assert value in {"open", "closed", "wet", "dry", "detected", "clear", "on", "off"}, sensor.topic
    expect(home_page.locator(".tile", has_text="low battery").locator("h3")).to_have_text(["Bedroom climate"])
    check_view(home_page, "home")


def test_a_door_that_opens_says_so(home_page, connection):
    for contact, word in (("false", "open"), ("true", "closed")):
        connection[1].publish("zigbee2mqtt/Front door", f'{{"battery":100,"contact":{contact}}}')
        expect(card(home_page, "Front door").locator(".head strong")).to_have_text(word)


def test_a_phone_shows_eight_sensors_of_a_home_on_its_first_screen(home_page):
    home_page.set_viewport_size({"width": 390, "height": 664})
    expect(home_page.locator(".tile h3 button").first).to_be_visible()
    assert sum(box["bottom"] <= 664 for box in home_page.locator(".tile").evaluate_all(BOXES)) >= 8


@pytest.mark.parametrize("width", [1280, 360])
def test_tiles_and_charts_tell_equal_titles_apart(page, visit, node, store_name, width) -> None:
    names = ["barn/zigbee2mqtt/freezer", "shop/zigbee2mqtt/freezer", "shop/zigbee2mqtt/till"]
    writes = [{"stream_id": name, "events": [{"event_type": "measured", "data": CLIMATE}]} for name in names]
    node.call("POST", f"/v1/stores/{store_name}/appends", {"appends": writes})
    page.set_viewport_size({"width": width, "height": 700})
    visit("now")
    expect(page.locator(".tile .head h3")).to_have_text(["Freezer (barn)", "Freezer (shop)", "Till"])
    visit(f"chart?stream={names[1]}&field=humidity")
    expect(page.get_by_role("heading", name="Freezer (shop): Humidity")).to_be_visible()
