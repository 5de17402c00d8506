"""The peer transport over real TLS on loopback: messages, broken connections and admission."""

from __future__ import annotations

import asyncio
import errno
import logging
import random
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec import structs

from shoal.peers import acceptor
from shoal.peers.frames import encode, pack, unpack
from shoal.peers.hello import PeerSeen, ProcessInstance
from tests.support.fixtures.peers import Node, Note, PeerNetwork, peer_network
from tests.support.waiting import containing, equal_to, eventually


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[PeerNetwork]:
    async with peer_network(tmp_path) as made:
        yield made


async def test_messages_arrive_in_order_and_unchanged(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    await eventually(lambda: one.transport.send("two", pack(Note("first", b"\x00\xff")), bulk=True))
    for number in range(100):
        assert one.transport.send("two", pack(Note(str(number), bytes(5000))))
    await eventually(lambda: len(two.received), equal_to(101))
    notes = [unpack(value, Note) for node_id, value in two.received if node_id == "one"]
    assert Note("first", b"\x00\xff") in notes
    assert [note.text for note in notes if note.text != "first"] == [str(number) for number in range(100)]
    assert one.received == []


async def test_messages_of_one_loop_iteration_are_sent_in_one_write(
    cluster: PeerNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, _ = await cluster.pair()
    control = one.transport._diallers["two"].control
    assert control is not None
    assert control._transport is not None
    writes: list[bytes] = []
    monkeypatch.setattr(control._transport, "write", writes.append)
    for number in range(5):
        one.transport.send("two", number)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert len(writes) == 1


async def test_messages_beyond_the_queue_limit_are_dropped(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    sent = [one.transport.send("two", random_bytes(1024 * 1024)) for _ in range(20)]
    assert sent == [True] * 8 + [False] * 12
    await eventually(lambda: len(two.received), equal_to(8))
    assert one.transport.send("two", "again")
    await eventually(lambda: two.received[-1], equal_to(("one", "again")))


@pytest.mark.slow
async def test_a_large_message_arrives(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    large = random_bytes(20 * 1024 * 1024)
    assert one.transport.send("two", large)
    await eventually(lambda: two.received == [("one", large)])


async def test_nothing_is_sent_to_a_peer_without_a_connection(cluster: PeerNetwork) -> None:
    one = await cluster.node("one")
    assert not one.transport.send("two", "hello")
    assert not one.transport.connected("two")
    assert one.transport.rtt_ms("two") is None


async def test_round_trips_are_measured(cluster: PeerNetwork) -> None:
    one, _ = await cluster.pair()
    await one.tick()
    await eventually(lambda: one.transport._diallers["two"]._round_trips._sent_ms is not None)
    one.clock.advance(7)
    await eventually(lambda: one.transport.rtt_ms("two") is not None)
    assert one.transport.rtt_ms("two") == 7


async def test_a_peer_that_reconnects_is_not_reported_as_lost(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    await one.tick()
    first = one.transport._diallers["two"].control
    assert first is not None
    for link in list(two.transport._links):
        link.end()
    await eventually(lambda: not first.ready)
    await eventually(lambda: one.transport.connected("two"))
    assert one.lost == []
    # The peer is not reported as lost, but the broken connection is reported, because messages in flight may have been
    # dropped.
    assert "two" in one.broken


async def test_a_stopped_peer_is_reported_immediately(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    await one.tick()
    await two.transport.close()
    await eventually(lambda: one.lost, equal_to(["two"]))
    assert not one.transport.connected("two")
    for _ in range(3):
        await eventually(lambda: len(one.sleeps.waiting), equal_to(3))
        one.retry()
    await eventually(lambda: len(one.sleeps.waiting), equal_to(3))
    assert one.lost == ["two"]


async def test_retry_delays_grow_and_have_jitter(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    await two.transport.close()
    pauses = []
    for _ in range(8):
        await eventually(lambda: len(one.sleeps.waiting), equal_to(3))
        pauses.append(one.retry()[0])
    assert 0.025 <= pauses[0] <= 0.05
    assert all(1 <= pause <= 2 for pause in pauses[-2:])
    assert pauses[-1] != pauses[-2]


async def test_a_peer_that_comes_back_and_connects_is_dialled_at_once(cluster: PeerNetwork) -> None:
    """Otherwise a restarted node would not hear from the leader until the leader's reconnect delay had passed."""
    one, two = await cluster.pair()
    await two.transport.close()
    again = await cluster.node("two", two.identity)
    one.dial(again)
    await eventually(lambda: len(one.sleeps.waiting), equal_to(3))  # Both connections are waiting to retry.
    again.admit(one)
    again.dial(one)
    await eventually(lambda: one.transport.connected("two"))


async def test_a_briefly_silent_peer_counts_as_unresponsive_until_its_next_pong(cluster: PeerNetwork) -> None:
    one, _ = await cluster.pair()
    await eventually(lambda: sum(link.ready for link in one.transport._links), equal_to(2))
    one.clock.advance(1_200)
    assert one.transport.responds("two")
    one.clock.advance(100)
    assert not one.transport.responds("two")
    assert one.transport.connected("two")
    # The failed `responds` call above has already sent a ping.
    await eventually(lambda: one.transport.responds("two"))


async def test_a_silent_peer_is_dropped_and_dialled_again(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    control = one.transport._diallers["two"].control
    assert control is not None
    for link in two.transport._links:
        assert link._transport is not None
        link._transport.pause_reading()  # Simulate a suspended process.
    await one.tick(6)
    await eventually(control.ended.done)
    await eventually(lambda: one.transport.connected("two"))
    assert one.lost == []


async def test_a_message_may_take_longer_than_the_silence_timeout(cluster: PeerNetwork) -> None:
    """A large event on a slow network delays the pings queued behind it, but must not make the link time out."""
    one, two = await cluster.pair()
    await eventually(lambda: one.transport._diallers["two"].bulk)
    bulk = one.transport._diallers["two"].bulk
    assert bulk is not None
    assert bulk._transport is not None
    frame = encode("a large event")
    bulk._transport.write(frame[:1])
    await eventually(lambda: any(link._decoder.unfinished for link in two.transport._links))
    (receiving,) = (link for link in two.transport._links if link._decoder.unfinished)
    for place in range(1, 10):
        bulk._transport.write(frame[place : place + 1])
        await eventually(lambda: receiving.silent_ticks, equal_to(0))
        receiving.tick()
        bulk.tick()
        await eventually(lambda: bulk.silent_ticks, equal_to(0))
    bulk._transport.write(frame[10:])
    await eventually(lambda: two.received, equal_to([("one", "a large event")]))


async def test_a_caller_that_goes_silent_is_dropped(cluster: PeerNetwork) -> None:
    _, two = await cluster.pair()
    await eventually(lambda: len([link for link in two.transport._links if link.ready]), equal_to(2))
    links = list(two.transport._links)
    await two.tick(6)
    await eventually(lambda: all(link.ended.done() for link in links))


async def test_active_connections_stay_open(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    control = one.transport._diallers["two"].control
    assert control is not None
    for _ in range(12):
        before = one.transport.rtt_ms("two"), len(one.transport._diallers["two"]._round_trips._samples_ms)
        await one.tick()
        await eventually(
            lambda before=before: len(one.transport._diallers["two"]._round_trips._samples_ms) > before[1]
        )
        await two.tick()
    assert control.ready


async def test_a_peer_that_is_no_longer_dialled_is_disconnected(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    one.transport.dial({})
    await eventually(lambda: not two.transport._links)
    assert not one.transport.connected("two")


async def test_a_node_that_moved_is_found_at_its_new_address(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    await one.tick()
    await two.transport.close()
    await eventually(lambda: one.lost, equal_to(["two"]))
    moved = await cluster.node("two", two.identity)
    moved.admit(one)
    one.dial(moved)
    await one.until_connected("two")


async def test_a_probe_identifies_the_peer_and_disconnects(cluster: PeerNetwork) -> None:
    one, two = await cluster.node("one"), await cluster.node("two")
    one.transport.probe([two.address, two.address, one.address])
    await eventually(lambda: one.seen and two.seen)
    assert [(peer.hello.node_id, peer.address) for peer in one.seen] == [("two", two.address)]
    assert [peer.key_hash for peer in two.seen] == [one.identity.key_hash]
    await eventually(lambda: not one.transport._links | two.transport._links and not one.transport._probing)
    one.transport.probe([two.address])
    assert not one.transport._probing
    one.clock.advance(1000)
    one.transport.probe([two.address])
    await eventually(lambda: len(one.seen), equal_to(2))


async def test_at_most_eight_addresses_are_probed_at_a_time(cluster: PeerNetwork) -> None:
    one = await cluster.node("one")
    one.transport.probe([f"127.0.0.1:{port}" for port in range(1, 2000)])
    assert len(one.transport._probing) == 8


async def test_unreachable_addresses_do_not_starve_the_others(cluster: PeerNetwork) -> None:
    """Probing finds a peer even if its address is listed after many unreachable addresses."""
    one, two = await cluster.node("one"), await cluster.node("two")
    addresses = [f"127.0.0.1:{port}" for port in range(1, 20)] + [two.address]
    for _ in range(3):
        one.transport.probe(addresses)
        await eventually(lambda: not one.transport._probing or one.seen)
        one.clock.advance(1000)
    await eventually(lambda: [peer.address for peer in one.seen] == [two.address])


async def test_an_unexpected_node_at_an_address_is_not_connected(
    cluster: PeerNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await cluster.node("one"), await cluster.node("two")
    one.admit(two)
    two.admit(one)
    with caplog.at_level(logging.WARNING, "shoal.transport"):
        one.transport.dial({"three": (two.address,)})
        await eventually(lambda: caplog.text, containing("three was expected"))
    assert not one.transport.connected("three")


async def test_a_node_distinguishes_its_clone_from_itself(cluster: PeerNetwork) -> None:
    duplicates: list[PeerSeen] = []
    one = await cluster.node("one", duplicate=duplicates.append)
    clone = await cluster.node("one", one.identity)
    clone.hello_message = structs.replace(one.hello_message, process=ProcessInstance(b"of the clone"))
    one.transport.probe([one.address, clone.address])
    await eventually(lambda: duplicates)
    await eventually(lambda: not one.transport._probing)
    assert [seen.reached for seen in duplicates if seen.reached] == [clone.address]
    assert one.seen == []


async def test_a_new_key_is_used_for_new_connections_and_drops_no_old_ones(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    control = one.transport._diallers["two"].control
    assert control is not None
    renewed = await asyncio.to_thread(cluster.identity, "one", "one-renewed")
    assert renewed.key_hash != one.identity.key_hash
    one.transport.reload(renewed)
    assert one.transport.send("two", "still the old connection")
    await eventually(lambda: len(two.received), equal_to(1))
    assert control.ready
    two.key_hashes["one"] = {renewed.key_hash}  # Apply the configuration change.
    two.transport.recheck()
    await eventually(control.ended.done)
    await one.until_connected("two")
    assert two.seen[-1].key_hash == renewed.key_hash


async def test_an_http_connection_is_passed_to_the_http_server(cluster: PeerNetwork) -> None:
    two = await cluster.node("two", http=Echo)
    one = await cluster.node("one")
    # Node two refuses HTTP, because node one has not yet connected as a peer.
    assert await http_response(one, two) == b""
    await cluster.join(one, two)
    assert await http_response(one, two) == b"GET /"
    two.members.clear()
    assert await http_response(one, two) == b""


async def test_http_of_a_removed_node_is_closed(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair(http=Echo)
    reader, writer = await open_http(one, two)
    writer.write(b"GET /")
    assert await reader.read(5) == b"GET /"
    two.members.clear()
    two.transport.recheck()
    assert await reader.read() == b""
    writer.close()
    await two.tick()
    await eventually(lambda: all(not link.switched_protocol for link in two.transport._links))


async def test_closing_an_http_connection_twice_is_harmless(cluster: PeerNetwork) -> None:
    """The aiohttp library closes a connection twice, so this test does too.

    The second close makes asyncio discard its TLS state, and later calls on the transport fail.
    """
    one, two = await cluster.pair(http=Impatient)
    reader, writer = await open_http(one, two)
    writer.write(b"GET /")
    await eventually(
        lambda: any(link.switched_protocol and link._transport._closed for link in two.transport._links)
    )
    two.transport.recheck()
    await two.tick()
    await eventually(lambda: all(not link.switched_protocol for link in two.transport._links))
    writer.transport.abort()
    del reader


class Impatient(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.close()
        self.transport.close()


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)
        if data == b"GET /":
            return
        self.transport.close()


async def open_http(one: Node, two: Node) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = two.address.split(":")
    tls = one.transport.identity.http
    return await asyncio.open_connection(host, int(port), ssl=tls, server_hostname="")


async def http_response(one: Node, two: Node) -> bytes:
    reader, writer = await open_http(one, two)
    try:
        writer.write(b"GET /")
        return await reader.read(5)
    except ConnectionError:
        return b""
    finally:
        writer.close()


def random_bytes(count: int) -> bytes:
    """Bytes that LZ4 cannot compress."""
    return random.Random(1).randbytes(count)


async def test_a_failed_accept_is_retried(
    cluster: PeerNetwork, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await cluster.node("one"), await cluster.node("two")

    def no_file(_: socket.socket) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch, caplog.at_level(logging.WARNING, "shoal.transport"):
        patch.setattr(socket.socket, "accept", no_file)
        one.transport.probe([two.address])
        await eventually(lambda: any(seconds == acceptor.PAUSE_S for seconds, _ in two.sleeps.waiting))
    assert "Too many open files" in caplog.text
    assert two.seen == []
    two.retry()
    await eventually(lambda: two.seen and one.seen)


async def test_a_connection_that_completes_after_closing_is_ended(cluster: PeerNetwork) -> None:
    """If a connection outlived its closed transport, it would keep responding to pings.

    Once the node had restarted, its peer would then see two nodes with the same identity.
    """
    one, two = await cluster.pair()
    await one.transport.close()
    link = await one.transport._connect(two.address, "two")
    await asyncio.wait_for(link.ended, 5)
    assert not link.was_ready


async def test_closing_does_not_wait_for_an_event_loop_that_never_reports_the_end_of_a_connection(tmp_path):
    async with peer_network(tmp_path) as network:
        one, two = await network.pair()
        stray = await one.transport._connect(two.address, "two")
        stray._transport.set_protocol(asyncio.Protocol())  # the event loop now reports to another protocol
        async with asyncio.timeout(5):
            await one.transport.close()
        assert stray.ended.done()
