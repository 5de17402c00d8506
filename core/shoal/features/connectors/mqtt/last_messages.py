"""Remembers the last stored message of each topic, to decide whether a replayed retained message is new.

The streams alone cannot tell, because their events may have been removed. Changes are saved atomically with each batch
of events, and are moved to a table once that is cheaper. The table is thus written rarely, and is never out of date.

A broker *replays* a topic's retained message to a new subscription, and only such a message is ever left out here.
Suppose that a sensor publishes A as retained, and then B without that flag. A replay of A differs from the last stored
message, and yet is old. So `Last` has two digests for each topic: that of B as `stored`, and that of A as `retained`.
The second is known only if the connection `shows_retain`, which means that new messages keep their publisher's flag.
"""

# The *table* is one document in the store with the entries of all topics, and the *changes* are the newer entries.
#
# `resumed` says that the broker has kept the input's MQTT session. `sparing` is set for an input with `gather_ms`,
# which collects messages in order to spare the card, and so should also write as little as possible here.

from __future__ import annotations

import secrets
import zlib
from base64 import b64encode
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from shoal.errors import DatabaseCorrupt, StreamNotFound, StreamTombstoned
from shoal.features.connectors.connector import ConnectorContext
from shoal.features.connectors.mqtt.mapping import Converted, unmarked
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.redeliveries import digest

_TOPICS: Final = 10_000
_FEW_CHANGES: Final = 16
_PAGE_ENTRIES: Final = 160
"""A sync writes at least one page of the disk, which is the size of about this many topics' entries."""
_SEARCHED_EVENTS: Final = 100_000
_PAGE_EVENTS: Final = 1_000
_NOT_RETAINED: Final = "-"
"""Stands for the digest of a message that the broker does not retain, and so cannot replay."""
_AS_STORED: Final = "="
"""Stands for the digest of a retained message that is also the last stored one."""

_Place = tuple[str, bytes]
"""A stream's id and an event's `unmarked` metadata, which tells apart the topics that share a stream."""


class Last(NamedTuple):
    """The digests of a topic's last stored message and of the message that the broker retains. Empty if unknown."""

    stored: str = ""
    retained: str = ""

    @property
    def retained_digest(self) -> str:
        """`retained` in full."""
        return self.stored if self.retained == _AS_STORED else self.retained


class Topics(msgspec.Struct):
    """The last messages by the digest of their topic.

    Changes apply only to a table of the same `generation`. A new generation begins if the last stored batch has
    no changes of this input. `repeated` counts the entries that batches have saved again unchanged since the table
    was written.
    """

    generation: str = ""
    last: dict[str, Last] = {}
    repeated: int = 0


def short_digest(content: bytes) -> str:
    """Return all bits of `digest` in fewer characters, because each batch writes many of them."""
    return b64encode(bytes.fromhex(digest(content))).decode().rstrip("=")


def packed(document: msgspec.Struct, *, sparing: bool) -> bytes:
    """Return a document as JSON. With `sparing` it is compressed."""
    content = msgspec.json.encode(document)
    return zlib.compress(content) if sparing else content


def unpacked(content: bytes | None) -> bytes:
    """Return the JSON of a document from `packed`, or an empty object if it was never saved."""
    return zlib.decompress(content) if content and not content.startswith(b"{") else content or b"{}"


def _decode(content: bytes | None, _secrets: bytes | None) -> Topics:
    return msgspec.json.decode(unpacked(content), type=Topics)


def is_known(message: Message, content: str, last: Last, *, resumed: bool) -> bool:
    """Return whether a replayed message is its topic's last stored one, or an old one that others have superseded."""
    # A message is `outdated` if this session has already received it, or a newer one of its topic.
    if content == last.stored or (message.outdated and last.stored):
        return True
    # If the session was lost, the broker has probably restarted, and the value was published again.
    return resumed and bool(last.stored) and content == last.retained_digest


async def without_known(
    context: ConnectorContext,
    changes: Topics,
    messages: Sequence[tuple[Message, Converted | None]],
    *,
    resumed: bool,
    sparing: bool,
) -> tuple[list[tuple[Message, Converted]], Topics]:
    """Return the messages to store, and the changes to save with them. Raises Unavailable.

    `changes` were saved with the previous batch. A message that cannot be stored is paired with None. With
    `sparing`, messages that are known not to be retained cause no further changes, which would have to be written.
    """
    # The changes are missing, or belong to an earlier input with this name. A new generation voids the table too.
    if not changes.generation.startswith(f"{context.id}/"):
        changes = Topics(f"{context.id}/{secrets.token_hex(4)}")
    table, changes = await _load(context, changes, sparing=sparing)
    changed = dict(changes.last)
    keys = [short_digest(message.topic) for message, _ in messages]
    # If nothing is remembered about a replayed message's topic, the message is compared with the stream instead.
    in_streams = await _search(
        context,
        (
            converted
            for key, (message, converted) in zip(keys, messages, strict=True)
            if converted and message.replayed and key not in changed and key not in table
        ),
    )
    kept = []
    for key, (message, converted) in zip(keys, messages, strict=True):
        last = changed.get(key) or table.get(key)
        if converted is None:
            # This message is not stored, but the broker may now retain it. So both digests are forgotten, except that
            # an empty message keeps `stored`. A topic without an entry gets none.
            updated = last and Last(last.stored if not message.size else "")
        else:
            content = short_digest(converted.whole.event.data)
            if not message.replayed:
                is_old = False
            elif last is None:
                is_old = all(
                    in_streams[place][: len(each)] == each for place, each in _by_place(converted).items()
                )
            else:
                is_old = is_known(message, content, last, resumed=resumed)
            if not is_old:
                kept.append((message, converted))
            # The rest works out the topic's new entry. Only a message with the flag replaces what the broker retains.
            retained = content if message.retained else last.retained_digest if last else ""
            if sparing and message.shows_retain and content != retained:
                # This content cannot be replayed. With a constant in its place, further readings change no entry.
                content = _NOT_RETAINED
            stored = last.stored if is_old and last else content
            # The retained digest is unknown without `shows_retain`, and is abbreviated if it equals the stored one.
            updated = Last(
                stored, "" if not message.shows_retain else _AS_STORED if retained == stored else retained
            )
        if updated and updated != last:
            changed[key] = updated
    # Each batch saves all changes again. `_load` weighs these needless repeats against the cost of writing the table.
    repeated = sum(changed[key] == last for key, last in changes.last.items())
    return kept, Topics(changes.generation, changed, changes.repeated + repeated)


async def _load(
    context: ConnectorContext, changes: Topics, *, sparing: bool
) -> tuple[dict[str, Last], Topics]:
    """Return the table and the changes, after moving the changes to the table if that is due."""
    documents = context.store.documents
    base = await documents.load(f"inputs/{context.name}/topics", _decode)
    table = base.value.last if base.value.generation == changes.generation else {}
    # The fewest bytes are written if the table is saved when repeating the changes has cost as much as that will.
    if len(changes.last) <= _FEW_CHANGES or changes.repeated < len(table) + _PAGE_ENTRIES:
        return table, changes
    # Changed topics move to the end, so a full table forgets those that have not changed for the longest time.
    unchanged = (each for each in table.items() if each[0] not in changes.last)
    table = dict([*unchanged, *changes.last.items()][-_TOPICS:])
    await documents.save(base, packed(Topics(changes.generation, table), sparing=sparing))
    return table, Topics(changes.generation)


def _by_place(converted: Converted) -> dict[_Place, list[str]]:
    """Return the digests of the data of a message's events, newest first."""
    digests: dict[_Place, list[str]] = {}
    for stream_id, event, _ in reversed(converted.events):
        digests.setdefault((stream_id, unmarked(event.metadata)), []).append(short_digest(event.data))
    return digests


async def _search(context: ConnectorContext, messages: Iterable[Converted]) -> dict[_Place, list[str]]:
    """Find as many of the last stored events in each place as the messages have there. Return them as `_by_place`."""
    wanted: dict[str, Counter[bytes]] = defaultdict(Counter)
    for converted in messages:
        for stream_id, event, _ in converted.events:
            wanted[stream_id][unmarked(event.metadata)] += 1
    digests: dict[_Place, list[str]] = defaultdict(list)
    for stream_id, missing in wanted.items():
        start = None
        count = 1
        searched = 0
        # Damage is a finding of its own. A message that cannot be compared is stored, even if that repeats it.
        with suppress(StreamNotFound, StreamTombstoned, DatabaseCorrupt):
            while missing.total() and searched < _SEARCHED_EVENTS:
                page = await context.store.streams.read_page(stream_id, start, count, "backward")
                for each in page.events:
                    if missing[metadata := unmarked(each.metadata_raw)]:
                        missing[metadata] -= 1
                        digests[stream_id, metadata].append(short_digest(each.data_raw))
                if page.next is None:
                    break
                start = page.next
                count = _PAGE_EVENTS
                searched = searched + count
    return digests
