"""Recognises messages that a broker sends again because it did not receive their acknowledgements."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

from shoal.features.connectors.mqtt.packets import Message

_BATCHES: Final = 3


def digest(*parts: bytes) -> str:
    """Return a short hash of the parts."""
    return blake2b(b"\0".join(parts), digest_size=8).hexdigest()


class Redeliveries:
    """Detects the MQTT messages that a broker delivers again after a reconnect.

    The DUP flag alone does not prove that a message was stored, and brokers reuse packet ids. A message therefore
    counts as a repeat only if it has the DUP flag, and both its id and content match a recent message. After the first
    new message on a connection, no later message counts as a repeat.
    """

    def __init__(self, stored: Mapping[int, str]) -> None:
        self.recent = dict(stored)
        self._only_repeats = True
        self._last_id = max(stored, default=0)
        self._batch_sizes = deque([len(stored), 0], maxlen=_BATCHES)

    def is_repeat(self, message: Message) -> bool:
        """Return whether the message was handled before, and otherwise remember it."""
        packet_id = message.packet_id
        if not packet_id:
            return False
        content = digest(message.topic, message.payload)
        # Never treat packet id 1 as a redelivery. Some brokers always pick the lowest free id, so a new message with
        # the same content can have id 1 again.
        if self._only_repeats and message.dup and packet_id != 1 and self.recent.get(packet_id) == content:
            return True
        if packet_id <= self._last_id:  # the broker has begun to reuse packet ids
            self.recent.clear()
        self._only_repeats, self._last_id = False, packet_id
        self.recent[packet_id] = content
        self._batch_sizes[-1] += 1
        return False

    def end_batch(self) -> None:
        """End the current batch of messages, and forget the messages of old batches.

        Those messages were acknowledged long ago, so the broker will not send them again.
        """
        if self._batch_sizes[-1]:
            self.recent = dict([*self.recent.items()][-sum(self._batch_sizes) :])
            self._batch_sizes.append(0)
