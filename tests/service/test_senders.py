"""Browsers and senders reach a service throughout its life. Each test continues where the one before it has ended."""

import hashlib
import json
import re
import shutil
import socket
import ssl
from contextlib import closing
from http.client import HTTPConnection
from itertools import count
from types import SimpleNamespace

import pytest
from playwright.sync_api import Error, expect, sync_playwright

from tests.service.guests import BUILD, TUTORIAL, backed_up, commands, host, plug_in_the_stick
from tests.support import ROOT
from tests.support.fixtures.micropython import call
from tests.support.fixtures.page import fill, press
from tests.support.processes.emulated_board import patiently, shoal_command
from tests.support.released.data import PREVIOUS
from tests.support.waiting import containing, equal_to

TOKEN = r"shoal_[0-9a-f]{64}"
READINGS = count(1)


@pytest.fixture(scope="module")
def site(boot, tmp_path_factory):
    """The board, what its installation has said, and the files on the owner's computer."""
    pi = boot("barn")
    said = pi.run(commands(TUTORIAL, "1.")[-1])
    home = tmp_path_factory.mktemp("owner")
    ca_file = shutil.copy(pi.root / re.search(r"a copy of /(\S+),", said)[1], home)
    return SimpleNamespace(pi=pi, said=said, token=re.search(TOKEN, said)[0], home=home, ca_file=ca_file)


def on_board(site, arguments):
    return site.pi.run(f"SHOAL_TOKEN={site.token} shoal {arguments}")


def from_computer(site, *arguments):
    access = ("--url", f"https://{site.pi.address}:4589", "--token", site.token, "--ca-file", site.ca_file)
    return shoal_command(*arguments, *access, cwd=site.home)


def write_point(address, token, ca_file=None, name=None):
    """Send a new reading by line protocol, and return the status. `name` is the host name in the sender's URL."""
    with closing(HTTPConnection(address, 4589, timeout=30)) as connection:
        if ca_file:
            plain = socket.create_connection((address, 4589))
            trust = ssl.create_default_context(cafile=ca_file)
            connection.sock = trust.wrap_socket(plain, server_hostname=name or address)
        headers = {"Authorization": f"Token {token}"}
        connection.request("POST", "/api/v2/write?bucket=main", f"silo kg={next(READINGS)}", headers)
        return connection.getresponse().status


def all_senders_work(site):
    address = site.pi.address
    for name in ("pump", "gate"):
        value = 1_000_000 + next(READINGS)
        assert call("sender", "send", value, cwd=site.home / name, heap="128k")["error"] is None
        assert str(value) in from_computer(site, "read", f"device-{name}")
    assert write_point(address, site.sender, site.ca_file) == 204
    assert write_point(address, site.sender, site.ca_file, "raspberrypi.local") == 204
    assert write_point(address, site.sender) == 204


def test_the_warning_is_the_only_step_between_the_address_and_a_chart(site):
    assert f"https://{site.pi.address}:4589 or https://raspberrypi.local:4589" in site.said
    served = ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate((site.pi.address, 4589)))
    assert hashlib.sha256(served).hexdigest() in site.said
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
        with pytest.raises(Error, match="ERR_CERT_AUTHORITY_INVALID"):
            page.goto(f"http://{site.pi.address}:4589")
        page.click("#details-button")
        page.click("#proceed-link")
        fill(page, {"Token": site.token})
        press(page, "Sign in")
        page.get_by_role("heading", name="Memory used").scroll_into_view_if_needed()
        expect(page.get_by_role("img", name=re.compile("Memory used.*highest"))).to_be_visible(timeout=60_000)
        assert page.url.startswith("https://")
        page.screenshot(path=BUILD / "first-chart.png")


def test_senders_are_set_up_as_in_the_manual(site):
    site.sender = re.search(TOKEN, on_board(site, "tokens create --role append --url http://127.0.0.1:4589"))[
        0
    ]
    assert write_point(site.pi.address, site.sender) == 403
    assert "without encryption" in on_board(site, "status")
    site.pi.run(commands("guide/connectors.md", "From Telegraf")[1])
    assert "--device-url http://ADDRESS:4589" in on_board(site, "mp provision pump")
    on_board(site, f"mp provision pump --device-url http://{site.pi.address}:4589")
    from_computer(site, "mp", "provision", "gate")
    for name, place, scheme in (("pump", site.pi.root / "pi", "http"), ("gate", site.home, "https")):
        shutil.copytree(place / "shoal-mp/devices" / name, site.home / name)
        assert json.loads((site.home / name / "dev.json").read_text())["urls"] == [
            f"{scheme}://{site.pi.address}:4589"
        ]
    all_senders_work(site)


def test_senders_continue_at_a_new_address(site):
    site.pi.move_to("192.0.2.200")
    all_senders_work(site)


def test_senders_continue_after_the_restore_onto_a_new_card(site, boot):
    dead = site.pi
    key = plug_in_the_stick(dead)
    backed_up(lambda arguments: on_board(site, arguments))
    dead.pull_the_plug()
    site.pi = boot("new-card")
    host(f"ip link delete barn; cp -a '{dead.root}/srv/stick' '{site.pi.root}/srv'")
    site.pi.install_like(dead)
    plug_in_the_stick(site.pi)
    site.pi.run(f"echo {key} >saved-key; {commands(TUTORIAL, '5.')[1]}", "y\n")
    patiently(lambda: on_board(site, "streams"), containing("silo"))
    all_senders_work(site)
    assert site.pi.run("cat /etc/shoal/https-ca.pem") == (site.home / "https-ca.pem").read_text()


def test_the_clients_of_the_last_release_keep_working_until_its_owner_turns_https_on(boot):
    pi = boot("upgraded")
    host(f"mkdir '{pi.root}/pi/former'; git -C '{ROOT}' archive {PREVIOUS} | tar -x -C '{pi.root}/pi/former'")
    # The guest has no network, and its folder of packages has only the versions that are pinned today.
    token = re.search(
        TOKEN, pi.run(f"sudo cp constraints.txt former; cd former; {commands(TUTORIAL, '1.')[-1]}")
    )[0]
    assert write_point(pi.address, token) == 204
    settings = pi.run("sudo cat /etc/shoal/shoald.env")
    upgrade = commands("operate/upgrading.md", "Upgrade")[0]
    said = pi.run(upgrade)
    assert f"http://{pi.address}:4589" in said
    assert "For HTTPS, see `shoal manual operate/service`" in said
    assert pi.run("sudo cat /etc/shoal/shoald.env") == settings
    patiently(lambda: write_point(pi.address, token), equal_to(204))
    assert "silo" in shoal_command("streams", "--url", f"http://{pi.address}:4589", "--token", token)

    pi.run("echo SHOAL_HTTP_TLS=auto | sudo tee -a /etc/shoal/shoald.env; sudo shoal service install")
    refusal = shoal_command("streams", "--url", f"http://{pi.address}:4589", "--token", token, exit_code=5)
    assert f"use https://{pi.address}:4589" in refusal
    assert write_point(pi.address, token, pi.root / "etc/shoal/https-ca.pem") == 204
