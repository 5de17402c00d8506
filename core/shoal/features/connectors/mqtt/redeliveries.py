"""Recognises messages that a broker sends again because it did not receive their acknowledgements.

Suppose that the messages with the packet ids 7 and 8 are stored, and the node loses power before it acknowledges them.
`recent` was saved with their events, so the next connection skips both when they come again. In doubt, a message is
stored twice rather than lost. For each batch, call `begin_batch`, `is_repeat` for every message, and then `end_batch`.
"""

# Packet id 1 needs special care, because some brokers begin there again whenever everything is acknowledged. Suppose
# that "ON" is stored with id 1 and acknowledged. The sensor sends "ON" again, which also gets id 1, and the connection
# breaks before it arrives. The broker resends it with the DUP flag, and this new reading looks exactly like a repeat.
#
# A message with id 1 is therefore always stored. So are equal messages directly after it, as the sensor may have sent
# "ON" several times. A matching row of different contents is unlikely to be chance, so the messages after those are
# skipped, unless the broker has been seen to reuse ids. `recent[1] = _REUSED` records that it has.

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Final

from shoal.features.connectors.mqtt.packets import Message
from shoal.outbound.mqtt import RECEIVE_MAXIMUM

_BATCHES: Final = 3
"""So many batches are always remembered, because a broker may crash between reading and saving an acknowledgement."""
_MOST_IN_FLIGHT: Final = _BATCHES * RECEIVE_MAXIMUM
"""This limits what is saved with each batch, because MQTT 3.1.1 does not limit the messages in flight."""
_OPENING_MESSAGES: Final = 64
"""So many messages from packet id 1 on are remembered, however many batches they take."""
_HALF_OF_IDS: Final = 1 << 15
_REUSED: Final = ""
"""Stands for the content of packet id 1 once the broker has reused ids. It matches no message."""


def digest(*parts: bytes) -> str:
    """Return a short hash of the parts."""
    return blake2b(b"\0".join(parts), digest_size=8).hexdigest()


def _content(message: Message) -> str:
    return digest(message.topic, message.payload)


class Redeliveries:
    """Detects the MQTT messages that a broker delivers again after a reconnect.

    The DUP flag alone does not prove that a message was stored, and brokers reuse packet ids. A message therefore
    counts as a repeat only if it has the DUP flag, and both its id and content match a recent message. After the first
    new message on a connection, no later message counts as a repeat, because a broker sends its repeats first.
    """

    def __init__(self, stored: Mapping[int, str]) -> None:
        self.recent = dict(stored)
        """Maps the packet id of each recent message to the digest of its content, oldest first."""
        self._only_repeats = True
        """True until the first new message arrives on this connection."""
        # This is the packet id of the last new message, or 0 if none is known.
        self._last_id = next(reversed(self.recent), 0)
        self._doubtful: str | None = None
        """The digest of a resent message with id 1, for as long as equal messages follow it."""
        # These count the new messages of the latest batches. The last is the current one, and `stored` counts as one.
        self._batch_sizes = deque([len(stored), 0], maxlen=_BATCHES)

    def begin_batch(self, messages: Sequence[Message]) -> None:
        """Look for a reused id in the whole batch, because it shows that the messages before it may be new too."""
        # If a remembered id comes back without DUP or with other content, the broker has begun at 1 again. `_REUSED`
        # then makes the message with id 1 count as new, and with it all later ones.
        if self._only_repeats and 1 in self.recent:
            known = (each for each in messages if each.packet_id in self.recent)
            if not all(map(self._matches, known)):
                self.recent[1] = _REUSED

    def _matches(self, message: Message) -> bool:
        return message.dup and self.recent.get(message.packet_id) == _content(message)

    def is_repeat(self, message: Message) -> bool:
        """Return whether the message was handled before, and otherwise remember it."""
        packet_id = message.packet_id
        # A message of QoS 0 has no id, and is never sent again.
        if not packet_id:
            return False
        content = _content(message)
        if self._only_repeats and self._matches(message):
            # A match is a repeat, unless it has the id 1 or continues a row of equal messages that began with that id.
            self._doubtful = content if packet_id == 1 or content == self._doubtful else None
            return self._doubtful is None
        # If the id has not risen, the broker has begun to count again, and the remembered ids mean nothing any more.
        # A step back by half of all ids or more is only a counter that has passed 65,535.
        if 0 <= self._last_id - packet_id < _HALF_OF_IDS:
            self.recent.clear()
            # This broker reuses ids. If it resends from id 1 after a reconnect, all those messages must count as new.
            content = _REUSED if packet_id == 1 else content
        self._only_repeats = False
        self._last_id = packet_id
        self.recent[packet_id] = content
        self._batch_sizes[-1] += 1
        return False

    def end_batch(self, in_flight: int = 0) -> None:
        """End the current batch of messages, and forget those that the broker will not send again.

        `in_flight` is the number of the latest messages for which the broker may still await an acknowledgement.
        """
        if self._batch_sizes[-1]:
            # Normally `recent` keeps the latest batches, or the messages in flight if those are more. But a short row
            # that begins at id 1 is kept whole: if the broker resent it and id 1 were forgotten, that message would
            # count as new, and so would all repeats after it. `_REUSED`, which is falsy, has that effect anyway.
            if not self.recent.get(1) or len(self.recent) > _OPENING_MESSAGES:
                kept = max(sum(self._batch_sizes), min(in_flight, _MOST_IN_FLIGHT))
                self.recent = dict([*self.recent.items()][-kept:])
            self._batch_sizes.append(0)
