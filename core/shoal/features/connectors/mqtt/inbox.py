"""Holds the received messages of an MQTT input, and decides when they are stored together."""

# Messages are gathered into batches, because fewer writes spare the card. But a message is acknowledged only when it is
# stored, and a broker sends only so many unacknowledged messages, its *window*. Once the window is full, waiting longer
# would only fill the broker's queue, so the batch is stored at once.
#
# Suppose that the window is 5. The broker stops after 5 messages, and sends the next 5 as soon as those are
# acknowledged. Such a prompt *refill* shows that it was holding messages back. After `_REFILLS` in a row, the most
# messages that were ever in flight are taken as the window.

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from shoal.features.connectors.mqtt.packets import Message
from shoal.outbound.mqtt import RECEIVE_MAXIMUM

BATCH_BYTES: Final = 1 << 20
USUAL_WINDOW: Final = 20
"""How many unacknowledged messages Mosquitto sends by default. Larger batches would spare the disk little more."""

_MESSAGE_OVERHEAD: Final = 200
_REFILLS: Final = 3
"""After this many refills in a row, the broker's window is taken to be known."""


class Window:
    """Estimates how many unacknowledged messages a broker sends, which no version of MQTT tells a client."""

    def __init__(self) -> None:
        # `_most` is the highest `_in_flight` so far. `_acknowledged` is the size of the last acknowledged batch, and
        # `_responses` counts the messages that came in response to it. `_refills` counts the refills in a row.
        self._in_flight = self._most = self._acknowledged = self._responses = self._refills = 0
        self._known = False

    @property
    def is_full(self) -> bool:
        """Whether the broker may be holding messages back until it gets acknowledgements."""
        size = min(self._most, USUAL_WINDOW) if self._known else USUAL_WINDOW
        return self._in_flight >= size or self._is_refilled

    @property
    def _is_refilled(self) -> bool:
        """Whether the broker has responded to the last acknowledgements with more than half as many new messages."""
        return 0 < self._acknowledged < 2 * self._responses

    def received(self, count: int, *, in_response: bool) -> None:
        """Count messages of QoS 1. `in_response` says that they came within a round trip after `acknowledged`."""
        self._in_flight += count
        self._responses += count if in_response else 0
        if self._in_flight > self._most:
            self._most = self._in_flight
            self._known = False
            self._refills = 0

    def acknowledged(self, count: int) -> None:
        """Count the acknowledgements of one batch."""
        if count:
            self._refills = self._refills + 1 if self._is_refilled else 0
            self._known = self._known or self._refills >= _REFILLS
            self._in_flight = self._in_flight - count
            self._acknowledged = count
            self._responses = 0


class Inbox:
    """The queue between the task that reads a connection and the task that stores its messages.

    A batch is due `gather_ms` after its first message arrived, or as soon as it is full.
    """

    def __init__(self, gather_ms: int) -> None:
        self._gather_s = gather_ms / 1000
        self._loop = asyncio.get_running_loop()
        self._window = Window()
        self._waiting: list[Message] = []
        self._taken: list[Message] = []
        # These belong to the messages of QoS 1 that are not acknowledged yet. A message of QoS 0 has the id 0.
        self._packet_ids: set[int] = set()
        self._bytes = 0
        self._due_at = 0.0
        self._closed = False
        self._changed = asyncio.Event()

    @property
    def unstored(self) -> list[Message]:
        """The messages that are not known to be stored."""
        return [*self._taken, *self._waiting]

    async def put(self, messages: Sequence[Message], *, in_response: bool = False) -> None:
        """Add messages, and then wait if the inbox is full. `in_response` is as in `Window.received`."""
        if not self._waiting:
            self._due_at = self._loop.time() + self._gather_s
        before = len(self._packet_ids)
        for message in messages:
            # With MQTT 3.1.1, a broker may repeat a message whose acknowledgement takes long.
            if not (message.dup and message.packet_id in self._packet_ids):
                self._waiting.append(message)
                self._bytes += len(message.payload) + _MESSAGE_OVERHEAD
                if message.packet_id:
                    self._packet_ids.add(message.packet_id)
        self._window.received(len(self._packet_ids) - before, in_response=in_response)
        self._changed.set()
        if self._bytes > BATCH_BYTES:
            await self.drained()

    async def take(self) -> list[Message]:
        """Wait until a batch is due, and return it. It is empty if the inbox is closed and has no more messages."""
        while not self._is_due() and not self._closed:
            if not self._waiting:
                await self._change()
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._due_at):
                    await self._change()
        self._taken = self._waiting[:RECEIVE_MAXIMUM]
        self._waiting = self._waiting[RECEIVE_MAXIMUM:]
        self._bytes -= sum(len(each.payload) + _MESSAGE_OVERHEAD for each in self._taken)
        self._due_at = 0.0  # What did not fit into the batch follows at once.
        return self._taken

    def done(self) -> None:
        """Record that the batch from `take` is stored and acknowledged."""
        before = len(self._packet_ids)
        self._packet_ids.difference_update(each.packet_id for each in self._taken)
        self._window.acknowledged(before - len(self._packet_ids))
        self._taken = []
        self._changed.set()

    async def drained(self) -> None:
        """Make the waiting messages due, and wait until they are stored."""
        self._due_at = 0.0
        self._changed.set()
        await self.settled()

    async def settled(self) -> None:
        """Wait until the messages that are due are stored."""
        while self._taken or self._is_due():
            await self._change()

    def drop_repeatable(self) -> None:
        """Forget the waiting messages of QoS 1, which the broker repeats on the next connection. Call `close` next."""
        self._waiting = [each for each in self._waiting if not each.packet_id]

    def close(self) -> None:
        """Make the waiting messages due, because no more will come."""
        self._closed = True
        self._changed.set()

    def _is_due(self) -> bool:
        is_full = self._window.is_full or len(self._waiting) >= RECEIVE_MAXIMUM
        return bool(self._waiting) and (is_full or self._loop.time() >= self._due_at)

    async def _change(self) -> None:
        self._changed.clear()
        await self._changed.wait()
