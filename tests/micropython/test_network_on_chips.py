"""Tests Wi-Fi, DNS lookups and unresponsive nodes on simulated microcontrollers, with a simulated clock."""

import asyncio
import base64
import json
import socket
import ssl
from contextlib import closing, suppress
from itertools import pairwise

import pytest

from shoal.security.https import issue_https, make_https_ca
from tests.support.fakes.fake_chip import WIFI, install, start
from tests.support.fakes.scripted_device_node import KEY, mac, scripted_node
from tests.support.fixtures.micropython import needs_micropython

pytestmark = needs_micropython

STEADY = """
import asyncio, time
async def main(device):
    while True:
        print("reading", time.ticks_ms())
        device.emit("measured", 1, urgent=True)
        await asyncio.sleep(5)
"""
SLEEPER = """
async def main(device):
    device.emit("measured", 1)
    return 600
"""
NAMES = {"barn-1": "127.0.0.1"}
SWITCHED_OFF = [f"http://192.0.2.{number}:4589" for number in (1, 2, 3)]


@pytest.fixture
async def node():
    async with scripted_node() as node:
        node.named_url = node.url.replace("127.0.0.1", "barn-1")
        yield node


async def run(*arguments, **environment):
    return await asyncio.to_thread(start, *arguments, **environment)


def reading_times(result):
    return [int(line.split()[1]) for line in result.printed.splitlines() if line.startswith("reading")]


@pytest.mark.parametrize("chip", ["RP2040", "ESP32"])
async def test_a_name_is_looked_up_once_and_only_with_a_link(tmp_path, node, chip):
    install(tmp_path, SLEEPER, urls=[node.named_url])
    first = await run(tmp_path, chip, 1000, names=NAMES)
    [(looked_up_ms, _)] = first.lookups
    assert 2000 < looked_up_ms < first.awake_ms < 4000
    second = await run(tmp_path, chip, 1000, lookup_ms=14_000, **first.state)
    assert (second.lookups, node.data("measured")) == ([], [1, 1])


async def test_a_program_that_joins_by_itself_is_not_stopped_by_a_lookup_without_a_link(tmp_path):
    install(
        tmp_path, "import network; network.WLAN().active(True)" + STEADY, urls=["http://barn-1"], wifi=None
    )
    result = await run(tmp_path, "RP2040", 20)
    assert (result.how, result.lookups) == ("running", [])


@pytest.mark.parametrize("chip", ["RP2040", "ESP32"])
async def test_silent_name_servers_trip_no_watchdog_and_are_rarely_asked(tmp_path, chip):
    install(tmp_path, STEADY, urls=["http://barn-1"])
    result = await run(tmp_path, chip, 120, lookup_ms=14_000)
    times = reading_times(result)
    assert (result.how, result.armed, len(result.lookups), times[0]) == ("running", True, 1, 0)
    assert sum(later - earlier > 5000 for earlier, later in pairwise(times)) == 1
    assert "no address for barn-1" in result.printed


async def test_a_sleeping_device_waits_for_one_slow_lookup_at_most(tmp_path):
    install(tmp_path, SLEEPER, urls=["http://barn-1", "http://barn-2", "http://barn-3"])
    result = await run(tmp_path, "RP2040", 1000, lookup_ms=14_000)
    assert (result.asleep_ms, len(result.lookups)) == (600_000, 1)
    assert result.awake_ms < 18_000


async def test_the_watchdog_ends_a_lookup_that_never_returns(tmp_path):
    install(tmp_path, STEADY, urls=["http://barn-1"])
    assert (await run(tmp_path, "RP2040", lookup_ms=10**9)).how == "watchdog"


async def test_a_sleeping_device_follows_a_name_to_its_new_address(tmp_path, node):
    install(
        tmp_path, SLEEPER, urls=[node.named_url], addresses={"barn-1": "192.0.2.1"}, boot={"send_within_s": 4}
    )
    await run(tmp_path, "RP2040", names=NAMES)
    assert node.data("measured") == [1]
    assert json.loads((tmp_path / "dev.json").read_text())["addresses"] == NAMES


@pytest.mark.slow
@pytest.mark.parametrize(("name", "stored"), [("barn-1", [1]), ("barn-2", [])])
async def test_a_certificate_is_checked_against_the_name_and_not_its_address(tmp_path, node, name, stored):
    authority = make_https_ca("farm")
    (tmp_path / "node.pem").write_bytes(b"".join(issue_https(authority, name, [name])))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "node.pem")

    async def serve(reader, writer):
        with closing(writer), suppress(OSError):
            await node.serve(reader, writer)

    ca = base64.b64encode(ssl.PEM_cert_to_DER_cert(authority.certificate.decode())).decode()
    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        port = server.sockets[0].getsockname()[1]
        install(tmp_path, SLEEPER, urls=[f"https://barn-1:{port}"], ca=ca, boot={"send_within_s": 4})
        result = await run(tmp_path, "RP2040", names=NAMES)
    assert (node.data("measured"), "does not match" in result.printed) == (stored, not stored)


async def test_discovery_supplies_the_address_of_a_name_that_no_server_knows(tmp_path, node):
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))

        def respond():
            probe, sender = udp.recvfrom(256)
            response = b"EVR1" + node.named_url.encode()
            udp.sendto(response + mac(KEY, probe[-32:], response), sender)

        discovery = {"group": "127.0.0.1", "port": udp.getsockname()[1]}
        install(tmp_path, SLEEPER, urls=[node.named_url], discovery=discovery)
        asyncio.get_running_loop().add_reader(udp, respond)
        try:
            result = await run(tmp_path, "RP2040")
        finally:
            asyncio.get_running_loop().remove_reader(udp)
    assert (result.lookups, node.data("measured")) == ([], [1])


@pytest.mark.parametrize(("nodes", "send_within_s"), [(3, 15), (3, 3), (1, 15)])
async def test_silent_nodes_keep_a_device_awake_for_one_attempt_at_most(tmp_path, nodes, send_within_s):
    install(tmp_path, SLEEPER, urls=SWITCHED_OFF[:nodes], boot={"send_within_s": send_within_s})
    result = await run(tmp_path, "ESP32")
    joining_s, attempt_s = 2.5, 5 * nodes
    assert result.asleep_ms == 600_000
    assert result.awake_ms < 1000 * max(send_within_s, joining_s + attempt_s) + 500


async def test_a_sleeping_device_begins_no_download_after_a_failed_attempt(tmp_path, node):
    node.extra = b'{"offer": 2}'
    node.alter = lambda response: response if len(node.requests) == 1 else b""
    install(tmp_path, SLEEPER, urls=[node.url], boot={"send_within_s": 4})
    assert (await run(tmp_path, "ESP32")).asleep_ms == 600_000
    assert "events" in node.requests
    assert "file" not in node.requests


async def test_a_sleeping_device_reaches_the_last_node_if_the_others_are_switched_off(tmp_path, node):
    install(tmp_path, SLEEPER, urls=[*SWITCHED_OFF, node.url])
    await run(tmp_path, "ESP32")
    assert node.data("measured") == [1]


@pytest.mark.parametrize(
    ("chip", "wifi", "environment", "message"),
    [
        ("RP2040", {"password": "mistyped"}, {}, "wrong password"),
        ("ESP32", {"password": "mistyped"}, {}, "wrong password"),
        ("RP2040", {"ssid": "Barn"}, {}, "network not found"),
        ("ESP32", {"ssid": "Barn"}, {}, "network not found"),
        ("ESP32", {}, {"no_dhcp": True}, "cannot join (status 1001)"),
        ("RP2040", {"wpa3": True}, {"before_wpa3": True}, "WPA3 needs MicroPython 1.25"),
    ],
)
@pytest.mark.slow_sampled
async def test_a_device_says_once_why_it_has_no_wifi(tmp_path, chip, wifi, environment, message):
    install(tmp_path, STEADY, urls=["http://barn-1"], wifi=WIFI | wifi)
    result = await run(tmp_path, chip, 50, **environment)
    assert result.printed.count(f"Wi-Fi: {message}") == 1
    assert (reading_times(result), result.lookups) == (list(range(0, 50_001, 5000)), [])


@pytest.mark.parametrize("chip", ["RP2040", "ESP32"])
async def test_a_wake_from_deep_sleep_is_not_reported_as_a_start(tmp_path, node, chip):
    install(tmp_path, SLEEPER, urls=[node.url])
    first = await run(tmp_path, chip, 1000)
    await run(tmp_path, chip, 1000, **first.state)
    assert (node.data("measured"), len(node.data("device.booted"))) == ([1, 1], 1)


async def test_without_wifi_a_device_goes_to_sleep_in_time(tmp_path):
    install(tmp_path, SLEEPER, urls=SWITCHED_OFF, wifi=WIFI | {"ssid": "Barn"})
    result = await run(tmp_path, "ESP32")
    assert 14_000 < result.awake_ms < 16_000
    assert "network not found" in result.printed


@pytest.mark.slow
async def test_delivery_continues_as_soon_as_wifi_is_back(tmp_path, node):
    install(tmp_path, "async def main(device): device.emit('measured', 1)", urls=[node.url])
    result = await run(tmp_path, "ESP32", 304, wifi_from_ms=282_000)
    assert 282_000 < result.joins[-1][0] < 303_000
    assert node.data("measured") == [1]


@pytest.mark.parametrize(("chip", "country"), [("RP2040", "DE"), ("ESP32", "XX")])
async def test_a_device_joins_with_wpa3_and_a_country(tmp_path, node, chip, country):
    install(tmp_path, SLEEPER, urls=[node.url], wifi=WIFI | {"wpa3": True, "country": "DE"})
    result = await run(tmp_path, chip, wpa3_only=True)
    assert ([code for _, code in result.joins], node.data("measured")) == ([country], [1])


@pytest.mark.parametrize("chip", ["RP2040", "ESP32"])
@pytest.mark.parametrize(
    ("password", "said"), [("wrong", "wrong password"), (WIFI["password"], "Wi-Fi connected")]
)
async def test_deployed_settings_replace_the_network_that_a_soft_reset_has_kept(
    tmp_path, node, chip, password, said
):
    install(tmp_path, STEADY, WIFI | {"password": password}, urls=[node.url])
    result = await run(tmp_path, chip, 10, still_joined=True)
    assert len(result.joins) == 1
    assert said in result.printed


FAILING = "async def main(device): raise OSError(116)"


@pytest.mark.parametrize("chip", ["RP2040", "ESP32"])
async def test_a_sleeper_reports_a_crash_and_sleeps_even_after_a_change_of_its_battery(tmp_path, node, chip):
    install(tmp_path, SLEEPER, urls=[node.url])
    healthy = await run(tmp_path, chip, 1000)
    (tmp_path / "a/app.py").write_text(FAILING)
    for crashes, state in enumerate((healthy.state, {}), 1):
        result = await run(tmp_path, chip, 1000, **state)
        assert (result.asleep_ms, result.radio, len(node.data("device.crashed"))) == (60_000, False, crashes)
        assert result.awake_ms < 20_000


async def test_a_device_that_never_slept_stays_awake_after_a_crash(tmp_path, node):
    install(tmp_path, FAILING, urls=[node.url], boot={"retry_s": 10})
    result = await run(tmp_path, "ESP32")
    assert (result.how, result.asleep_ms) == ("reset", 0)
    assert result.awake_ms >= 10_000


async def test_a_sleeper_falls_back_from_an_update_that_crashes(tmp_path, node):
    install(tmp_path, SLEEPER, urls=[node.url])
    (tmp_path / "b").mkdir()
    (tmp_path / "b/app.py").write_text(FAILING)
    (tmp_path / "boot.st").write_text(json.dumps({"sleeps": True, "trial": 2, "starts": 0, "failures": 0}))
    assert [(await run(tmp_path, "ESP32", 1000)).asleep_ms for _ in range(4)] == [0, 0, 0, 600_000]
    assert node.data("device.update_failed") == [{"version": 2, "reason": "crashed"}]
