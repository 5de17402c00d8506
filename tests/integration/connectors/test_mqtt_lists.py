"""Tests inputs that split lists, and their remarks on unreadable messages, against Mosquitto."""

from __future__ import annotations

import asyncio
import json

import pytest

from shoal.errors import OutcomeUnknown
from shoal.features.connectors.mqtt.packets import Message
from tests.integration.connectors.test_mqtt import both_versions, broker, site  # noqa: F401 - fixtures
from tests.integration.connectors.test_mqtt_bridges import leading
from tests.integration.connectors.test_mqtt_reconnects import problems
from tests.support.waiting import equal_to, eventually

# ruff: noqa: F811 - the imported fixtures are arguments of the tests

pytestmark = pytest.mark.slow

SPLIT = {"stream_template": "lab/{data.*.id}", "split": True}
PROTOBUF = b"\x08\x80\x01\x12\x09\x0a\x07Freezer\x18\x01"


def tags(*readings):
    """Return a message in which "a1" stands for the value 1 of the tag a."""
    return json.dumps([{"id": each[0], "value": int(each[1:])} for each in readings])


async def values_in(site, stream_id):
    return [each.data["value"] for each in await site.store.streams.read_all() if each.stream_id == stream_id]


@both_versions
async def test_a_repeated_message_adds_nothing_but_an_unchanged_item_is_stored(site):
    async with site.running("gw", **SPLIT):
        await site.cut_after_first_packet_id()
        await site.publish("gw", tags("a1", "b2", "a1"))
        assert await site.values() == [1, 2, 1]
    site.cut = False
    await site.publish("gw", tags("a1", "b3"))
    async with site.running("gw", **SPLIT):
        assert await site.values() == [1, 2, 1, 1, 3]
    assert await values_in(site, "lab/a") == [1, 1, 1]


@pytest.mark.parametrize("remembers", [True, False])
async def test_a_retained_message_is_stored_again_only_if_any_item_has_changed(site, remembers):
    expected = []
    for first, is_new in ((1, True), (1, False), (4, True), (4, False)):
        await asyncio.to_thread(
            site.broker.start
        )  # The session is lost, so only the replay brings the message.
        await site.publish("gw", tags(f"a{first}", "b2", "a3"), retain=True)
        if not remembers:
            base = await site.input("gw")._recorder._last_batch()
            await site.store.documents.save(base, b"{}")
        async with site.running("gw", **SPLIT):
            expected += [first, 2, 3] * is_new
            assert await site.values() == expected


@pytest.mark.parametrize(("items", "envelope_bytes"), [(300, 0), (10, 30_000)])
async def test_a_backlog_takes_several_writes_of_whole_messages_and_survives_a_failure(
    site, monkeypatch, items, envelope_bytes
):
    async def save(base, content, secrets=None, *, writes=()):
        await original(base, content, secrets, writes=writes)
        if writes:
            sizes.append(sum(len(each.events) for each in writes))
            if len(sizes) == 5:
                raise OutcomeUnknown("the leader has changed")

    async def new_leader():
        recorder = site.input("gw", **SPLIT)._recorder
        await recorder.prepare(["gw"])
        await recorder.connected(["gw"], resumed=True, is_version_5=True)
        recorder.retries = False
        return recorder

    original, sizes = site.store.documents.save, []
    monkeypatch.setattr(site.store.documents, "save", save)
    numbers = [*range(24 * items)]
    readings = [{"id": number % 2, "value": number} for number in numbers]
    payloads = [
        json.dumps({"value": readings[at : at + items], "note": "x" * envelope_bytes}).encode()
        for at in numbers[::items]
    ]
    backlog = [Message(b"gw", each, len(each), packet_id) for packet_id, each in enumerate(payloads, 2)]
    with pytest.raises(OutcomeUnknown):
        await (await new_leader()).record(backlog)
    await (await new_leader()).record([each._replace(dup=True) for each in backlog])
    assert [each.data["value"] for each in await site.store.streams.read_all(count=10_000)] == numbers
    assert sizes == [4 * items] * 6


async def test_an_item_whose_stream_was_deleted_permanently_goes_to_the_topics_stream(site):
    async with site.running("gw", **SPLIT) as connector:
        await site.publish("gw", tags("a1", "b2"))
        await site.values()
        await site.store.streams.delete("lab/a", hard=True)
        for value in (3, 5):
            await site.publish("gw", tags(f"a{value}", f"b{value + 1}"))
            await site.values()
        assert (await values_in(site, "home/gw"), await values_in(site, "lab/b")) == ([3, 5], [2, 4, 6])
        assert "lab/a was deleted permanently" in (await problems(connector))["gw"]
        assert (await connector.status()).lost == 0
        await site.store.streams.delete("home/gw", hard=True)
        await site.publish("gw", tags("a7", "b8"), retain=True)
        assert await site.values() == [2, 4, 6, 8]
        assert (await connector.status()).lost == 1
    await asyncio.to_thread(site.broker.start)
    await site.publish("gw", tags("a7", "b8"), retain=True)
    async with site.running("gw", **SPLIT):
        assert await site.values() == [2, 4, 6, 8]


async def test_an_unusable_item_is_reported_although_others_lack_their_time(site):
    async with site.running("gw", time_field="*.t", **SPLIT) as connector:
        await site.publish("gw", '[{"id": "a", "value": 1}, 2, {"id": "b", "value": 3}]')
        assert await site.values() == [1, 2, 3]
        assert "no text or number for data.*.id" in (await problems(connector))["gw"]


@pytest.mark.parametrize(
    ("path", "without", "with_list"),
    [
        ("values", {"vals": [{"id": 1}]}, {"values": []}),
        ("d.tags", {"d": {"tag": [{"id": 1}]}}, {"d": {"tags": [{"id": 1}]}}),
        ("a.*.b", {"a": [{"c": [{"id": 1}]}]}, {"a": [{}, {"b": [{"id": 1}]}]}),
        ("a.*.b.*.c", {"a": [{"b": [{"c": {"id": 1}}]}]}, {"a": [{"b": [{"c": []}]}]}),
    ],
)
async def test_a_list_is_reported_for_the_topics_that_have_never_had_it(site, path, without, with_list):
    async with site.running("t/#", stream_template=f"lab/{{data.{path}.*.id}}", split=True) as connector:
        await site.publish("t/late", *map(json.dumps, (without, with_list, without)))
        await site.publish("t/never", json.dumps(without))
        await eventually(lambda: problems(connector), lambda shown: "t/never" in shown)
        [(topic, warning)] = (await problems(connector)).items()
    assert (topic, f"no message had the list {path}: correct" in warning) == ("t/never", True)


async def test_a_missing_list_is_reported_before_its_time_and_until_the_path_is_corrected(site):
    mistyped = {"stream_template": "lab/{data.vals.*.id}", "time_field": "vals.*.t", "split": True}
    async with site.running("gw", **mistyped):
        await site.publish("gw", '{"value": 1}')
        await site.values()
    assert "no message had the list vals" in (await problems(site.input("gw", **mistyped)))["gw"]
    assert await problems(site.input("gw", **SPLIT)) == {}


async def test_the_streams_of_items_are_behind_their_input(site):
    async with leading(site) as leader:
        await leader.add("home", "gw", stream_template="{name}/tag-{data.*.id}")
        await leader.hear(("gw", '[{"id": 1}, {}]'))
        for name in ("tag-1", "gw"):
            assert (await leader.uptime(name)).route == ("input home",)


async def test_unreadable_topics_get_remarks_that_displace_nothing_and_end(site):
    async def after(*messages):
        await asyncio.to_thread(site.broker.publish_all, [*messages, ("t/last", '{"t": 1800000000}')])
        expected.append(len(messages) + 1)
        await eventually(lambda: site.store.head, equal_to(sum(expected)))
        return await problems(connector)

    expected = []
    async with site.running("t/#", time_field="t") as connector:
        photos = [(f"t/camera{n}", b"\xff\xd8\xff\xe0") for n in range(30)]
        shown = await after(("t/late", '{"t": 5}'), ("t/lines", "cpu idle=97"), *photos, ("t/plc", PROTOBUF))
        assert "time of arrival" in shown["t/late"]
        assert all("charts and alarms cannot read" in shown[each] for each in ("t/lines", "t/plc"))
        assert len(shown) == 12
        assert b"cannot read" not in site.saved
        shown = await after(("t/late", PROTOBUF), ("t/plc", '{"t": 1800000000}'))
        assert "t/plc" not in shown
        assert sum(each.subject == "t/late" for each in (await connector.status()).refusals) == 2
