"""Tests the MQTT input and output against Mosquitto. MQTT 5 is tested directly, and MQTT 3.1.1 through a proxy."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager, closing, suppress

import pytest

from shoal.errors import DiskFull, OutcomeUnknown, StreamTombstoned
from shoal.features.connectors.connector import Activity, ConnectorContext, ConnectorError
from shoal.features.connectors.definitions import InputDefinition, server_of
from shoal.features.connectors.mqtt import inbox, link, mapping, payloads
from shoal.features.connectors.mqtt import input as mqtt_input
from shoal.features.connectors.outputs.engine import create_target
from shoal.features.connectors.outputs.target import Origin, WrongSetup
from shoal.outbound.attempt import ResponseTimeout
from shoal.outbound.mqtt import ConnectionEnded, Session
from shoal.security.certificates import make_ca, make_key, make_request, sign
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.local.cluster_layout import free_ports
from tests.support import waiting
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.alarms import HOT, set_alarm
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import opened, small
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import containing, equal_to, eventually


@pytest.fixture
def broker():
    with closing(Mosquitto()) as server:
        server.start()
        yield server


class Site:
    """A test setup: a store with an MQTT input that connects to the broker through a proxy.

    Each call to `running` starts the input afresh, as a new leader would.
    """

    def __init__(self, store, broker, version):
        self.store, self.broker, self.version = store, broker, version
        self.url = ""
        self.saved = b"null"
        self.cut = False
        self.ends = 0

    async def proxy(self, reader, writer):
        connect = await reader.read(1000)
        if connect[8:9] > bytes([self.version]):
            writer.write(b"\x20\x02\0\x01")
            return
        from_broker, to_broker = await asyncio.open_connection("127.0.0.1", self.broker.port)
        to_broker.write(connect)

        async def copy(source, sink):
            with closing(sink), suppress(ConnectionError):
                while data := await source.read(1 << 16):
                    if not (self.cut and sink is to_broker):
                        sink.write(data)

        await asyncio.gather(copy(reader, to_broker), copy(from_broker, writer))

    def input(self, *topics, **options):
        async def save(saved):
            self.saved = saved

        clock = FakeClock()
        self.activity = Activity("input", clock)
        context = ConnectorContext("home", "id", self.store, clock, self.activity, self.saved, save)
        return mqtt_input.MqttInput(InputDefinition(self.url, (*topics, "end"), **options), context)

    @asynccontextmanager
    async def running(self, *topics, **options):
        connector = self.input(*topics, **options)
        task = asyncio.create_task(connector.run())
        try:
            await eventually(lambda: self.activity.state != "starting" or task.done())
            yield connector
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def publish(self, topic, *payloads, **options):
        await asyncio.to_thread(self.broker.publish_all, [(topic, each) for each in payloads], **options)

    async def cut_after_first_packet_id(self):
        """Use up MQTT packet id 1, then drop all further bytes from the input to the broker."""
        await self.use_up_first_packet_id()
        self.cut = True

    async def use_up_first_packet_id(self):
        """Get packet id 1 acknowledged, because the input would store a redelivery of that packet again."""
        await self.values()
        await self.values()

    async def values(self):
        """Publish an end marker, wait until it is stored, and return the values of all other messages."""
        self.ends += 1
        await self.publish("end", str(self.ends))
        async with asyncio.timeout(waiting.TIMEOUT_S):
            while True:
                head = self.store.head
                events = await self.store.streams.read_all(count=10_000)
                if any(each.stream_id == "home/end" and each.data["value"] == self.ends for each in events):
                    return [each.data["value"] for each in events if each.stream_id != "home/end"]
                await eventually(lambda head=head: self.store.head > head)


@pytest.fixture
async def site(request, tmp_path, broker):
    async with opened(small(tmp_path / "data", segment_bytes=1 << 22)) as node:
        made = Site(node.stores["main"], broker, getattr(request, "param", 5))
        async with tcp_server(made.proxy) as port:
            made.url = f"mqtt://127.0.0.1:{port}"
            yield made


both_versions = pytest.mark.parametrize("site", [5, 4], indirect=True)


@pytest.mark.slow
@both_versions
async def test_the_next_leader_gets_what_arrived_meanwhile_once_even_if_filters_overlap(site):
    async with site.running("a/+", "+/b") as connector:
        await connector.test()
        await site.publish("a/b", "1", "1")
        await site.publish("x/y", "unwanted")
        assert await site.values() == [1, 1]
        assert site.activity.error is None
    await site.publish("a/b", "2", "3")
    async with site.running("a/+", "+/b"):
        assert await site.values() == [1, 1, 2, 3]


@pytest.mark.sampled
@both_versions
async def test_a_retained_message_is_stored_once(site):
    await site.publish("a", "ON", retain=True)
    async with site.running("a", "b"):
        await site.publish("b", "old", retain=True)
        await site.publish("b", "passing")
        assert await site.values() == ["ON", "old", "passing"]
    async with site.running("a", "b"):
        await site.publish("a", "OFF", "OFF", retain=True)
        assert await site.values() == ["ON", "old", "passing", "OFF", "OFF"]
    for value, added in (("OFF", []), ("ON", ["ON"])):
        await asyncio.to_thread(site.broker.start)  # the session is lost
        await site.publish("a", value, retain=True)
        async with site.running("a"):
            assert (await site.values())[5:] == added
    await site.store.streams.delete("home/a")
    async with site.running("a"):
        assert await site.values() == ["old", "passing"]


@pytest.mark.slow
@both_versions
async def test_messages_whose_acknowledgements_were_lost_are_not_stored_again(site):
    async with site.running("a"):
        await site.cut_after_first_packet_id()
        await site.publish("a", "ON")
        assert await site.values() == ["ON"]
    site.cut = False
    await site.publish("a", "ON")
    async with site.running("a") as connector:
        assert await site.values() == ["ON", "ON"]
        assert (await connector.status()).skipped >= 2


@pytest.mark.slow
@both_versions
async def test_messages_are_remembered_until_the_broker_has_read_their_acknowledgements(site):
    async def store_singly(numbers):
        for number in numbers:
            await site.publish("a", str(number))
            assert (await site.values())[-1] == number

    async with site.running("a") as connector:
        await site.publish("a", *map(str, range(100)))
        await store_singly(range(100, 104))
        assert len((await connector._recorder._last_batch()).value.recent) < 20
        site.cut = True
        await store_singly(range(104, 109))
    site.cut = False
    async with site.running("a"):
        assert await site.values() == [*range(109)]


@pytest.mark.slow
@both_versions
async def test_of_the_repeats_from_packet_id_1_only_the_first_is_stored_again(site):
    async with site.running("a"):
        site.cut = True
        for number in range(6):
            await site.publish("a", str(number))
            assert await site.values() == [*range(number + 1)]
    site.cut = False
    async with site.running("a"):
        assert await site.values() == [*range(6), 0]


@pytest.mark.slow
async def test_the_input_subscribes_again_after_the_broker_was_killed(site):
    site.url = site.broker.url
    async with site.running("a"):
        await site.publish("a", "1", "1")
        await site.values()
        await asyncio.to_thread(site.broker.start)
        await eventually(lambda: site.activity.error and site.activity.state == "running")
        await site.publish("a", "1", "1")
        assert await site.values() == [1, 1, 1, 1]


@pytest.mark.slow
async def test_a_half_open_connection_is_replaced(site, monkeypatch):
    async with site.running("a"):
        await site.cut_after_first_packet_id()
        with monkeypatch.context() as patch:
            patch.setattr(link, "SILENCE_S", 0.01)
            await site.publish("a", "1")
            await eventually(lambda: site.activity.error or "", containing("did not respond"))
        site.cut = False
        assert await site.values() == [1]


@pytest.mark.slow
async def test_nothing_is_acknowledged_and_little_is_read_while_the_disk_is_full(site, monkeypatch):
    read = []
    receive = link.Link.receive

    async def counted(self, hint):
        read.extend(messages := await receive(self, hint))
        return messages

    async def full(*_, **__):
        raise DiskFull("the disk is full")

    async with site.running("a"):
        monkeypatch.setattr(link.Link, "receive", counted)
        monkeypatch.setattr(inbox, "BATCH_BYTES", 1)
        monkeypatch.setattr(site.store.documents, "save", full)
        await site.publish("a", *["x" * 20_000] * 20)
        await eventually(lambda: site.activity.error or "", containing("disk is full"))
        assert len(read) <= 8
    monkeypatch.undo()
    async with site.running("a"):
        assert len(await site.values()) == 20


async def test_a_write_with_an_unknown_outcome_is_stored_once(site, monkeypatch):
    save = site.store.documents.save

    async def unanswered(*arguments, **options):
        await save(*arguments, **options)
        raise OutcomeUnknown("no response")

    async with site.running("a"):
        monkeypatch.setattr(site.store.documents, "save", unanswered)
        await site.publish("a", "1")
        assert await site.values() == [1]


@pytest.mark.slow
async def test_messages_that_cannot_be_stored_are_shown_and_the_others_continue(site):
    await site.store.streams.append("home/gone", ANY_VERSION, [NewEvent("e", {})])
    await site.store.streams.delete("home/gone", hard=True)
    async with site.running("#"):
        for topic, payload in (("large", "x" * 1_000_000), ("gone", "1"), ("t" * 600, "2"), ("good", "3")):
            await site.publish(topic, payload)
        assert await site.values() == [3]
    counts = await site.input("#").status()
    assert counts.lost == 3
    reasons = {each.subject: each.reason for each in counts.refusals}
    assert "1000000 bytes" in reasons["large"]
    assert "deleted permanently" in reasons["gone"]


@both_versions
async def test_bad_messages_that_keep_coming_or_are_repeated_hold_up_no_others(site, monkeypatch):
    def data_of(payload, limits):
        if payload == b"odd":
            raise KeyError("a defect")
        return payloads.data_of(payload, limits)

    monkeypatch.setattr(mapping, "data_of", data_of)
    await site.store.streams.append("home/gone", ANY_VERSION, [NewEvent("e", {})])
    await site.store.streams.delete("home/gone", hard=True)
    bad = [("odd", "odd"), ("gone", "1"), ("large", "x" * 200)]
    async with site.running("#", max_message_bytes=100):
        await site.cut_after_first_packet_id()
        await asyncio.to_thread(site.broker.publish_all, [*bad, ("good", "0")])
        assert await site.values() == [0]
    site.cut = False
    async with site.running("#", max_message_bytes=100) as connector:
        for number in range(1, 4):
            # These are more than the broker sends without an acknowledgement.
            await asyncio.to_thread(site.broker.publish_all, [*bad * 10, ("good", str(number))])
            assert await site.values() == [*range(number + 1)]
        counts = await connector.status()
    assert counts.lost == 3 + 3 * 30
    assert "KeyError" in {each.subject: each.reason for each in counts.refusals}["odd"]


@pytest.mark.slow
@pytest.mark.parametrize("topics", [["large"], ["gone"], ["large", "good", "gone"]])
@pytest.mark.parametrize("write", ["batch", "counts"])
@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("restart", ["process", "task"])
async def test_each_lost_message_is_counted_once_wherever_the_input_dies(
    site, monkeypatch, topics, write, is_stored, restart
):
    def dying(save):
        async def die(*arguments, **options):
            if is_stored:
                with suppress(StreamTombstoned):
                    await save(*arguments, **options)
            raise RuntimeError("killed")

        return die

    await site.store.streams.append("home/gone", ANY_VERSION, [NewEvent("e", {})])
    await site.store.streams.delete("home/gone", hard=True)
    async with site.running("#"):
        await site.use_up_first_packet_id()
        await eventually(lambda: site.activity.state, equal_to("running"))
    messages = [(topic, "x" * 1_000_000 if topic == "large" else "1") for topic in topics]
    await asyncio.to_thread(site.broker.publish_all, messages)
    connector = site.input("#")
    record = connector._recorder.record
    with monkeypatch.context() as patch:

        async def record_and_die(batch, unconfirmed_acks):
            problems, documents = connector._recorder.problems, site.store.documents
            if write == "counts":
                patch.setattr(problems, "_context", problems._context._replace(save=dying(saving)))
            else:
                patch.setattr(documents, "save", dying(documents.save))
            return await record(batch, unconfirmed_acks)

        saving = connector._context.save
        patch.setattr(connector._recorder, "record", record_and_die)
        with pytest.raises(RuntimeError, match="killed"):
            await asyncio.wait_for(connector.run(), waiting.TIMEOUT_S)
    if restart == "task":
        monkeypatch.setattr(site, "input", lambda *_: connector)
    async with site.running("#") as connector:
        assert await site.values() == [1] * topics.count("good")
        counts = await connector.status()
    lost = [topic for topic in topics if topic != "good"]
    assert (counts.lost, [each.subject for each in counts.refusals]) == (len(lost), lost)


@pytest.mark.slow
@both_versions
async def test_a_retained_message_that_cannot_be_stored_is_counted_once(site):
    for published in (1, 2):
        await site.publish("a", "x" * 1_000_000, retain=True)
        for _ in range(2):
            async with site.running("a") as connector:
                await site.use_up_first_packet_id()
                assert (await connector.status()).lost == published


@pytest.mark.slow
async def test_a_new_input_does_not_inherit_the_losses_of_a_former_one_with_its_name(site):
    async with site.running("a") as connector:
        await site.publish("a", "x" * 1_000_000)
        await eventually(lambda: b'"lost":1' in site.saved)
    context = connector._context._replace(id="other", saved=b"null")
    other = mqtt_input.MqttInput(InputDefinition(site.url, ("a",)), context)
    await other._recorder.prepare(["a"])
    assert (await other.status()).lost == 0


@pytest.mark.slow
@both_versions
async def test_former_topics_are_unsubscribed_and_removal_ends_the_session(site):
    async with site.running("a"):
        pass
    async with site.running("b") as connector:
        await site.values()
        await site.publish("a", "1")
        assert await site.values() == []
        assert (await connector.status()).skipped == 0
    await connector.remove()
    await site.publish("b", "2")
    async with site.running("b"):
        assert await site.values() == []


@pytest.mark.slow
async def test_another_client_with_the_same_id_is_reported(site):
    async with site.running("a") as connector:
        client_id = (await connector._recorder.session()).value.client_id
        async with asyncio.timeout(waiting.TIMEOUT_S):
            while client_id not in (site.activity.error or ""):
                other = await link.open_link(server_of(site.broker.url, "input"), Session(client_id, True))
                with closing(other), pytest.raises(link.ConnectionEnded):
                    await other.receive("") + await other.receive("") + await other.receive("")


async def test_a_denied_subscription_is_reported(site):
    async def deny(reader, writer):
        await reader.read(1000)
        writer.write(b"\x20\x03\0\0\0")
        while b"secret" not in await reader.read(1000):
            assert not reader.at_eof()
        writer.write(b"\x90\x05\0\x01\0\x87\x01")
        await reader.read()

    async with tcp_server(deny) as port:
        site.url = f"mqtt://127.0.0.1:{port}"
        async with site.running("secret") as connector:
            assert "secret (not authorized)" in site.activity.error
            assert [each.subject for each in (await connector.status()).refusals] == ["secret"]
            with pytest.raises(ConnectorError, match="denies the subscription to secret"):
                await connector.test()


@asynccontextmanager
async def scripted_link(connack, answer_to_ping):
    """Connect to a fake MQTT 5 broker that sends the same bytes after each ping."""

    async def serve(reader, writer):
        await reader.read(1000)
        writer.write(connack)
        with suppress(ConnectionError):
            while await reader.read(2) == b"\xc0\0":
                writer.write(answer_to_ping)

    async with tcp_server(serve) as port:
        with closing(await link.open_link(server_of(f"mqtt://127.0.0.1:{port}", "input"))) as connection:
            yield connection


async def test_a_message_that_arrives_together_with_a_disconnect_is_not_dropped():
    publish, shutting_down = b"\x30\x06\0\x01a\0ON", b"\xe0\x03\x8b\0\0"
    async with scripted_link(b"\x20\x03\0\0\0", publish + shutting_down) as connection:
        assert [each.payload for each in await connection.receive("")] == [b"ON"]
        with pytest.raises(ConnectionEnded, match="shutting down"):
            await connection.receive("")


async def test_a_quiet_broker_is_pinged_in_time_even_if_it_sets_a_long_keep_alive(monkeypatch):
    monkeypatch.setattr(link, "SILENCE_S", 0.03)
    keep_alive_300_s = b"\x20\x06\0\0\x03\x13\x01\x2c"
    async with scripted_link(keep_alive_300_s, b"\xd0\0") as connection:
        # The next ping was scheduled with the short SILENCE_S. Raise the value now, so that a slow machine does not
        # time out.
        monkeypatch.setattr(link, "SILENCE_S", waiting.TIMEOUT_S)
        for _ in range(2):
            assert await connection.receive("") == []


@pytest.mark.parametrize("end", ["close", "unread data"])
async def test_a_link_that_nobody_reads_is_not_watched(monkeypatch, end):
    async with scripted_link(b"\x20\x03\0\0\0", b"\xd0\0") as connection:
        await connection.receive("")
        with monkeypatch.context() as patch:
            patch.setattr(link, "SILENCE_S", 0.001)
            with pytest.raises(ResponseTimeout):
                await connection.receive("")
        descriptor = connection.client.socket().fileno()
        watched = asyncio.get_running_loop()._selector.get_map()
        assert descriptor in watched
        if end == "close":
            connection.close()
            assert descriptor not in watched, "the next socket with this descriptor would get no data"
        else:
            connection.ping()
            await eventually(lambda: descriptor not in watched)
            await connection.receive("")
            connection.ping()
            await connection.receive("")
            assert not connection.awaits_pong


@pytest.mark.slow
async def test_tls_trusts_a_private_authority(site, monkeypatch):
    authority, key, folder = make_ca("test"), make_key(), site.broker.directory
    (folder / "ca.pem").write_bytes(authority.certificate)
    (folder / "own.pem").write_bytes(
        sign(authority, make_request("n", key, ["127.0.0.1"]), "test", "n") + key
    )
    (port,) = free_ports(1)
    await asyncio.to_thread(
        site.broker.start, f"listener {port} 127.0.0.1", "certfile own.pem", "keyfile own.pem"
    )
    site.url = f"mqtts://127.0.0.1:{port}"
    async with site.running("a"):
        assert "not trusted" in site.activity.error
        monkeypatch.setenv("SSL_CERT_FILE", str(folder / "ca.pem"))
        await eventually(lambda: site.activity.state, equal_to("running"))
        await site.publish("a", "x" * 100_000)
        assert await site.values() == ["x" * 100_000]


async def send(site, url, streams, history=None):
    for stream_id, value in streams.items():
        await site.store.streams.append(stream_id, ANY_VERSION, [NewEvent("e", {"value": value})])
    events = (await site.store.streams.read_all(count=1000))[-len(streams) :]
    target = create_target(url, Origin("out", "main", history or site.store.history))
    try:
        await target.connect()
        return events, await target.send(events)
    finally:
        await target.close()


@pytest.mark.slow
@both_versions
async def test_an_output_publishes_events_which_only_other_stores_take_in(site):
    streams = {"a+b#\n": 0, "x/" * 250: 1} | {f"s{n}": n for n in range(50)}
    async with site.running("out/#") as connector:
        with site.broker.listening("out/#") as received:
            events, refused = await send(site, f"{site.url}/out/{{stream_id}}", streams)
            await eventually(lambda: len(received), equal_to(51))
        assert [*refused] == [events.pop(1).position]
        assert received[0][0] == "out/a%2Bb%23%0A"
        assert [json.loads(payload)["event_id"] for _, payload in received] == [
            each.event_id for each in events
        ]
        assert len(await site.values()) == len(streams)
        assert (await connector.status()).skipped == 51
        await send(site, f"{site.url}/out", {"z": 1}, history="other")
        await eventually(lambda: site.store.head == len(streams) + 3)


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["max_packet_size 1000", "message_size_limit 1000"])
async def test_an_output_refuses_only_the_event_that_is_too_large(site, setting):
    await asyncio.to_thread(site.broker.start, setting)
    events, refused = await send(site, site.url, {"a": 1, "b": "x" * 2000, "c": 3})
    assert [*refused] == [events[1].position]


@pytest.mark.slow
async def test_a_denied_publish_or_login_is_a_wrong_setup(site):
    (site.broker.directory / "acl").write_text("topic readwrite allowed/#\n")
    for setting, remedy in (
        ("acl_file acl", "shoal/a: not authorized"),
        ("allow_anonymous false", "password"),
    ):
        await asyncio.to_thread(site.broker.start, setting)
        with pytest.raises(WrongSetup, match=remedy):
            await send(site, site.url, {"a": 1})


@pytest.mark.slow
async def test_a_store_skips_the_notifications_of_its_own_alarms(tmp_path, broker):
    async with running_node(tmp_path) as node:
        other = await node.fresh()

        async def status(client):
            return (await client.call("GET", "/v1/inputs")).json["inputs"][0]["status"]

        async def reaches(client, field, value):
            await eventually(lambda: status(client), lambda found: found[field] == value)

        for client in (node, other):
            await client.call("PUT", "/v1/inputs/home", {"url": broker.url, "topics": ["#"]})
            await reaches(client, "state", "running")
        await set_alarm(node, "hot", HOT, f"{broker.url}/alarms")
        await node.call("POST", "/v1/alarms/hot/test")
        await reaches(other, "transferred", 1)
        await reaches(node, "skipped", 1)
        assert (await status(node))["transferred"] == 0
