"""Tests that the lab's proxies between nodes forward or hold back data, separately in each direction."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from shoal.base.address import split_address
from shoal_host.lab.network import Proxies
from shoal_host.lab.proxy import Direction, Proxy
from tests.support.fakes.tcp_server import tcp_server

TIMEOUT_S = 10
SHORT_S = 0.05
"""How long to wait for data that must not arrive."""


class Echo:
    """A server that echoes and records what it receives."""

    def __init__(self) -> None:
        self.got = b""
        self.accepted = 0
        self.grown = asyncio.Condition()

    async def handle(self, reader, writer) -> None:
        self.accepted += 1
        try:
            while data := await reader.read(65536):
                async with self.grown:
                    self.got += data
                    self.grown.notify_all()
                writer.write(data)
                await writer.drain()
        except OSError:
            pass
        finally:
            writer.close()

    async def has(self, data: bytes) -> None:
        async with asyncio.timeout(TIMEOUT_S), self.grown:
            await self.grown.wait_for(lambda: self.got.endswith(data))


class ProxiedEcho:
    """A proxy with an echo server behind it."""

    def __init__(self, echo: Echo, proxy: Proxy, out: Direction, back: Direction) -> None:
        self.echo, self.proxy, self.out, self.back = echo, proxy, out, back

    async def dial(self):
        return await asyncio.open_connection(*split_address(self.proxy.address))


@pytest.fixture
async def link():
    echo, out, back = Echo(), Direction(), Direction()
    async with tcp_server(echo.handle) as port:
        proxy = Proxy("127.0.0.1", port, out, back)
        await proxy.start()
        yield ProxiedEcho(echo, proxy, out, back)
        await proxy.close()


async def receive(reader, count) -> bytes:
    return await asyncio.wait_for(reader.readexactly(count), TIMEOUT_S)


async def silent(reader) -> bool:
    try:
        await asyncio.wait_for(reader.read(1), SHORT_S)
    except TimeoutError:
        return True
    return False


async def test_bytes_and_end_of_stream_are_forwarded_both_ways(link) -> None:
    reader, writer = await link.dial()
    big = bytes(range(256)) * 8192
    writer.write(big)
    assert await receive(reader, len(big)) == big
    writer.write_eof()
    assert await asyncio.wait_for(reader.read(), TIMEOUT_S) == b""
    writer.close()


async def test_a_cut_outwards_holds_what_is_sent_until_it_is_healed(link) -> None:
    reader, writer = await link.dial()
    writer.write(b"a")
    assert await receive(reader, 1) == b"a"
    link.out.cut()
    writer.write(b"b")
    assert await silent(reader)
    assert link.echo.got == b"a"
    link.out.heal()
    assert await receive(reader, 1) == b"b"
    writer.close()


async def test_a_cut_of_the_return_path_forwards_requests_and_holds_responses(link) -> None:
    reader, writer = await link.dial()
    writer.write(b"a")
    assert await receive(reader, 1) == b"a"
    link.back.cut()
    writer.write(b"b")
    await link.echo.has(b"b")
    assert await silent(reader)
    link.back.heal()
    assert await receive(reader, 1) == b"b"
    writer.close()


@pytest.mark.parametrize("direction", ["out", "back"])
async def test_no_connection_is_made_through_a_cut(link, direction) -> None:
    getattr(link, direction).cut()
    reader, writer = await link.dial()
    writer.write(b"a")
    assert await silent(reader)
    assert link.echo.accepted == 0
    getattr(link, direction).heal()
    assert await receive(reader, 1) == b"a"
    writer.close()


async def test_a_delay_is_added_each_way_and_keeps_the_order(link) -> None:
    reader, writer = await link.dial()
    link.out.delay_s = link.back.delay_s = 0.04
    started = time.monotonic()
    for number in range(20):
        writer.write(bytes([number]))
        await asyncio.sleep(0)
    assert await receive(reader, 20) == bytes(range(20))
    assert time.monotonic() - started >= 0.08
    link.out.heal()
    assert link.out.delay_s == 0
    writer.close()


async def test_chunks_are_delayed_concurrently_and_not_in_turn(link, monkeypatch) -> None:
    reader, writer = await link.dial()
    writer.write(b"ready")
    assert await receive(reader, 5) == b"ready"
    link.out.delay_s = 3_600
    for chunk in (b"a", b"b", b"c"):
        writer.write(chunk)
        assert await silent(reader)
    assert await silent(
        reader
    )  # By now the proxy has read the last chunk, however long this process was paused.
    an_hour_later = SimpleNamespace(monotonic=lambda: time.monotonic() + 3_600)
    monkeypatch.setattr("shoal_host.lab.proxy.time", an_hour_later)
    monkeypatch.setattr(asyncio.get_running_loop(), "time", an_hour_later.monotonic)
    assert await receive(reader, 3) == b"abc"
    writer.close()


async def test_a_held_connection_buffers_a_limited_amount(link) -> None:
    link.out.cut()
    reader, writer = await link.dial()
    writer.transport.set_write_buffer_limits(high=0)
    chunk = bytes(1 << 20)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            for _ in range(100):
                writer.write(chunk)
                await writer.drain()
    assert await silent(reader)
    writer.transport.abort()


async def test_connections_can_be_dropped_and_made_again(link) -> None:
    reader, writer = await link.dial()
    writer.write(b"a")
    assert await receive(reader, 1) == b"a"
    link.proxy.drop()
    with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
        await receive(reader, 1)
    writer.close()
    reader, writer = await link.dial()
    writer.write(b"b")
    assert await receive(reader, 1) == b"b"
    writer.close()


async def test_a_node_that_is_down_refuses_behind_the_proxy_too() -> None:
    async with tcp_server(Echo().handle) as port:
        pass
    proxy = Proxy("127.0.0.1", port, Direction(), Direction())
    await proxy.start()
    reader, writer = await asyncio.open_connection(*split_address(proxy.address))
    with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
        await receive(reader, 1)
    writer.close()
    await proxy.close()


@asynccontextmanager
async def three_nodes():
    """Three echo servers behind proxies, and a function that connects from one to another."""
    echoes = [Echo() for _ in range(3)]
    async with (
        tcp_server(echoes[0].handle) as a,
        tcp_server(echoes[1].handle) as b,
        tcp_server(echoes[2].handle) as c,
    ):
        peers = [f"127.0.0.1:{port}" for port in (a, b, c)]
        network = Proxies(peers)
        await network.start()

        async def dial(source, target):
            options = network.node_options(source)
            redirects = dict(option.split("=") for option in options[1::2])
            return await asyncio.open_connection(*split_address(redirects[peers[target]]))

        try:
            yield network, dial
        finally:
            await network.close()


async def test_each_node_gets_a_detour_to_each_other() -> None:
    async with three_nodes() as (network, _):
        for number in range(3):
            options = network.node_options(number)
            assert options[::2] == ["--dial"] * 2
            assert network.host(number) == "127.0.0.1"
        redirects = {text.split("=")[1] for number in range(3) for text in network.node_options(number)[1::2]}
        assert len(redirects) == 6


async def test_a_one_way_cut_is_one_way_whoever_dialled() -> None:
    async with three_nodes() as (network, dial):
        there_reader, there = await dial(0, 1)
        back_reader, back = await dial(1, 0)
        other_reader, other = await dial(0, 2)
        for reader, writer in ((there_reader, there), (back_reader, back), (other_reader, other)):
            writer.write(b"a")
            assert await receive(reader, 1) == b"a"
        await network.cut(0, 1)
        for writer in (there, back, other):
            writer.write(b"b")
        assert await receive(other_reader, 1) == b"b"
        assert await silent(there_reader)  # the request is held
        assert await silent(back_reader)  # the response is held
        await network.heal()
        assert await receive(there_reader, 1) == b"b"
        assert await receive(back_reader, 1) == b"b"
        for writer in (there, back, other):
            writer.close()


async def test_a_delay_slows_what_one_node_sends_and_nothing_else() -> None:
    async with three_nodes() as (network, dial):
        await network.delay(0, 60)
        for source, target, least_s in ((0, 1, 0.06), (1, 0, 0.06)):
            reader, writer = await dial(source, target)
            started = time.monotonic()
            writer.write(b"a")
            assert await receive(reader, 1) == b"a"
            assert time.monotonic() - started >= least_s
            writer.close()
        slow = {pair for pair, direction in network._directions.items() if direction.delay_s}
        assert slow == {(0, 1), (0, 2)}
