"""Runs the examples in docs/guide/connectors.md against Mosquitto and PostgreSQL.

Also checks the messages that the connector commands print.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from shoal_host.group import main
from shoal_host.terminal.exits import NOT_FOUND
from tests.support.fixtures.alarms import hurry, webhook
from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import clean_environ, free_port
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.postgresql import shared_postgresql
from tests.support.shown_output import assert_printed, shown_in
from tests.support.waiting import eventually

DOCS = Path(__file__).parents[2] / "docs"
MANUAL = (DOCS / "guide/connectors.md").read_text() + (DOCS / "reference/mqtt.md").read_text()
EXAMPLES = dict(re.findall(r"^```\w+ (\w+)\n(.*?)^```$", MANUAL, re.MULTILINE | re.DOTALL))
ZIGBEE = {"battery": 97, "linkquality": 80, "temperature": 12.5}
DESCRIPTION = (
    "homeassistant/sensor/cellar/config",
    '{"stat_t": "zigbee2mqtt/cellar", "dev": {"ids": "c", "name": "Cellar"}}',
)
TASMOTA = {"Time": "2026-03-01T12:00:00", "ENERGY": {"Power": 41, "Voltage": 231}}

IDLE_NODE = """
import asyncio, sys
from pathlib import Path
from shoal.config import load
from shoal.server.shoald import Shoald

async def main():
    values = {"data_dir": sys.argv[1], "listen": "127.0.0.1:0", "discovery.device_port": 0}
    async with Shoald(load(values | {"storage.reserve_bytes": 0}, {}, None)) as node:
        for path in ("/v1/inputs", "/v1/outputs", "/v1/health", "/metrics"):
            reader, writer = await asyncio.open_connection(*node.urls[0].removeprefix("http://").split(":"))
            writer.write(f"GET {path} HTTP/1.1\\r\\nHost: localhost\\r\\nConnection: close\\r\\n\\r\\n".encode())
            assert (await reader.read()).startswith(b"HTTP/1.1 200")
    print(*sys.modules)

asyncio.run(main())
"""


@pytest.fixture
def broker():
    server = Mosquitto()
    server.start()
    yield server
    server.close()


@pytest.fixture
def postgresql():
    return shared_postgresql()


async def shoal(node, line, code=0):
    result = await asyncio.to_thread(CliRunner().invoke, main, f"{line} --url {node.url}")
    assert result.exit_code == code, result.output
    return result.output


async def status_at(node, path):
    return (await node.call("GET", path)).json["status"]


@pytest.mark.slow
async def test_a_reading_goes_from_a_sensor_to_the_query_for_grafana(tmp_path, broker, postgresql):
    async def example(title):
        text = EXAMPLES[title].replace("mqtt://broker.local", broker.url)
        text = text.replace("postgresql://shoal:password@db.local/home", postgresql.url(database))
        for line in text.replace("tail --pattern", "tail --count 2 --pattern").splitlines():
            if line.startswith("shoal "):
                printed = await shoal(node, line.removeprefix("shoal "))
                assert "warning" not in printed
            else:
                assert_printed(shown_in(line), printed)

    database = await asyncio.to_thread(postgresql.new_database)
    async with running_node(tmp_path) as node:
        await asyncio.to_thread(broker.publish, *DESCRIPTION, retain=True)
        await example("input")
        await eventually(
            partial(status_at, node, "/v1/inputs/home"), lambda status: status["state"] == "running"
        )
        for topic, message in {"zigbee2mqtt/cellar": ZIGBEE, "tele/plug/SENSOR": TASMOTA}.items():
            await asyncio.to_thread(broker.publish, topic, json.dumps(message).encode())
        await eventually(
            partial(status_at, node, "/v1/inputs/home"), lambda status: status["transferred"] == 2
        )
        await example("tail")
        await example("output")
        await eventually(
            partial(status_at, node, "/v1/outputs/central"), lambda status: status["transferred"] == 2
        )
        await example("check")
        await example("topics")
        await asyncio.to_thread(broker.publish, "garden/soil", b"21.5", retain=True)
        await example("mqtt")
    query = EXAMPLES["grafana"].replace("$__timeFilter(time)", "time > now() - interval '1 hour'")
    rows = await asyncio.to_thread(postgresql.sql, query, database)
    assert [row.split("|")[1:] for row in rows] == [["home/zigbee2mqtt/cellar", "12.5"]]
    power = "SELECT data->'ENERGY'->'Power' FROM shoal_events WHERE stream_id = 'home/tele/plug/SENSOR'"
    assert await asyncio.to_thread(postgresql.sql, power, database) == ["41"]


@pytest.mark.slow
async def test_the_phone_hears_of_one_tag_in_a_gateways_list(tmp_path, broker, monkeypatch):
    hurry(monkeypatch)
    async with running_node(tmp_path) as node, webhook() as phone:
        script = EXAMPLES["gateway"].replace("mqtt://broker.local", broker.url)
        script = script.replace("https://ntfy.sh/TOPIC", phone.url)
        commands = re.findall(r"^shoal (.+)", script, re.MULTILINE)
        assert_printed(shown_in(script), "".join([await shoal(node, each) for each in commands]))
        await eventually(
            partial(status_at, node, "/v1/inputs/lab"), lambda status: status["state"] == "running"
        )
        message = EXAMPLES["tags"].replace("1800000000", str(int(time.time()) - 1))
        await asyncio.to_thread(broker.publish, "iotgateway", message)
        assert await phone.next() == re.search(r"`(\[firing] cold: .+?)`", MANUAL)[1]


@pytest.mark.slow
async def test_the_commands_report_a_broker_that_cannot_be_reached(tmp_path, monkeypatch):
    address = f"127.0.0.1:{free_port()}"
    url = f"mqtt://ada:s3cret@{address}"
    async with running_node(tmp_path) as node:
        assert "SHOAL_CONNECTOR_URL" in await shoal(node, "input set home --topic a", 2)
        assert "a name before the URL" in await shoal(node, f"output set {url}", 2)
        assert "--max-message-bytes" in await shoal(
            node, f"input set home {url} --topic a --max-message-bytes 0", 2
        )
        assert "--topic" in await shoal(node, f"input set home {url} --topic a --topic {'a' * 300}", 2)
        monkeypatch.setenv("SHOAL_CONNECTOR_URL", url)
        for kind, options in (("input", "--topic 'a/+'"), ("output", "--stream 'home/*' --from now")):
            printed = await shoal(node, f"{kind} set home {options}")
            assert re.search("warning: home is saved and keeps trying.*connection refused", printed)
            await eventually(
                partial(status_at, node, f"/v1/{kind}s/home"), lambda status: status["state"] == "failing"
            )
            printed += await shoal(node, f"{kind} list") + await shoal(node, f"{kind} test home", 1)
            printed += await shoal(node, "doctor")
            assert "home\tfailing\t" in printed
            assert f"mqtt://***@{address}: " in printed
            assert f"{kind} home is failing" in printed
            assert "s3cret" not in printed
        assert json.loads(await shoal(node, "output parked home --json"))["events"] == []
        assert "$output" not in await shoal(node, "output replay home") + await shoal(
            node, "output skip home"
        )
        assert "removed home" in await shoal(node, "input remove home")
        assert json.loads(await shoal(node, "input list --json")) == {"inputs": []}


@pytest.mark.slow
async def test_removing_an_output_says_how_many_events_it_has_not_sent(tmp_path):
    async with running_node(tmp_path) as node:
        for name, stream in (("behind", "s"), ("idle", "other")):
            await shoal(node, f"output set {name} mqtt://127.0.0.1:{free_port()} --stream {stream}")
        await node.append("s", 1, 2, 3)
        assert "warning" not in await shoal(node, "output remove idle")
        assert "behind had not sent 3 of its events" in await shoal(node, "output remove behind")
        assert "warning" not in await shoal(node, "output remove behind", 4)


@pytest.mark.slow
async def test_the_commands_say_what_discovery_has_found_and_refused(tmp_path, broker):
    async with running_node(tmp_path) as node:
        assert "add --discover" in await shoal(node, f"input set home {broker.url}", 2)
        assert "no sensors were found" in await shoal(node, f"input set home {broker.url} --discover")
        for message in DESCRIPTION, ("homeassistant/sensor/bad/config", "{"):
            await asyncio.to_thread(broker.publish, *message)
        await eventually(partial(status_at, node, "/v1/inputs/home"), lambda status: status["refusals"])
        for command in "input test home", "input list":
            printed = await shoal(node, command)
            assert "found 1 device with 1 topic" in printed
            assert "problem with homeassistant/sensor/bad/config" in printed
            assert "no sensors" not in printed


async def test_the_time_to_gather_is_a_duration_with_a_limit(tmp_path):
    async with running_node(tmp_path) as node:
        command = f"input set home mqtt://127.0.0.1:{free_port()} --topic a --gather"
        assert "at most 1 minute" in await shoal(node, f"{command} 2m", 2)
        await shoal(node, f"{command} 0.5s")
        assert "gathered for 0.5s" in await shoal(node, "input list")
        assert "gathered" not in await shoal(node, f"{command} off")


@pytest.mark.slow
async def test_a_wildcard_of_the_wrong_kind_gets_a_warning(tmp_path):
    url = f"mqtt://127.0.0.1:{free_port()}"
    async with running_node(tmp_path) as node:
        assert "no wildcard" in await shoal(node, f"input set home {url} --topic a --topic 'zigbee2mqtt/*'")
        assert "no wildcard" in await shoal(node, f"input set home {url} --topic '#' --exclude 'bridge*'")
        assert "no wildcard" not in await shoal(node, "input set home --unset exclude")
        assert "no wildcard" in await shoal(node, f"output set live {url} --stream 'home/#'")
        assert "no wildcard" not in await shoal(node, f"output set live {url} --stream 'home/a+b/*'")


@pytest.mark.slow
async def test_a_message_with_an_unreadable_time_is_not_listed_as_lost(tmp_path, broker):
    async with running_node(tmp_path) as node:
        await shoal(node, f"input set home {broker.url} --topic plug --time-field Time")
        await eventually(
            partial(status_at, node, "/v1/inputs/home"), lambda status: status["state"] == "running"
        )
        await asyncio.to_thread(broker.publish, "plug", json.dumps(TASMOTA))
        await eventually(partial(status_at, node, "/v1/inputs/home"), lambda status: status["refusals"])
        assert "home had a problem with plug: stored with the time" in await shoal(node, "input list")


async def test_the_commands_for_parked_events_name_an_unknown_output(tmp_path):
    async with running_node(tmp_path) as node:
        expected = await shoal(node, "output test nobody", NOT_FOUND)
        assert "there is no output 'nobody'" in expected
        for command in ("parked", "replay", "skip"):
            assert await shoal(node, f"output {command} nobody", NOT_FOUND) == expected
        assert "no output" not in await shoal(node, "output parked nobody --store other", NOT_FOUND)


@pytest.mark.slow
async def test_a_node_without_connectors_loads_none_of_their_libraries(tmp_path):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", IDLE_NODE, str(tmp_path), stdout=asyncio.subprocess.PIPE, env=clean_environ()
    )
    loaded = (await process.communicate())[0].decode().split()
    assert "shoal.features.connectors.store_connectors" in loaded
    unwanted = (
        "paho",
        "asyncpg",
        "shoal.features.connectors.mqtt",
        "shoal.features.connectors.outputs.engine",
    )
    assert [name for name in loaded if name.startswith(unwanted)] == []


async def test_set_keeps_an_omitted_start_and_says_what_it_did(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    async with running_node(tmp_path) as node:
        await node.append("a", "old")
        await shoal(node, f"output set out shoal+http://{address} --from now")
        assert "continues after position 1" in await shoal(node, f"output set out shoal+http://key@{address}")
        assert "gets no earlier events" in await shoal(node, f"output set out shoal+http://{address}/other")
        assert "sends all events again" in await shoal(node, "output set out --from beginning")
