"""Tests the view Now with a whole home, after its history was imported and one command connected its broker."""

from __future__ import annotations

import time
from urllib.parse import unquote_plus

import pytest
from playwright.sync_api import expect

from tests.support.fixtures.page import card, check_view
from tests.support.home.connected import connected
from tests.support.home.house import Home, stream_of

HEADS = """all => all.map((head) => [head.querySelector("h3 a").hash, head.querySelector("strong").textContent])"""
BOTTOMS = "all => all.map((each) => each.getBoundingClientRect().bottom)"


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
def now(page, connection, measuring):
    page.goto(connection[0].url)
    expect(page.locator(".tile")).to_have_count(len(measuring))
    return page


def test_every_tile_shows_the_right_value_first(now, connection, measuring):
    heads = now.locator(".tile .head").evaluate_all(HEADS)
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
    expect(now.locator(".tile", has_text="low battery").locator("h3")).to_have_text(["Bedroom climate"])
    check_view(now, "home")


def test_a_door_that_opens_says_so(now, connection):
    for contact, word in (("false", "open"), ("true", "closed")):
        connection[1].publish("zigbee2mqtt/Front door", f'{{"battery":100,"contact":{contact}}}')
        expect(card(now, "Front door").locator(".head strong")).to_have_text(word)


def test_a_phone_shows_eight_sensors_on_its_first_screen(now):
    now.set_viewport_size({"width": 390, "height": 664})
    expect(now.locator(".tile h3 button").first).to_be_visible()
    assert sum(bottom <= 664 for bottom in now.locator(".tile").evaluate_all(BOTTOMS)) >= 8
