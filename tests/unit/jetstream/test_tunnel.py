"""Tests that a tunnel delivers bytes in order or breaks, and buffers at most its window for a slow reader."""

from __future__ import annotations

import asyncio
from collections import deque
from random import Random

import pytest

pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")

from shoal.jetstream.forwarding import CommandReceiver
from shoal.jetstream.tunnel import SILENT_TICKS, WINDOW_BYTES, Segment, Tunnel

SEGMENT_BYTES = 10_000


class End(asyncio.Protocol):
    """One end of a tunnel, whose segments wait in `wire` until the test delivers them."""

    def __init__(self) -> None:
        self.wire: deque[Segment] = deque()
        self.received = bytearray()
        self.lost: list[Exception | None] = []
        self.paused = False
        self.tunnel = Tunnel(1, self, send=self._send, ended=lambda: None, segment_bytes=SEGMENT_BYTES)

    def _send(self, segment: Segment) -> bool:
        self.wire.append(segment)
        return True

    def data_received(self, data):
        self.received += data

    def connection_lost(self, exc):
        self.lost.append(exc)

    def pause_writing(self):
        self.paused = True

    def resume_writing(self):
        self.paused = False


async def exchange(one: End, other: End) -> None:
    await asyncio.sleep(0)
    while one.wire or other.wire:
        for sender, receiver in ((one, other), (other, one)):
            if sender.wire:
                receiver.tunnel.receive(sender.wire.popleft())
    await asyncio.sleep(0)


async def test_a_slow_reader_pauses_the_writer_and_still_gets_everything_before_the_close():
    writer, reader, sent = End(), End(), Random(1).randbytes(5 * WINDOW_BYTES)
    reader.tunnel.pause_reading()
    writer.tunnel.write(sent)
    await exchange(writer, reader)
    assert writer.paused
    assert writer.tunnel.get_write_buffer_size() > len(sent) - WINDOW_BYTES - SEGMENT_BYTES
    writer.tunnel.close()
    reader.tunnel.resume_reading()
    await exchange(writer, reader)
    assert (reader.received, reader.lost, writer.lost) == (sent, [None], [None])


async def test_unread_data_outlives_the_other_end():
    writer, reader = End(), End()
    reader.tunnel.pause_reading()
    writer.tunnel.write(b"last words")
    writer.tunnel.close()
    await exchange(writer, reader)
    for _ in range(2 * SILENT_TICKS):
        reader.tunnel.tick()
    reader.tunnel.receive(Segment(1, "reset"))
    reader.tunnel.resume_reading()
    await asyncio.sleep(0)
    assert reader.received == b"last words"


@pytest.mark.parametrize("lost", range(3))
async def test_a_lost_segment_breaks_both_ends_and_nothing_after_it_is_delivered(lost):
    writer, reader, sent = End(), End(), Random(lost).randbytes(3 * SEGMENT_BYTES)
    writer.tunnel.write(sent)
    del writer.wire[lost]
    writer.tunnel.tick()
    await exchange(writer, reader)
    assert reader.received == sent[: lost * SEGMENT_BYTES]
    assert [type(error) for error in (*writer.lost, *reader.lost)] == [ConnectionResetError] * 2


async def test_an_idle_tunnel_stays_open_and_a_silent_one_breaks():
    one, other = End(), End()
    for _ in range(2 * SILENT_TICKS):
        one.tunnel.tick()
        other.tunnel.tick()
        await exchange(one, other)
    assert not one.tunnel.is_closing()
    for _ in range(SILENT_TICKS + 1):
        one.tunnel.tick()
    assert one.tunnel.is_closing()


async def test_arbitrary_bytes_in_place_of_a_command_end_the_tunnel():
    random = Random(2)
    for _ in range(200):
        receiver, tunnel, frame = CommandReceiver(None), End().tunnel, random.randbytes(random.randrange(40))
        receiver.connection_made(tunnel)
        receiver.data_received(len(frame).to_bytes(4) + frame)
        assert tunnel.is_closing()
