"""The descriptions that inputs have discovered: their limits, and how they are divided into documents."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, islice
from typing import Final, NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import replace

from shoal.base.text import without_controls
from shoal.model.descriptions.types import MAX_TITLE, MAX_UNIT, FieldDescription, StreamDescription

SHARDS: Final = 32
"""The number of documents. It is part of the stored format."""
MAX_DESCRIPTIONS: Final = 5_000
MAX_PATTERNS: Final = 250
MAX_BYTES: Final = 2 * 1024 * 1024
MAX_SHARD_BYTES: Final = 256 * 1024
MAX_STREAM_BYTES: Final = 64 * 1024
MAX_WORDS: Final = 32

_MAKE_ROOM: Final = "remove the retained descriptions of unused devices from the broker"
_LIMITS: Final = {
    "count": (MAX_DESCRIPTIONS, f"a store keeps at most {MAX_DESCRIPTIONS:,} descriptions: {_MAKE_ROOM}"),
    "patterns": (MAX_PATTERNS, f"at most {MAX_PATTERNS} descriptions may have wildcards: {_MAKE_ROOM}"),
    "bytes": (MAX_BYTES, f"a store keeps at most {MAX_BYTES >> 20} MiB of descriptions: {_MAKE_ROOM}"),
    "stream": (
        MAX_STREAM_BYTES,
        f"the descriptions of one stream may have at most {MAX_STREAM_BYTES >> 10} KiB: describe fewer fields",
    ),
    "shard": (MAX_SHARD_BYTES, f"the store has too many large descriptions: {_MAKE_ROOM}"),
}


class Entry(msgspec.Struct, frozen=True):
    """A description, with the input that discovered it and the topic that it came from."""

    input: str
    source: str
    description: StreamDescription


class Replacement(NamedTuple):
    """The new entries of each shard that changes, and the reason for each source that was refused."""

    shards: dict[int, list[Entry]]
    refused: dict[str, str]


def shard_of(stream: str, shards: int = SHARDS) -> int:
    """Return the number of the document that holds what is known about a stream."""
    return crc32(stream.encode()) % shards


def cleaned(description: StreamDescription) -> StreamDescription:
    """Return `description` with short texts on one line, and with its fields in a fixed order."""
    return replace(
        description,
        title=_text(description.title),
        group=_text(description.group),
        device_name=_text(description.device_name),
        fields={name: _cleaned_field(field) for name, field in sorted(description.fields.items())},
    )


def _cleaned_field(field: FieldDescription) -> FieldDescription:
    words = {state: _text(word) or state for state, word in islice((field.words or {}).items(), MAX_WORDS)}
    unit = None if field.unit is None else _text(field.unit) or ""
    # A long unit is dropped instead of shortened, because a part of a unit would be another unit.
    unit = "" if unit and len(unit) > MAX_UNIT else unit
    return replace(
        field, label=_text(field.label), unit=unit, quantity=_text(field.quantity), words=words or None
    )


def _text(text: str | None) -> str | None:
    return " ".join(without_controls((text or "")[: 4 * MAX_TITLE]).split())[:MAX_TITLE].rstrip() or None


def replaced(
    shards: Sequence[Sequence[Entry]], input_name: str, sources: Mapping[str, Sequence[StreamDescription]]
) -> Replacement:
    """Replace the descriptions of an input's `sources`. A source that would exceed a limit keeps what it had."""
    stored: dict[str, list[Entry]] = defaultdict(list)
    for entry in chain.from_iterable(shards):
        if entry.input == input_name and entry.source in sources:
            stored[entry.source].append(entry)
    changes = {}
    for source, descriptions in sources.items():
        entries = sorted((Entry(input_name, source, cleaned(each)) for each in descriptions), key=_order)
        if entries != sorted(stored[source], key=_order):
            changes[source] = entries
    if not changes:
        return Replacement({}, {})
    used = _usage(chain.from_iterable(shards))
    refused = {}
    # Removals come first, because they make room.
    for source in sorted(changes, key=lambda each: bool(changes[each])):
        growth = _usage(changes[source])
        growth.subtract(_usage(stored[source]))
        exceeded = (key[0] for key, more in growth.items() if used[key] + more > _LIMITS[key[0]][0])
        if limit := next(exceeded, None):
            refused[source] = f"the description was not kept, because {_LIMITS[limit][1]}"
            del changes[source]
        else:
            used.update(growth)
    return Replacement(_changed_shards(shards, input_name, changes), refused)


def _changed_shards(
    shards: Sequence[Sequence[Entry]], input_name: str, changes: Mapping[str, list[Entry]]
) -> dict[int, list[Entry]]:
    new = [
        [each for each in shard if each.input != input_name or each.source not in changes] for shard in shards
    ]
    for entry in chain.from_iterable(changes.values()):
        new[shard_of(entry.description.stream)].append(entry)
    for entries in new:
        entries.sort(key=_order)
    return {number: entries for number, entries in enumerate(new) if entries != shards[number]}


def _order(entry: Entry) -> tuple[str, str, str]:
    return entry.description.stream, entry.input, entry.source


def _usage(entries: Iterable[Entry]) -> Counter[tuple[str, object]]:
    """Return how much of each limit the entries take, by its name in `_LIMITS` and its stream or shard (or None)."""
    used: Counter[tuple[str, object]] = Counter()
    for entry in entries:
        size = len(msgspec.json.encode(entry))
        stream = entry.description.stream
        used["count", None] += 1
        used["patterns", None] += entry.description.is_pattern
        used["stream", stream] += size
        used["bytes", None] += size
        used["shard", shard_of(stream)] += size
    return used
