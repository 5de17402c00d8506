"""Remembers the last stored message of each topic, to decide whether a replayed retained message is new.

The streams alone cannot tell, because their events may have been removed. Changes are saved atomically with each batch
of events, and are moved to a table when they become many. The table is thus written rarely, and is never out of date.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import isqrt
from typing import Final, NamedTuple

import msgspec

from shoal.errors import StreamNotFound, StreamTombstoned
from shoal.features.connectors.connector import ConnectorContext
from shoal.features.connectors.mqtt.mapping import Mapped
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.redeliveries import digest

_TOPICS: Final = 10_000
_FEW_CHANGES: Final = 16
_SEARCHED_EVENTS: Final = 100_000
_PAGE_EVENTS: Final = 1_000
_NOT_RETAINED: Final = "-"
"""Stands for the digest of a message that the broker does not retain, and so cannot replay."""


class Last(NamedTuple):
    """The digests of a topic's last stored message and of the message that the broker retains. Empty if unknown."""

    stored: str = ""
    retained: str = ""


class Topics(msgspec.Struct):
    """The last messages by the digest of their topic.

    Changes apply only to a table of the same `generation`. An earlier release does not record changes, so a new
    generation begins whenever such a release has stored a batch.
    """

    generation: str = ""
    last: dict[str, Last] = {}


def _decode(content: bytes | None, _secrets: bytes | None) -> Topics:
    return msgspec.json.decode(content or b"{}", type=Topics)


def is_known(message: Message, content: str, last: Last, *, resumed: bool) -> bool:
    """Return whether a replayed message is its topic's last stored one, or an old one that others have superseded."""
    if content == last.stored or (message.outdated and last.stored):
        return True
    # If the session was lost, the broker has probably restarted, and the value was published again.
    return resumed and bool(last.stored) and content == last.retained


async def without_known(
    context: ConnectorContext,
    changes: Topics,
    messages: Sequence[tuple[Message, Mapped | None]],
    *,
    resumed: bool,
    sparing: bool,
) -> tuple[list[tuple[Message, Mapped]], Topics]:
    """Return the messages to store, and the changes to save with them. Raises Unavailable.

    `changes` were saved with the previous batch. A message that cannot be stored is paired with None. With
    `sparing`, messages that are known not to be retained cause no further changes, which would have to be written.
    """
    if not changes.generation.startswith(f"{context.id}/"):
        changes = Topics(f"{context.id}/{secrets.token_hex(4)}")
    table, changed = await _load(context, changes)
    keys = [digest(message.topic) for message, _ in messages]
    searched = await _search(
        context,
        (
            mapped
            for key, (message, mapped) in zip(keys, messages, strict=True)
            if mapped and message.replayed and key not in changed and key not in table
        ),
    )
    kept = []
    for key, (message, mapped) in zip(keys, messages, strict=True):
        last = changed.get(key) or table.get(key)
        if mapped is None:
            # The broker may now retain this message, so what was known about the topic no longer holds.
            new = last and Last(last.stored if not message.size else "")
        else:
            content = digest(mapped.event.data)
            if not message.replayed:
                known = False
            elif last is None:
                known = content == searched.get(mapped.event.metadata)
            else:
                known = is_known(message, content, last, resumed=resumed)
            if not known:
                kept.append((message, mapped))
            retained = content if message.retained else last.retained if last else ""
            if sparing and message.shows_retain and content != retained:
                content = _NOT_RETAINED
            new = Last(last.stored if known and last else content, retained if message.shows_retain else "")
        if new and new != last:
            changed[key] = new
    return kept, Topics(changes.generation, changed)


async def _load(context: ConnectorContext, changes: Topics) -> tuple[dict[str, Last], dict[str, Last]]:
    """Return the table and a copy of the changes, after moving the changes to the table if they are many."""
    documents = context.store.documents
    base = await documents.load(f"inputs/{context.name}/topics", _decode)
    table = base.value.last if base.value.generation == changes.generation else {}
    # This limit minimises the bytes that are written for the changes and the table together.
    if len(changes.last) <= max(_FEW_CHANGES, isqrt(2 * len(table))):
        return table, dict(changes.last)
    unchanged = (each for each in table.items() if each[0] not in changes.last)
    table = dict([*unchanged, *changes.last.items()][-_TOPICS:])
    await documents.save(base, msgspec.json.encode(Topics(changes.generation, table)))
    return table, {}


async def _search(context: ConnectorContext, events: Iterable[Mapped]) -> dict[bytes | None, str]:
    """Find the last stored event for the topic of each given event. Return the digests of their data by metadata."""
    wanted: dict[str, set[bytes | None]] = {}
    for stream_id, event, _ in events:
        wanted.setdefault(stream_id, set()).add(event.metadata)
    found = {}
    for stream_id, missing in wanted.items():
        start, count, searched = None, 1, 0
        with suppress(StreamNotFound, StreamTombstoned):
            while missing and searched < _SEARCHED_EVENTS:
                page = await context.store.streams.read_page(stream_id, start, count, "backward")
                for each in page.events:
                    if each.metadata_raw in missing:
                        missing.remove(each.metadata_raw)
                        found[each.metadata_raw] = digest(each.data_raw)
                if page.next is None:
                    break
                start, count, searched = page.next, _PAGE_EVENTS, searched + count
    return found
