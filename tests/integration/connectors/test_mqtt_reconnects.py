"""Tests what an MQTT input stores and reports when it connects to Mosquitto again, with MQTT 5 and 3.1.1."""

from __future__ import annotations

import asyncio
import json
import re

import msgspec
import pytest

from shoal.features.connectors.mqtt import input as mqtt_input
from shoal.features.connectors.mqtt.link import open_link
from shoal.features.connectors.mqtt.recorder import Recorder
from shoal.types import ANY_VERSION, NewEvent, timestamp
from shoal_host.local.cluster_layout import free_ports
from tests.integration.connectors.test_board_broker import json_when
from tests.integration.connectors.test_mqtt import both_versions, broker, site  # noqa: F401 - fixtures
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import at_least, eventually

# ruff: noqa: F811 - the fixtures

pytestmark = pytest.mark.slow


async def problems(connector):
    return {each.subject: each.reason for each in (await connector.status()).refusals}


async def forget_what_releases_do_not_save(site, input_name):
    for name, fields in (("session", ("input_id", "filters")), ("batch", ("id", "recent"))):
        base = await site.store.documents.load(f"inputs/{input_name}/{name}", None)
        saved = json.loads(msgspec.json.encode(base.value))
        secret = json.dumps(saved["client_id"]).encode() if name == "session" else None
        await site.store.documents.save(
            base, json.dumps({key: saved[key] for key in fields}).encode(), secret
        )


@both_versions
@pytest.mark.parametrize("removed", [False, True])
async def test_only_a_retained_value_that_changed_is_stored_from_a_shared_stream(site, removed):
    topics, options = ("s/#",), {"stream_template": "{name}/{1}"}
    await site.publish("s/leak", "ON", retain=True)
    async with site.running(*topics, **options):
        await site.publish("s/leak", "OFF", retain=True)
        await site.publish("s/door", "shut", retain=True)
        await asyncio.to_thread(site.broker.publish_all, [(f"s/{n % 40}", "0") for n in range(300)])
        assert len(await site.values()) == 303
    if removed:
        await site.store.streams.delete("home/s")
    await asyncio.to_thread(site.broker.publish, "s/leak", "ON", 0, retain=True)
    for _ in range(2):
        async with site.running(*topics, **options):
            assert (await site.values())[0 if removed else 303 :] == ["ON"]


@pytest.mark.parametrize(("site", "qos"), [(5, 0), (5, 1), (4, 1)], indirect=["site"])
async def test_a_retained_value_that_was_superseded_does_not_return(site, qos):
    await site.publish("a", "old", qos=qos, retain=True)
    async with site.running("a"):
        await site.publish("a", "new")
        await site.values()
    async with site.running("a"):
        assert await site.values() == ["old", "new"]


@both_versions
async def test_many_retained_messages_stay_out_of_the_queue_and_follow_the_backlog(site, monkeypatch):
    await asyncio.to_thread(site.broker.start, "max_queued_messages 1000")
    retained = [(f"r/{n}", "idle") for n in range(2_500)]
    await asyncio.to_thread(site.broker.publish_all, retained, retain=True)
    async with site.running("r/#"):
        await eventually(lambda: site.store.head, at_least(2_499))
        await site.values()
    await site.publish("r/7", *map(str, range(100)))
    await asyncio.to_thread(site.broker.publish, "r/7", "changed", 0, retain=True)
    queued, record = [], Recorder.record

    async def watched(self, messages, unconfirmed_acks):
        queued.extend(each for each in messages if each.replayed and each.packet_id)
        return await record(self, messages, unconfirmed_acks)

    monkeypatch.setattr(Recorder, "record", watched)
    async with site.running("r/#") as connector:
        await eventually(lambda: connector._recorder.problems.skipped, at_least(2_499))
        assert (await site.values())[2_500:] == [*range(100), "changed"]
    assert not queued


@both_versions
async def test_overlapping_filters_do_not_fill_the_queue_with_other_topics(site):
    await asyncio.to_thread(site.broker.start, "max_queued_messages 30")
    async with site.running("lamps/#", "+/status"):
        pass
    await site.publish("meter/watts", *["0"] * 100)
    await site.publish("lamps/status", "1", "1", "2")
    async with site.running("lamps/#", "+/status"):
        assert await site.values() == [1, 1, 2]


@pytest.mark.parametrize("site", [4], indirect=True)
async def test_copies_that_the_broker_does_not_mark_are_reported(site):
    await asyncio.to_thread(site.broker.start, "allow_duplicate_messages true")
    async with site.running("a/+", "+/b") as connector:
        await site.publish("a/b", "1")
        await site.values()
        assert "do not overlap" in (await problems(connector))["a/b"]


@both_versions
async def test_a_lost_session_is_reported_with_its_times_also_by_the_next_leader(site, caplog):
    async with site.running("a") as connector:
        await site.values()
        assert not await problems(connector)
    await asyncio.to_thread(site.broker.start)
    for _ in range(2):
        async with site.running("a") as connector:
            (gap,) = (await connector.status()).refusals
    now = timestamp(connector._context.clock.wall().epoch_us)
    assert re.search(f"from {now[:16]}.* to {now[:16]}.* may be missing", gap.reason)
    assert caplog.text.count("may be missing") == 1


@both_versions
async def test_the_session_of_a_release_continues(site, monkeypatch):
    def hiding_retain(saved, **changes):
        """Releases subscribed without the option that keeps the flag `retain`."""
        return msgspec.structs.replace(
            saved, **{key: changes[key] for key in changes.keys() - {"shows_retain"}}
        )

    monkeypatch.setattr("shoal.features.connectors.mqtt.recorder.replace", hiding_retain)
    options = {"stream_template": "{name}/{1}"}
    async with site.running("s/#", **options):
        await site.publish("s/door", "shut", retain=True)
        await site.publish("s/leak", "ON", "OFF", retain=True)
        await site.values()
    for _ in range(3):
        await site.store.streams.append(
            "home/s", ANY_VERSION, [NewEvent("e", {"value": 0}) for _ in range(500)]
        )
    await forget_what_releases_do_not_save(site, "home")
    await site.publish("s/meter", "1")
    await asyncio.to_thread(site.broker.publish, "s/leak", "ON", 0, retain=True)
    async with site.running("s/#", **options) as connector:
        await eventually(lambda: connector._recorder.problems.skipped)
        assert [each for each in await site.values() if each] == ["shut", "ON", "OFF", 1, "ON"]
        assert not await problems(connector)


async def test_no_second_connection_is_tried_again_if_it_ends_the_session(site):
    await asyncio.to_thread(site.broker.start, "use_username_as_clientid true")
    site.url = site.broker.url.replace("//", "//shoal:secret@")
    async with site.running("#") as connector:
        await eventually(lambda: connector._one_connection and site.activity.state == "running")
    async with site.running("#") as connector:
        assert site.activity.error is None


async def test_retained_messages_arrive_with_a_warning_if_a_second_connection_fails(site, monkeypatch):
    async def only_the_session(server, session, limit):
        if session is None:
            raise ConnectionRefusedError
        return await open_link(server, session, limit)

    monkeypatch.setattr(mqtt_input, "open_link", only_the_session)
    await asyncio.to_thread(site.broker.publish_all, [(f"r/{n}", "1") for n in range(60)], retain=True)
    async with site.running("r/#") as connector:
        assert await site.values() == [1] * 60
        await eventually(lambda: connector._crowded)
        assert "second connection" in (await problems(connector))["retained messages"]


async def test_a_time_field_is_reported_for_the_topics_that_never_have_it(site):
    async with site.running("a", "b", time_field="t"):
        await site.publish("a", '{"value": 1}', '{"value": 2, "t": 1782907200}', '{"value": 3}')
        await site.publish("b", "4")
        await site.values()
        await site.values()
    shown = await problems(site.input("a", time_field="t"))
    assert "a" not in shown
    assert "no message had the field t" in shown["b"]


async def test_messages_wait_at_the_broker_while_the_address_is_wrong(broker, tmp_path):
    path = "/v1/inputs/home"
    async with running_node(tmp_path) as node:
        for url, state in ((broker.url, "running"), (f"mqtt://127.0.0.1:{free_ports(1)[0]}", "failing")):
            await node.call("PUT", path, {"url": url, "topics": ["a"]})
            await json_when(node, path, lambda found, state=state: found["status"]["state"] == state)
        await asyncio.to_thread(broker.publish, "a", "1")
        await node.call("PUT", path, {"url": broker.url, "topics": ["a"]})
        found = await json_when(node, path, lambda found: found["status"]["transferred"])
    assert found["status"]["refusals"] == []
