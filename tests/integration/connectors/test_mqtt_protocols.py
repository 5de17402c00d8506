"""Tests which version of MQTT shoal uses when handshakes fail, against Mosquitto behind a proxy."""

from __future__ import annotations

import asyncio
import json
from collections import deque
from contextlib import closing, suppress
from functools import partial

import pytest
from click.testing import CliRunner

import shoal
from shoal.features.alarms.notify.sending import send
from shoal.features.alarms.views import Notification
from shoal.features.connectors.definitions import server_of
from shoal.features.connectors.mqtt import link
from shoal.features.connectors.outputs import engine
from shoal.features.connectors.outputs.target import Origin
from shoal.outbound import attempt
from shoal.outbound.mqtt import Session
from shoal_host.group import main
from tests.support.fakes.output_target import set_output, until_status
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.http_node import running_node
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import equal_to, eventually

LARGE = "x" * 2_000


class Proxy:
    """Treats the next connections as `script` says, and later offers of MQTT 5 as `version_5` says."""

    def __init__(self, broker):
        self.broker = broker
        self.url = ""
        self.script = deque()
        self.version_5 = "pass"

    async def serve(self, reader, writer):
        connect = await reader.read(1000)
        usual = self.version_5 if connect[8:9] == b"\5" else "pass"
        match self.script.popleft() if self.script else usual:
            case "decline":
                writer.write(b"\x20\x02\0\x01")
            case "ignore":
                await reader.read()
            case "pass":
                from_broker, to_broker = await asyncio.open_connection("127.0.0.1", self.broker.port)
                to_broker.write(connect)
                await asyncio.gather(_copy(reader, to_broker), _copy(from_broker, writer))


async def _copy(source, sink):
    with closing(sink), suppress(ConnectionError):
        while data := await source.read(1 << 16):
            sink.write(data)


@pytest.fixture
async def proxy(monkeypatch):
    monkeypatch.setattr(engine, "FIRST_RETRY_S", 0.001)
    monkeypatch.setattr(link, "FIRST_OFFER_S", 3_600)
    with closing(Mosquitto()) as broker:
        await asyncio.to_thread(broker.start, "message_size_limit 1000")
        made = Proxy(broker)
        async with tcp_server(made.serve) as port:
            made.url = f"mqtt://127.0.0.1:{port}"
            yield made


@pytest.fixture
async def node(tmp_path, proxy):
    async with running_node(tmp_path / "data") as server:
        yield server


@pytest.mark.sampled
@pytest.mark.parametrize("script", [["ignore"], *(["close"] * count for count in (4, 3, 2, 1))])
async def test_an_output_uses_mqtt_5_whenever_an_outage_ends(node, proxy, script, monkeypatch):
    if "ignore" in script:
        monkeypatch.setattr(attempt, "TIMEOUT_S", 4)
    proxy.script += script
    await node.append("a", 1, LARGE, 3)
    await set_output(node, proxy.url)
    await until_status(node, lag=0, transferred=2, parked=1, protocol="MQTT 5", warnings=[])


@pytest.mark.slow
@pytest.mark.parametrize("response", ["decline", "close", "ignore"])
async def test_an_output_says_that_it_uses_3_1_1(node, proxy, response, monkeypatch):
    if response == "ignore":
        monkeypatch.setattr(attempt, "TIMEOUT_S", 2)
    proxy.version_5 = response
    await node.append("a", 1)
    await set_output(node, proxy.url)
    status = await until_status(node, transferred=1, protocol="MQTT 3.1.1")
    assert "refusals cannot be seen" in status["warnings"][-1]
    listing = partial(asyncio.to_thread, CliRunner().invoke, main)
    text = (await listing(["output", "list", "--url", node.url])).output
    assert f"{proxy.url} with MQTT 3.1.1" in text
    assert "refusals cannot be seen" in text
    listed = json.loads((await listing(["output", "list", "--json", "--url", node.url])).stdout)
    assert listed["outputs"][0]["status"]["protocol"] == "MQTT 3.1.1"
    async with shoal.connect(node.url) as store:
        assert (await store.outputs.list()).outputs[0].status.protocol == "MQTT 3.1.1"


@pytest.mark.slow
@pytest.mark.parametrize(("response", "warnings"), [("decline", 0), ("close", 1)])
async def test_an_output_leaves_3_1_1_once_mqtt_5_works(node, proxy, response, warnings, monkeypatch):
    monkeypatch.setattr(link, "FIRST_OFFER_S", 0.01)
    proxy.version_5 = response
    await node.append("a", 1)
    await set_output(node, proxy.url)
    await until_status(node, transferred=1, protocol="MQTT 3.1.1")
    proxy.version_5 = "pass"
    await until_status(node, protocol=None)
    await node.append("a", LARGE)
    status = await until_status(node, lag=0, transferred=1, parked=1, protocol="MQTT 5", last_error=None)
    assert ["may have dropped some" in each for each in status["warnings"]] == [True] * warnings


@pytest.mark.slow
async def test_an_input_leaves_3_1_1_and_keeps_its_session(node, proxy, monkeypatch):
    async def status():
        return (await node.call("GET", "/v1/inputs/home")).json["status"]

    async def reaches(**wanted):
        return await eventually(status, lambda found: wanted.items() <= found.items())

    monkeypatch.setattr(link, "FIRST_OFFER_S", 0.01)
    proxy.version_5 = "close"
    await node.call("PUT", "/v1/inputs/home", {"url": proxy.url, "topics": ["a"]})
    await reaches(state="running", protocol="MQTT 3.1.1")
    proxy.version_5 = "pass"
    await reaches(state="running", protocol="MQTT 5")
    await asyncio.to_thread(proxy.broker.publish, "a", "1")
    await reaches(transferred=1, refusals=[])


async def test_the_second_offer_does_not_hide_that_a_session_was_lost(proxy):
    for is_present in (False, True):
        proxy.script.append("close")
        with closing(await link.open_link(server_of(proxy.url, "input"), Session("id", True))) as opened:
            assert (opened.protocol, opened.client.session_present) == ("MQTT 5", is_present)


async def test_an_alarm_sees_a_refusal_after_a_broken_handshake(proxy):
    proxy.script.append("close")
    note = Notification("id", "firing", "a", LARGE, "now", "main", "hot", "", "")
    assert "packet too large" in await send(f"{proxy.url}/alarms", note)


async def test_an_idle_output_reads_the_responses_to_its_pings(proxy):
    target = engine.create_target(proxy.url, Origin("out", "main", "history"))
    try:
        await target.connect()
        for _ in range(2):
            for _ in range(100):
                target._link.ping()
            await eventually(lambda: len(target._link._acks_before), equal_to(0))
            await target.send([])
    finally:
        await target.close()
