"""Tests the option `gather_ms` of the MQTT input against Mosquitto.

A gathered message is acknowledged only when it is stored, and the broker's window does not limit the rate.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import closing, suppress
from functools import partial

import pytest

import shoal
from shoal.errors import NoLeader
from shoal.features.connectors.definitions import MAX_GATHER_MS, InputDefinition
from shoal.features.connectors.mqtt.inbox import USUAL_WINDOW, Inbox
from shoal.features.connectors.mqtt.packets import Message
from tests.integration.connectors.test_mqtt import both_versions, broker, site  # noqa: F401 - fixtures
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import equal_to, eventually

# ruff: noqa: F811 - the imported fixtures are arguments of the tests


@pytest.fixture
def received(monkeypatch):
    """The messages that inputs have received."""
    messages, put = [], Inbox.put

    async def watched(self, arrived, **options):
        messages.extend(arrived)
        await put(self, arrived, **options)

    monkeypatch.setattr(Inbox, "put", watched)
    return messages


async def stored(store):
    return [each.data["value"] for each in await store.streams.read_all(count=10_000)]


async def connected(store, definition):
    await store.inputs.set("home", definition)
    await eventually(store.inputs.list, lambda found: found.inputs[0].status.state == "running")


@pytest.mark.slow
@both_versions
async def test_messages_of_several_topics_wait_and_keep_their_order_and_times(site, received):
    async with site.running("t/+", gather_ms=MAX_GATHER_MS, time_field="at") as connector:
        clock = connector._context.clock
        began_us = clock.wall().epoch_us
        for count, topic in enumerate("abab", 1):
            await site.publish(f"t/{topic}", str(count), qos=count % 2)
            await eventually(lambda count=count: len(received) == count)
            clock.advance(200)
        await site.publish("t/a", '{"at": "2026-12-01T00:00:00Z"}')
        await eventually(lambda: len(received), equal_to(5))
        assert site.store.head == 0
    *events, dated = await site.store.streams.read_all()
    assert [(each.data["value"], each.clock_us - began_us) for each in events] == [
        (n + 1, n * 200_000) for n in range(4)
    ]
    assert dated.clock_us == 1_796_083_200_000_000


@pytest.mark.slow
async def test_a_clock_of_unknown_quality_leaves_the_times_open_to_corrections(site, received):
    async with site.running("a", gather_ms=MAX_GATHER_MS) as connector:
        connector._context.clock.set_wall(10**15, "unknown")
        await site.publish("a", "1")
        await eventually(lambda: received)
    [event] = await site.store.streams.read_all()
    assert event.clock_us != 10**15


@pytest.mark.slow
async def test_the_time_counts_from_the_first_message_and_a_batch_is_one_write(site, monkeypatch):
    save, batches = site.store.documents.save, []

    async def watched(*arguments, writes=(), **options):
        batches.extend([len(writes)] if writes else [])
        await save(*arguments, writes=writes, **options)

    monkeypatch.setattr(site.store.documents, "save", watched)
    async with site.running("t/+", gather_ms=1_000):
        for n in range(USUAL_WINDOW - 1):
            await site.publish(f"t/{n}", "1", qos=0)
            await asyncio.sleep(0.15)
        assert batches
        await eventually(lambda: sum(batches) == USUAL_WINDOW - 1)
    assert max(batches) > 1


@pytest.mark.slow
@both_versions
async def test_a_full_window_is_stored_at_once(site):
    async with site.running("a", gather_ms=MAX_GATHER_MS):
        await site.publish("a", *map(str, range(300)))
        await eventually(lambda: site.store.head > 300 - USUAL_WINDOW)
    async with site.running("a"):
        assert await site.values() == [*range(300)]


async def narrowed(port, window, reader, writer):
    """Forward short packets to a broker, and enforce a window of messages in flight more strictly than Mosquitto."""
    from_broker, to_broker = await asyncio.open_connection("127.0.0.1", port)
    queued, free = deque(), window

    async def copy(source, sink):
        nonlocal free
        with closing(sink), suppress(ConnectionError, asyncio.IncompleteReadError):
            while packet := await source.readexactly(2):
                packet += await source.readexactly(packet[1])
                free += packet[0] == 0x40  # PUBACK
                (queued.append if packet[0] == 0x32 else sink.write)(packet)  # PUBLISH at QoS 1
                while queued and free:
                    writer.write(queued.popleft())
                    free -= 1

    await asyncio.gather(copy(reader, to_broker), copy(from_broker, writer))


@pytest.mark.slow
@pytest.mark.parametrize("window", [1, 10])
async def test_a_small_window_does_not_limit_the_rate(site, window):
    async with tcp_server(partial(narrowed, site.broker.port, window)) as port:
        site.url = f"mqtt://127.0.0.1:{port}"
        async with site.running("a", gather_ms=2_000):
            await site.publish("a", *map(str, range(100 * window)))
            await eventually(lambda: site.store.head == 100 * window)
    assert await stored(site.store) == [*range(100 * window)]


@pytest.mark.slow
async def test_an_input_that_cannot_store_acknowledges_nothing_and_reports_what_it_drops(
    site, received, monkeypatch, caplog
):
    async def refused(*_, **__):
        raise NoLeader("this node is no longer the leader")

    async with site.running("a", gather_ms=MAX_GATHER_MS):
        await site.publish("a", "1", "2")
        await site.publish("a", "3", qos=0)
        await eventually(lambda: len(received), equal_to(3))
        monkeypatch.setattr(site.store.documents, "save", refused)
    assert "1 messages of QoS 0 waited" in caplog.text
    monkeypatch.undo()
    async with site.running("a"):
        assert await site.values() == [1, 2]


@pytest.mark.slow
async def test_only_retained_messages_change_the_record_of_topics(site):
    async def record():
        return (await connector._recorder._last_batch()).value.topics.last

    async with site.running("a", "b", gather_ms=1) as connector:
        await site.publish("a", "1", retain=True)
        await site.publish("a", "2")
        await site.values()
        before = await record()
        await site.publish("a", "3")
        await site.values()
        assert await record() == before
    await site.publish("b", "4", qos=0, retain=True)
    for _ in range(2):
        async with site.running("a", "b", gather_ms=1):
            assert await site.values() == [1, 2, 3, 4]


@pytest.mark.slow
async def test_a_lost_connection_stores_what_waits(site, received):
    async with site.running("a", gather_ms=MAX_GATHER_MS):
        await site.publish("a", "1", qos=0)
        await eventually(lambda: received)
        await asyncio.to_thread(site.broker.kill)
        await eventually(lambda: site.store.head, equal_to(1))


@pytest.mark.slow
async def test_a_change_a_shutdown_and_a_removal_store_what_waits(tmp_path, broker, received):
    async def let_wait(number):
        await asyncio.to_thread(broker.publish, "a", str(number), 0)
        await eventually(lambda: len(received), equal_to(number))

    changed = InputDefinition(broker.url, ("a",), gather_ms=50_000)
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        await connected(store, InputDefinition(broker.url, ("a",), gather_ms=MAX_GATHER_MS))
        await let_wait(1)
        assert await stored(store) == []
        await connected(store, changed)
        assert await stored(store) == [1]
        [shown] = (await store.inputs.list()).inputs
        assert (shown.gather_ms, shown.status.refusals, shown.status.warnings) == (50_000, [], [])
        await let_wait(2)
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        assert await stored(store) == [1, 2]
        await connected(store, changed)
        await let_wait(3)
        await store.inputs.remove("home")
        assert await stored(store) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("planned", [True, False])
async def test_a_change_of_the_leader_stores_what_waits_once(
    tmp_path, monkeypatch, broker, received, planned
):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2)
        async with shoal.connect(leader.http.url) as store:
            await connected(store, InputDefinition(broker.url, ("a",), gather_ms=MAX_GATHER_MS))
            await asyncio.to_thread(broker.publish, "a", "1")
            await asyncio.to_thread(broker.publish, "a", "2", 0)
            await eventually(lambda: len(received), equal_to(2))
            assert await stored(store) == []
            await (leader.change("transfer-leader") if planned else leader.node.members.transfer(None))
            await eventually(lambda: cluster.up["n2"].node.node.leads)
            await connected(store, InputDefinition(broker.url, ("a",), gather_ms=MAX_GATHER_MS))
            values = await stored(store)
    assert (values if planned else sorted(values)) == [1, 2]


@pytest.mark.parametrize("gather_ms", [-1, MAX_GATHER_MS + 1, "1s"])
async def test_a_wrong_time_is_refused(tmp_path, gather_ms):
    async with running_node(tmp_path) as node:
        body = {"url": "mqtt://127.0.0.1:1", "topics": ["a"], "gather_ms": gather_ms}
        assert (await node.call("PUT", "/v1/inputs/home", body)).json["pointer"] == "/gather_ms"


@pytest.mark.slow
@pytest.mark.parametrize(("retain", "most_bytes"), [(True, 300), (False, 80)])
async def test_remembering_the_last_messages_of_fifty_topics_costs_little(
    site, monkeypatch, retain, most_bytes
):
    save, written = site.store.documents.save, []

    async def watched(base, content, *arguments, writes=(), **options):
        written.append(len(content) + (0 if writes else 4096))  # a sync of its own costs a page
        await save(base, content, *arguments, writes=writes, **options)

    connector = site.input("t/+", gather_ms=1_000)
    recorder = connector._recorder
    await recorder.connected(["t/+"], resumed=False, is_version_5=True)

    def message(n, **fields):
        payload = b"%d" % n
        return Message(b"t/%d" % (n % 50), payload, len(payload), shows_retain=True)._replace(**fields)

    for first in range(0, 900, 6):
        if first == 300:
            monkeypatch.setattr(site.store.documents, "save", watched)
        await recorder.record([message(n, retained=retain, packet_id=n + 1) for n in range(first, first + 6)])
    assert sum(written) / 600 < most_bytes
    if retain:
        replay = [message(n, retained=True, replayed=True) for n in range(850, 901)]
        site.store.documents._loaded.clear()
        without_gathering = site.input("t/+")._recorder
        await without_gathering.connected(["t/+"], resumed=True, is_version_5=True)
        repeat = message(899, retained=True, packet_id=900, dup=True)
        assert await without_gathering.record([repeat, *replay]) == 1
