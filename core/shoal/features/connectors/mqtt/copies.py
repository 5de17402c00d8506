"""Recognises the copies of a message that a broker sends if the message matches several subscriptions."""

# With the filters `home/#` and `+/door`, a broker may send one message on `home/door` twice. Each filter is subscribed
# with an id, which the broker attaches to the messages for it. So equal messages with the ids 1 and 2 are copies,
# whereas a further one with the id 1 means that the sensor has published the same payload again. A *replayed* message
# is a retained one that the broker sends because of a new subscription.

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.redeliveries import digest
from shoal.features.connectors.mqtt.topics import has_wildcard, overlapping, pattern_of

_RECENT: Final = 1_000
_LARGEST_ID: Final = (1 << 28) - 1


def subscription_ids(filters: Sequence[str]) -> dict[str, int]:
    """Return an id for each filter that overlaps another. It depends only on the filter, as queued messages keep it."""
    return {text: _id_of(text) for text in overlapping(filters)}


def ids_for_all(filters: Sequence[str]) -> dict[str, int]:
    """Return an id for every filter, because a later one may overlap it. Exact topics never overlap, and share one."""
    return {text: _id_of(text if has_wildcard(text) else "") for text in filters}


def _id_of(text: str) -> int:
    return int(digest(text.encode()), 16) % _LARGEST_ID + 1


class Copies:
    """Detects copies on one connection, by the subscription ids of MQTT 5.

    Equal messages for different subscriptions are copies. Equal messages for the same subscription are not. Only the
    ids of overlapping filters are compared, unless `changing` says that filters may be added later.
    """

    def __init__(self, filters: Sequence[str], *, changing: bool = False) -> None:
        ids = subscription_ids([*filter(has_wildcard, filters)] if changing else filters)
        # These are the ids to compare. None means all ids, for an input with discovery, which adds filters as it runs.
        self._ids = None if changing else frozenset(ids.values())
        self._patterns = {text: pattern_of([text]) for text in ids}
        self._recent: dict[str, frozenset[int]] = {}
        """Maps the digest of each recent message to the subscription ids for which it has arrived."""
        self._previous: Message | None = None

    def is_copy(self, message: Message) -> bool:
        """Return whether the message has arrived for another subscription already, and remember it."""
        # The first copy of a replayed message may have arrived before discovery wanted its topic, and then was not
        # stored. So every replay passes here, and `last_messages` recognises those that are repeats.
        if self._ids is None and message.replayed:
            return False
        ids = frozenset(message.subscription_ids)
        if not (ids := ids if self._ids is None else ids & self._ids):
            return False
        content = digest(message.topic, message.payload)
        earlier = self._recent.pop(content, frozenset())
        copy = bool(earlier) and earlier.isdisjoint(ids)
        self._recent[content] = earlier | ids if copy else ids
        if len(self._recent) > _RECENT:
            del self._recent[next(iter(self._recent))]
        return copy

    def doubt(self, message: Message) -> str | None:
        """Return a warning if the message may be a copy, but has no subscription id that could prove it."""
        previous, self._previous = self._previous, message
        # The first two fields of a message are its topic and its payload.
        if message.subscription_ids or message.replayed or previous is None or previous[:2] != message[:2]:
            return None
        topic = message.topic.decode(errors="replace")
        matching = [text for text, pattern in self._patterns.items() if pattern.fullmatch(topic)]
        if len(matching) <= 1:
            return None
        return (
            f"stored two equal messages, which may be one message sent for both {matching[0]} and {matching[1]}. "
            "The broker does not mark copies: choose topic filters that do not overlap"
        )
