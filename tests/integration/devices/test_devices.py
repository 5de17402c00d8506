"""How a node handles the requests of microcontrollers and their administrators."""

import asyncio
import json
import logging
import struct
from base64 import b64decode, b64encode
from hashlib import sha256
from importlib.machinery import ModuleSpec
from uuid import uuid4

import aiohttp
import pytest
import pytest_asyncio

from shoal.features.devices import log_progress, mip, registry, releases
from shoal.node.node import Dependencies
from shoal.server.shoald import Shoald
from shoal.testing.clock import START_US, FakeClock
from shoal.types import timestamp
from tests.support.fakes.device_sender import CLOCK, KEY, NOW_MS, Sender, batch, mac, payload
from tests.support.fixtures import micropython
from tests.support.fixtures.http_node import HttpNode, configured, running_node

pytestmark = pytest.mark.asyncio(loop_scope="module")
START_MS = START_US // 1000


@pytest.fixture(scope="module")
def clock():
    return FakeClock()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory, clock):
    config = configured(tmp_path_factory.mktemp("devices"))
    async with Shoald(config, Dependencies(clock=clock)) as shoald, aiohttp.ClientSession() as session:
        made = HttpNode(shoald.urls[0], session)
        yield made
        assert (await made.call("POST", "/v1/verify")).json["problems"] == []


@pytest_asyncio.fixture(loop_scope="module")
async def pump(node, clock):
    """Registers a new device. Its device type is unique, so it is not offered software that other tests released."""
    clock.set_wall(START_US, "ntp")
    name = uuid4().hex
    return await Sender(node, name).register(target=name, streams=["open-*", "$*"])


def diverged(sender):
    return Sender(sender.http, sender.name, parent=sender.log)


async def entries(node):
    return (await node.call("GET", "/v1/info")).json["node"]["commit_index"]


async def test_repeated_and_overlapping_batches_are_stored_once(pump):
    assert await pump.ask() == (200, 0, 0, START_MS, b"")
    assert await pump.send(1, 2) == (200, 2)
    assert await pump.send(1, 2, 3) == (200, 3)
    assert await pump.send(1, 2, 3, 4, first=4) == (200, 4)
    before = await entries(pump.http)
    assert await pump.send(1, 2) == await pump.send() == (200, 4)
    last = (await pump.events())[-1]
    assert last["event_id"] == f"{pump.name}/{pump.log}/4"
    assert last["metadata"] == {"device": pump.name, "crc": (await pump.ask()).crc, "time_quality": "node"}
    assert await pump.stored() == [1, 2, 3, 4]
    assert await entries(pump.http) == before


async def test_events_keep_the_order_of_the_log_across_streams(pump):
    await pump.send(1, payload(2, "open-a"), 3, payload(b"\x04", "open-a", form=1))
    events = sorted(await pump.events() + await pump.events("open-a"), key=lambda event: event["position"])
    assert [(event["event_id"][-1], event["version"]) for event in events] == [
        ("1", 0),
        ("2", 0),
        ("3", 1),
        ("4", 1),
    ]
    assert events[-1]["data_content_type"] == "application/cbor"


async def test_skipped_numbers_are_reported(pump):
    await pump.send(1)
    assert await pump.send(1, 2, 3, first=3) == (200, 3)
    assert await pump.stored() == [1, "device.gap", 3]
    assert (await pump.events())[1]["data"] == {"log": pump.log, "first": 2, "last": 2}


async def test_an_image_that_is_restored_twice_loses_and_repeats_nothing(pump):
    await pump.send(1, 2, 3, 4)
    # The device is restored from an old image, and sends only 3 records. The node responds that it already has 4.
    assert await pump.send(1, 2, 30) == (200, 4)
    assert await pump.send(1, 2, 30, 4, 50) == await pump.send(1, 2, 30, 4, 50, first=5) == (409, 4)
    second = diverged(pump)
    assert await second.send(1, 2, first=2) == (200, 2)
    assert await second.send(1, 2, 30, 4, 50, first=3) == (200, 5)
    third = diverged(pump)
    for count in (1, 3, 4):
        assert await third.send(*(1, 2, 30, 400)[:count]) == (200, count)
    assert await pump.stored() == [1, 2, 3, 4, "device.diverged", 30, 4, 50, "device.diverged", 400]


async def test_a_log_with_an_unknown_parent_has_a_gap_unless_it_continues_a_known_one(pump):
    await pump.send(1, 2)
    await Sender(pump.http, pump.name, parent="11" * 8).send(1, 2, 3, first=2)
    await Sender(pump.http, pump.name, parent="22" * 8).send(10, 20, first=2)
    assert await pump.stored() == [1, 2, "device.diverged", 3, "device.diverged", "device.gap", 20]


async def test_two_devices_with_one_name_are_reported_once_an_hour(pump, clock):
    twin = Sender(pump.http, pump.name)
    for count in (1, 2):
        await pump.send(*[1] * count)
        await twin.send(*[2] * count)
    clock.advance(log_progress.CONFLICT_PAUSE_MS)
    await pump.send(1, 1, 1)
    assert await pump.stored() == [1, 2, "device.conflict", 1, 2, "device.conflict", 1]


async def test_a_log_whose_mark_was_forgotten_is_not_stored_again(pump, monkeypatch):
    monkeypatch.setattr(log_progress, "LOGS_MAX", 1)
    await pump.send(1)
    await Sender(pump.http, pump.name).send(10)
    assert (await pump.ask()).hwm == 0
    assert await pump.send(1, 2) == (200, 2)
    assert await pump.stored() == [1, 10, 2]


async def test_a_record_that_cannot_be_stored_is_kept_as_rejected(pump):
    await pump.http.call("DELETE", "/v1/streams/open-gone?hard=true")
    bad = [
        *(b"x", payload(b"{"), payload(b"NaN"), payload(b"\xff", form=1), payload(1, form=2)),
        *(payload(1, kind=b""), payload(1, kind=b"\xff"), payload(1, time=(3, 0, 0))),
        *(payload(1, stream) for stream in ("other", "open-gone", "$losses", "$\0devices/registry")),
    ]
    await pump.send(*bad, 1)
    assert await pump.stored() == [*["device.rejected"] * len(bad), 1]
    assert [b64decode(event["data"]["raw"]) for event in (await pump.events())[:-1]] == bad


async def test_the_mark_survives_deleting_the_stream_and_the_registration(pump):
    path = f"/v1/streams/device-{pump.name}"
    await pump.send(1)
    await pump.http.call("DELETE", path)
    await pump.admin("DELETE")
    await pump.register()
    await pump.send(1, 2)
    assert await pump.stored() == [2]
    await pump.http.call("DELETE", f"{path}?hard=true")
    assert await pump.send(1, 2, 3) == (200, 3)
    assert await pump.stored(f"$device-{pump.name}") == ["device.rejected"]


@pytest.mark.parametrize("deleted", [False, True])
async def test_an_event_id_already_used_by_a_client_loses_no_record(pump, deleted):
    taken = f"{pump.name}/{pump.log}/1"
    await pump.http.append(f"device-{pump.name}", {"event_type": "t", "data": 9, "event_id": taken})
    if deleted:
        await pump.http.call("DELETE", f"/v1/streams/device-{pump.name}")
    assert await pump.send(1, 2) == (200, 2)
    assert await pump.stored() == ([1, 2] if deleted else [9, 1, 2])
    assert (await pump.events())[-2]["metadata"]["record"] == taken


@pytest.mark.parametrize(
    ("time", "quality", "ago_ms"),
    [
        ((0, CLOCK, NOW_MS - 5_000), "node", 5_000),
        ((2, 0, START_MS - 7), "ntp", 7),
        ((0, CLOCK + 1, 5), "unknown", None),
        *(((2, 0, seconds * 1000), "implausible", None) for seconds in (0, 946_684_800, 2**32)),
        ((0, CLOCK, -(2**63)), "implausible", None),
    ],
)
async def test_an_event_is_stored_whatever_its_timestamp(pump, time, quality, ago_ms):
    await pump.send(payload(1, time=time))
    [event] = await pump.events()
    assert event["metadata"]["time_quality"] == quality
    if ago_ms is None:
        assert event["metadata"]["time_ms"] == time[2]
    else:
        assert event["clock_time"] == timestamp(START_US - ago_ms * 1000)


@pytest.mark.parametrize("wall", [(START_US, "unknown"), (0, "rtc"), (2**32 * 10**6, "rtc")])
async def test_a_node_without_a_trusted_clock_sends_no_time(pump, clock, wall):
    clock.set_wall(*wall)
    assert (await pump.ask("events", batch([payload(1)]))).time_ms == 0
    assert (await pump.events())[0]["metadata"]["time_quality"] == "unknown"


async def test_requests_without_the_key_get_the_same_response_and_leave_no_trace(pump, node, caplog):
    caplog.set_level(logging.INFO)
    before = await entries(node)
    path, body = pump.signed("events", batch([payload(1)]))
    replies = [
        await node.call("POST", path, b""),
        await node.call("POST", path, body[:-32] + bytes(32)),
        await node.call("POST", path.replace(pump.log, "1" * 16), body),
        await Sender(node, "unknown").post("hello"),
    ]
    shown = (await pump.admin("GET")).json
    assert "wrong MAC" in shown["last_error"]
    assert (shown["last_seen"], await entries(node), caplog.text) == (None, before, "")
    await pump.admin("DELETE")
    replies.append(await node.call("POST", path, body))
    assert {(reply.status, reply.body) for reply in replies} == {(401, replies[0].body)}


async def test_malformed_batches_are_refused_whole(pump):
    good = batch([payload(1), payload(2)])
    for bad in (b"", good[:-1], good + b"x", good[:-1] + b"3", bytes(10), batch([bytes(1025)]), batch([b""])):
        assert (await pump.post("events", bad)).code == "invalid-request"
    assert (await pump.post("events", batch([bytes(1024)] * 8))).code == "body-too-large"
    assert "0 bytes" in (await pump.admin("GET")).json["last_error"]
    assert (await pump.ask()).hwm == 0
    assert (await pump.admin("GET")).json["last_error"] is None


async def test_both_keys_work_until_the_new_one_is_used(pump):
    rotation = (await pump.admin("POST", "/rotate")).json
    await pump.register()
    assert (await pump.admin("POST", "/rotate")).json == rotation
    assert json.loads((await pump.ask()).extra) == {"rotate": rotation["salt"]}
    pump.key = mac(KEY, b"rotate" + bytes.fromhex(rotation["salt"]))
    assert (await pump.ask()).extra == b""
    assert (await pump.admin("PUT", body=rotation)).json["rotating"] is False
    assert await pump.send(1) == (200, 1)
    pump.key = KEY
    assert (await pump.post("hello")).status == 401
    assert (await pump.admin("PUT", body={"key": KEY.hex()})).code == "already-exists"


async def test_registrations_are_checked_and_limited(pump, node, monkeypatch):
    good = {"key": KEY.hex()}
    for bad in ({"key": "00"}, {"salt": "xy"}, {"target": "a\n"}, {"streams": ["s"] * 9}, {"other": 1}):
        assert (await pump.admin("PUT", body=good | bad)).code == "invalid-request"
    assert (await Sender(node, "a%2Fb").admin("PUT", body=good)).code == "invalid-request"
    monkeypatch.setattr(
        registry, "DEVICES_MAX", len((await node.call("GET", "/v1/mp/devices")).json["devices"])
    )
    assert "revoke one" in (await Sender(node, "more").admin("PUT", body=good)).json["detail"]
    assert (await Sender(node, "more").admin("DELETE")).code == "not-found"
    await pump.register()


def release(target, version, content=b"pass"):
    manifest = {
        "v": version,
        "target": target,
        "files": {"app.py": [len(content), sha256(content).hexdigest()]},
    }
    signed, signature, file = (
        b64encode(raw).decode() for raw in (json.dumps(manifest).encode(), bytes(64), content)
    )
    return {"manifest": signed, "signature": signature, "files": {"app.py": file}}


async def test_a_release_is_offered_until_it_is_withdrawn(pump, node):
    path, sent = f"/v1/mp/releases/{pump.name}", release(pump.name, 2, b"a" * 1024 + b"b")
    for method, body in (("PUT", sent), ("PUT", sent), ("GET", None)):
        assert (await node.call(method, path, body)).json == {"target": pump.name, "version": 2}
    assert (await pump.ask()).extra == b'{"offer":2}'
    assert (await pump.ask("file", struct.pack("<II", 2, 0))).extra == bytes(64) + b64decode(sent["manifest"])
    for offset, part in ((0, b"a" * 1024), (1024, b"b"), (1025, b"")):
        assert (await pump.ask("file", struct.pack("<II", 2, offset) + b"app.py")).extra == part
    for version, name in ((1, b"app.py"), (2, b"other.py")):
        assert (await pump.post("file", struct.pack("<II", version, 0) + name)).code == "not-found"
    pump.version = 2
    assert (await pump.ask()).extra == b""
    assert (await node.call("DELETE", path)).status == 204
    pump.version = 1
    assert (await pump.ask()).extra == b""
    assert (await node.call("PUT", path, sent)).code == "already-exists"


async def test_a_damaged_release_blocks_no_events_and_can_be_replaced(tmp_path, caplog):
    path = "/v1/mp/releases/default"
    async with running_node(tmp_path) as node:
        await node.call("PUT", path, release("default", 1))
    (file,) = tmp_path.rglob("main-*.db")
    file.write_bytes(file.read_bytes().replace(b'"signature":', b'"signature";'))
    async with running_node(tmp_path) as node:
        pump = await Sender(node).register()
        assert await pump.send(1) == (200, 1)
        assert "release is damaged" in caplog.text
        await node.call("PUT", path, release("default", 2))
        assert (await pump.ask()).extra == b'{"offer":2}'


async def test_releases_are_checked_and_limited(node, monkeypatch):
    async def put(target, body):
        return (await node.call("PUT", f"/v1/mp/releases/{target}", body)).status

    for bad in (
        {"files": {}},
        {"files": {"app.py": "UEFTUw=="}},
        {"manifest": "/w=="},
        release("b", 1),
        release("a", 0),
    ):
        assert await put("a", release("a", 1) | bad) == 400
    assert await put("a", release("a", 1, bytes(releases.FILES_BYTES + 1))) == 413
    monkeypatch.setattr(releases, "TARGETS_MAX", 1)
    assert await put("a", release("a", 1, bytes(releases.FILES_BYTES))) == 200
    assert await put("b", release("b", 1)) == 400
    await node.call("DELETE", "/v1/mp/releases/a")
    assert await put("b", release("b", 1)) == 200


async def test_mip_is_refused_if_the_client_is_installed_without_its_sources(node, monkeypatch):
    monkeypatch.setattr(mip, "find_spec", lambda name: ModuleSpec(name, None, origin="/none/__init__.pyc"))
    mip._sources.cache_clear()
    assert (await node.call("GET", "/mip/package.json")).code == "not-found"


@pytest.mark.slow
@micropython.needs_micropython
async def test_mip_installs_the_client(node, tmp_path):
    command = micropython.command(
        "-m", "mip", "install", "--target", tmp_path, f"{node.url}/mip/package.json", heap="256k"
    )
    process = await asyncio.create_subprocess_exec(*command)
    assert await process.wait() == 0
    installed, sources = (
        {file.name: file.read_bytes() for file in place.glob("*.py")}
        for place in (tmp_path / "shoal_mp", micropython.PACKAGE)
    )
    assert installed == sources
    assert (await node.call("GET", "/mip/py.typed")).code == "not-found"
