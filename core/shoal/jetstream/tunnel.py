"""Ordered byte streams between two nodes, on top of NATS messages that may be lost.

A tunnel is an asyncio transport, so the HTTP server and client run on it unchanged. Each segment carries its offset in
the stream. Nothing is retransmitted: a gap or a long silence breaks the tunnel, as a reset breaks a TCP connection.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, Literal

import msgspec

WINDOW_BYTES: Final = 256 * 1024
"""How many bytes may be in flight before the receiver has read them."""
SILENT_TICKS: Final = 5
"""A tunnel breaks if nothing has arrived during this many calls of `tick`."""

Signal = Literal["data", "open http", "open commands", "close", "reset"]


class Segment(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A piece of a tunnel's byte stream.

    `read` is an acknowledgement: the number of bytes that this segment's sender has consumed from the other end.
    """

    tunnel: int
    signal: Signal
    offset: int = 0
    read: int = 0
    data: bytes = b""


class Tunnel(asyncio.Transport):
    """One end of a byte stream that is tunnelled between two nodes through NATS.

    The callback `send` transmits a segment, and returns False if the segment was dropped. The callback `ended` is
    called once, when the tunnel ends.
    """

    def __init__(
        self,
        number: int,
        protocol: asyncio.Protocol,
        *,
        send: Callable[[Segment], bool],
        ended: Callable[[], object],
        segment_bytes: int,
    ) -> None:
        super().__init__()
        self._number = number
        self._protocol = protocol
        self._send = send
        self._on_end = ended
        self._segment_bytes = segment_bytes
        self._unsent = bytearray()
        self._unread: deque[Segment] = deque()
        # These count bytes since the tunnel opened. Of those `_sent`, the peer has consumed `_acknowledged`. Of those
        # `_received`, this end has consumed `_read`, and has told the peer of `_reported`.
        self._sent = self._acknowledged = self._received = self._read = self._reported = 0
        self._silent_ticks = 0
        self._reading = True
        self._writing = True
        self._closing = self._closed_by_peer = self._ended = False
        self.responded = asyncio.Event()
        """Set when the other end has responded, or the tunnel has ended."""

    def begin(self, signal: Signal) -> None:
        """Send the tunnel's first message, which opens or accepts it. Then call the protocol's `connection_made`."""
        self._signal(signal)
        self._protocol.connection_made(self)

    def _signal(self, signal: Signal, data: bytes = b"") -> None:
        segment = Segment(self._number, signal, self._sent, self._read, data)
        self._sent = self._sent + len(data)
        self._reported = self._read
        if not self._send(segment):
            self.end(ConnectionResetError("NATS cannot be reached, or is overloaded"))

    def receive(self, segment: Segment) -> None:
        """Handle a segment from the other end."""
        if self._closed_by_peer:
            # The peer has closed the tunnel, and a late reset must not discard data that is still unread.
            return
        self._silent_ticks = 0
        self.responded.set()
        if segment.signal == "reset" or segment.offset != self._received:
            self.end(ConnectionResetError("the other node reset the connection, or NATS lost a message"))
            return
        self._received += len(segment.data)
        self._acknowledged = segment.read
        self._closed_by_peer = segment.signal == "close"
        if segment.data or self._closed_by_peer:
            self._unread.append(segment)
            self._deliver()
        self._flush()

    def tick(self) -> None:
        """Send a keepalive, from which the peer can also tell that earlier data was lost. Call once a second."""
        if self._closed_by_peer:
            return
        self._silent_ticks += 1
        if self._silent_ticks > SILENT_TICKS:
            self.end(ConnectionResetError("the other node does not respond"))
        else:
            self._signal("data")

    def end(self, error: Exception | None) -> None:
        """Close the tunnel at once, and notify both the remote node and the local asyncio protocol."""
        if not self._ended:
            self._closing = self._ended = True
            self._send(Segment(self._number, "close" if error is None else "reset", self._sent, self._read))
            self._unsent.clear()
            self._unread.clear()
            self.responded.set()
            self._on_end()
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, error)

    def _deliver(self) -> None:
        while self._unread and self._reading:
            segment = self._unread.popleft()
            self._read += len(segment.data)
            if segment.signal == "close":
                self.end(None)
            elif not self._closing:
                self._protocol.data_received(segment.data)
        # An empty segment acknowledges what was read, so that the sender need not wait for the next tick.
        if self._read - self._reported >= WINDOW_BYTES // 2 and not self._ended:
            self._signal("data")

    def _flush(self) -> None:
        while self._unsent and self._sent - self._acknowledged < WINDOW_BYTES:
            data = bytes(self._unsent[: self._segment_bytes])
            del self._unsent[: len(data)]
            self._signal("data", data)
        if self._closing and not self._unsent:
            self.end(None)
        elif self._writing and self._unsent:
            self._writing = False
            self._protocol.pause_writing()
        elif not (self._writing or self._unsent):
            self._writing = True
            self._protocol.resume_writing()

    # -- asyncio.Transport -----------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send `data`, or buffer it while the flow control window is full."""
        if not self._closing:
            self._unsent += data
            self._flush()

    def close(self) -> None:
        """Send the buffered data, and then end the tunnel."""
        self._closing = True
        self._flush()

    def abort(self) -> None:
        """End the tunnel, and discard the buffered data."""
        self.end(ConnectionAbortedError("the connection was aborted"))

    def is_closing(self) -> bool:
        """Whether the tunnel accepts no more data."""
        return self._closing

    def pause_reading(self) -> None:
        """Stop passing on received data. The sender pauses once its flow control window is full."""
        self._reading = False

    def resume_reading(self) -> None:
        """Deliver received data again."""
        self._reading = True
        asyncio.get_running_loop().call_soon(self._deliver)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the protocol."""
        self._protocol = protocol  # type: ignore[assignment]

    def get_write_buffer_size(self) -> int:
        """The number of unsent bytes that are waiting for space in the flow control window."""
        return len(self._unsent)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing. The limits are fixed: writing is paused as soon as any data has to be buffered."""
