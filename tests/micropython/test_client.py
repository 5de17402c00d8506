"""Tests the MicroPython client against nodes that refuse requests, forge responses or stay silent.

All sockets are on loopback.
"""

import asyncio
import json
import socket
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from random import Random

import pytest

from shoal_mp.device import Device
from tests.support.fakes.scripted_device_node import KEY, configure, http, mac, scripted_node
from tests.support.fixtures.micropython import call, needs_micropython

GROUP = "239.255.77.77"
IP_PKTINFO = 8


@pytest.fixture
async def node():
    async with scripted_node() as node:
        yield node


@pytest.fixture
async def start(tmp_path, node):
    with ExitStack() as devices:
        yield lambda **settings: devices.enter_context(
            closing(Device(configure(tmp_path, **{"urls": [node.url], **settings})))
        )


@asynccontextmanager
async def running(device):
    task = asyncio.create_task(device.run())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def arrival(node, count):
    async with asyncio.timeout(4):  # expires before the device's next periodic sync
        while len(node.payloads) < count:
            node.stored.clear()
            await node.stored.wait()


@contextmanager
def responder(responses):
    """Run a fake node that answers discovery probes, and yield the settings that a device needs to find it.

    `responses` takes a probe's authentication code and destination address, and returns the replies.
    """
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        udp.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        udp.bind(("", 0))
        membership = socket.inet_aton(GROUP) + socket.inet_aton("127.0.0.1")
        udp.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)

        def reply():
            probe, [(_, _, info)], _, sender = udp.recvmsg(256, 64)
            for response in responses(probe[-32:], socket.inet_ntoa(info[8:])):
                udp.sendto(response, sender)

        asyncio.get_running_loop().add_reader(udp, reply)
        try:
            yield {"interface": "127.0.0.1", "port": udp.getsockname()[1]}
        finally:
            asyncio.get_running_loop().remove_reader(udp)


def announce(url, signature, key=KEY):
    return b"EVR1" + url.encode() + mac(key, signature, b"EVR1", url.encode())


def damaged(response, random):
    """Return a damaged copy of the response, which is no longer authentic."""
    at = random.randrange(1, 49)
    return random.choice(
        [
            response[:-at] + bytes([response[-at] ^ 1 << random.randrange(8)]) + response[-at:][1:],
            response[: random.randrange(len(response))],
            random.randbytes(random.randrange(40)) + b"\r\n\r\n",
            http(200, random.randbytes(random.randrange(100))),
            http(random.choice([200, 503]), b"x" * 70_000, b"Retry-After: %s\r\n" % random.randbytes(3)),
            http(200, headers=b"Content-Length: %s\r\n" % random.choice([b"-1", b"9" * 500, b"\xb2"])),
            b"HTTP/1.1 200 OK\r\n" + b"x" * 70_000,
        ]
    )


async def test_an_urgent_event_is_sent_at_once_with_the_time_of_the_node(start, node):
    device = start()
    assert device.status()["pending"] == 1
    assert await device.flush()
    assert device.status()["pending"] == 0
    async with running(device):
        for count in (2, 3):
            device.emit("alarm", count, urgent=True)
            await arrival(node, count)
    assert node.payloads[-1][1] == 1
    assert 0 <= int.from_bytes(node.payloads[-1][6:14], "little") - 1_800_000_000_000 < 10_000


async def test_events_dropped_during_a_request_leave_an_exact_gap(start, node):
    device = start(log={"segment_bytes": 256, "segments": 2})

    def emit_meanwhile(response):
        if node.requests == ["hello", "events"]:
            for n in range(100):
                device.emit("reading", n)
        return response

    node.alter = emit_meanwhile
    assert await asyncio.gather(device.flush(), device.flush()) == [True, True]
    assert await device.flush()
    [(last, _)] = node.marks.values()
    missing = last - len(node.payloads)
    assert node.data("reading")[-1] == 99
    assert 100 - len(node.data("reading")) == missing > 0


async def test_a_lost_acknowledgement_costs_only_a_new_connection(start, node):
    device = start(timeout_s=0.5)
    assert await device.flush()
    device.emit("reading", 1)
    node.alter = lambda response: None if node.requests[-1] == "events" else response
    assert await device.flush()
    assert node.requests == ["hello", "events", "events", "hello"]


async def test_a_replayed_response_is_refused(start, node):
    responses = []
    node.alter = lambda response: responses.append(response) or responses[0]
    device = start()
    assert not await device.flush()
    assert not await device.flush()
    assert "not authentic" in device.status()["error"]
    assert node.requests == ["hello", "events", "hello"]


@pytest.mark.slow
async def test_fuzzed_responses_change_nothing(start, node):
    random = Random(1)
    node.alter = lambda response: damaged(response, random)
    device = start()
    for _ in range(150):
        assert not await device.flush()
    assert set(node.requests) == {"hello"}


@pytest.mark.slow
@needs_micropython
async def test_micropython_survives_fuzzed_responses_and_timeouts(tmp_path, node):
    random = Random(2)

    def alter(response):
        if node.connections == 1:
            return None
        return damaged(response, random) if node.connections <= 150 else response

    node.alter = alter
    configure(tmp_path, urls=[node.url], timeout_s=0.5)
    errors = await asyncio.to_thread(call, "sender", "kinds_of_errors", cwd=tmp_path)
    assert {"OSError", "TimeoutError", "ValueError"} <= set(errors)
    assert node.requests.index("events") > 150


@pytest.mark.parametrize(
    "response", [http(200, bytes(3000)), http(200, headers=b"A: b\r\n" * 500)], ids=["body", "head"]
)
async def test_a_long_response_is_not_read_to_its_end(start, node, response):
    node.alter = lambda _: response
    device = start()
    assert not await device.flush()
    assert "too long" in device.status()["error"]


async def test_a_node_that_never_moves_its_mark_ends_the_attempt(start, node):
    node._store = lambda *_: None
    assert not await start().flush()
    assert node.requests == ["hello", "events", "events"]


async def test_the_last_good_node_is_tried_first_after_a_restart(start, node, tmp_path):
    async with scripted_node() as busy:
        busy.alter = lambda _: http(503)
        assert await start(urls=["no url", busy.url, node.url]).flush()
        with closing(Device(str(tmp_path / "dev.json"))) as restarted:
            assert await restarted.flush()
    assert busy.requests == ["hello"]


@pytest.mark.parametrize(
    ("status", "header", "least_s"), [(429, b"40", 40), (503, b"999999", 300), (503, b"tomorrow", 1)]
)
async def test_backoff_doubles_with_jitter_and_respects_retry_after(
    start, node, monkeypatch, status, header, least_s
):
    device, times = start(timeout_s=1000), []
    now_s = skip_waits(monkeypatch)
    node.alter = lambda _: times.append(now_s()) or http(status, headers=b"Retry-After: %s\r\n" % header)
    async with running(device):
        await asyncio.sleep(11 * (least_s + 102))
    shares = [(times[n + 1] - times[n] - least_s) / min(2**n, 300) for n in range(11)]
    assert all(0.499 < share <= 1 for share in shares)
    assert max(shares) - min(shares) > 0.05


async def test_urgent_events_respect_retry_after(start, node, monkeypatch):
    device = start()
    skip_waits(monkeypatch)
    node.alter = lambda _: http(429, headers=b"Retry-After: 30\r\n")
    async with running(device):
        for _ in range(45):
            device.emit("alarm", 0, urgent=True)
            await asyncio.sleep(1)
    assert node.requests == ["hello", "hello"]


async def test_run_syncs_after_5_seconds_while_a_node_is_silent(start, node, monkeypatch):
    device = start()
    skip_waits(monkeypatch)
    node.alter = lambda _: None
    async with running(device):
        device.emit("reading", 1)
        await asyncio.sleep(4.9)
        assert device.log.last == 1
        await asyncio.sleep(0.2)
        assert device.log.last == 2


def skip_waits(monkeypatch):
    """Make the loop's clock jump to the next timer whenever no socket is ready. Returns the clock."""
    loop = asyncio.get_running_loop()
    select, now_s = loop._selector.select, 0.0

    def jump(timeout_s):
        nonlocal now_s
        ready = select(0 if timeout_s == 0 else 0.001)
        now_s += 0 if ready else timeout_s or 0
        return ready

    monkeypatch.setattr(loop._selector, "select", jump)
    monkeypatch.setattr(loop, "time", lambda: now_s)
    return loop.time


async def test_spoofed_and_replayed_discovery_responses_are_ignored(start, node):
    async with scripted_node() as impostor:

        def responses(signature, _):
            forged, replayed = announce(impostor.url, signature, b"other"), announce(impostor.url, bytes(32))
            return [b"", b"EVR1" + bytes(2000), forged, replayed, announce(node.url, signature)]

        with responder(responses) as discovery:
            assert await start(urls=[], discovery=discovery).flush()
    assert impostor.connections == 0


@needs_micropython
async def test_broadcast_follows_multicast_on_the_configured_interface(tmp_path, node):
    destinations = []

    def responses(signature, destination):
        destinations.append(destination)
        return [] if destination == GROUP else [announce(node.url, signature)]

    with responder(responses) as discovery:
        configure(tmp_path, discovery=discovery)
        await asyncio.to_thread(call, "sender", "send", 1, cwd=tmp_path)
    assert destinations == [GROUP, "255.255.255.255"]
    assert node.data("reading") == [1]


async def test_a_key_that_cannot_be_saved_is_not_used(start, node, tmp_path):
    node.extra = json.dumps({"rotate": "00" * 16, "offer": 7}).encode()
    (tmp_path / ".tmp").mkdir()
    device = start()
    assert await device.flush()
    assert "IsADirectory" in device.status()["flash_error"]
    assert device.offer == 7


async def test_fetch_returns_a_piece_or_raises(start, node):
    node.extra = bytes(1024)
    device = start()
    assert await device.fetch(7, "app.mpy", 0) == node.extra
    node.alter = lambda _: http(404)
    with pytest.raises(OSError, match="HTTP 404"):
        await device.fetch(7, "app.mpy", 1024)


async def test_the_mark_is_requested_even_if_fetch_opened_the_connection(start, node):
    device = start()
    await device.fetch(7, "", 0)
    assert await device.flush()
    assert node.requests == ["file", "hello", "events"]


async def test_a_device_with_a_certificate_authority_never_uses_http(start, node):
    assert not await start(ca="AAAA").flush()
    assert node.connections == 0
