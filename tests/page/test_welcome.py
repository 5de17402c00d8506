"""Tests what the web page offers while a store has no sensors."""

from __future__ import annotations

import json
import subprocess
from contextlib import closing

import pytest
from playwright.sync_api import expect

from shoal.security.tokens import TokenFile
from tests.page.test_https import ca, stack, start_node  # noqa: F401 - `stack` is a fixture
from tests.page.test_sessions import sign_in, until_token_required
from tests.support.fixtures.page import card, check_view, fill, follow, press
from tests.support.processes.shoald import clean_environ
from tests.support.servers.mosquitto import Mosquitto


def paste(page, typed: str = "", **environ: str) -> None:
    """Run the page's command in a shell, and wait until the offers have made room for the reading."""
    command = card(page, "Append a reading").locator("pre").inner_text()
    shell = ["/bin/bash", "-c", command]
    subprocess.run(shell, input=typed, text=True, env=clean_environ() | environ, check=True)
    expect(card(page, "No sensors yet")).to_have_count(0)
    expect(page.locator("main")).to_contain_text("21.5")


def test_a_broker_is_connected_and_followed_until_the_first_tile(page, visit, node, store_name) -> None:
    with closing(Mosquitto()) as broker:
        visit("now")
        offer = card(page, "Connect an MQTT broker")
        fill(page, {"Address of the broker": f"127.0.0.1:{broker.port}"})
        check_view(page, "welcome")
        press(page, "Connect")
        expect(offer).to_contain_text("connection refused")
        broker.start()
        expect(offer).to_contain_text("no sensors were found yet")
        expect(offer).not_to_contain_text("connection refused")
        config = {"name": "Cellar", "state_topic": "cellar/temperature", "unit_of_measurement": "°C"}
        broker.publish("cellar/temperature", "12.5", retain=True)
        broker.publish("homeassistant/sensor/cellar/config", json.dumps(config), retain=True)
        expect(page.locator("main")).to_contain_text("12.5")
        expect(offer).to_have_count(0)
        node.call("DELETE", f"/v1/stores/{store_name}/inputs/home")


def test_the_command_works_when_it_is_pasted(page, visit) -> None:
    visit("now")
    expect(card(page, "No sensors yet")).to_be_visible()
    expect(page.get_by_role("searchbox")).to_have_count(0)
    paste(page)
    expect(page.get_by_role("searchbox")).to_be_visible()


def test_each_role_sees_only_what_it_can_do(own_node, page) -> None:
    tokens = TokenFile(own_node.data_dir)
    reader, limited = tokens.add("read"), tokens.add("append", streams=["ada's beds/*"])
    until_token_required(page, own_node)
    sign_in(page, own_node, reader)
    follow(page, "Now")
    expect(card(page, "No sensors yet")).to_contain_text("An admin can connect")
    expect(page.locator("main :is(form, pre)")).to_have_count(0)
    press(page, "Sign out")
    sign_in(page, own_node, limited)
    follow(page, "Now")
    expect(card(page, "Append a reading")).to_be_visible()
    expect(page.locator("main form")).to_have_count(0)
    page.get_by_role("heading", name="The board", exact=True).scroll_into_view_if_needed()
    expect(page.get_by_text("This token has access to no readings of the board")).to_be_visible()
    assert limited not in page.content()
    paste(page, f"{limited}\n")


@pytest.mark.usefixtures("stack")
def test_the_command_works_over_https(browser, request) -> None:
    ca("init --cluster-id home")
    ca("issue board-1 --to tls")
    _, url = start_node(request.getfixturevalue("stack"))
    with browser.new_context(ignore_https_errors=True) as context:
        page = context.new_page()
        page.goto(url)
        expect(card(page, "Append a reading")).to_contain_text("SHOAL_CA_FILE=shoal-ca/ca.pem")
        paste(page, SHOAL_CA_FILE="shoal-ca/ca.pem")
