"""Converts an InfluxDB line protocol body into size-limited appends, and records the refused lines."""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgspec
from xxhash import xxh3_128_intdigest

from shoal.base.ids import EventIds
from shoal.errors import Forbidden, InvalidRequest
from shoal.features.connectors.influx import line_protocol
from shoal.http.protocol.auth import Access
from shoal.model.encoding.names import check_event_type, check_writable_stream_id
from shoal.model.machine.commands import TimedEvent
from shoal.types import Limits

Line = tuple[int, TimedEvent, int | None]
"""The offset of a line in the request, its event, and its time in nanoseconds, if known."""
Lines = dict[bytes, Line]
"""The lines of one stream by event id. A repeated point has the place of its first line and the offset of its last."""

_SHOWN: Final = 10
_PART_BYTES: Final = 2 * 1024 * 1024
_EVENT_OVERHEAD: Final = 64
_POINT_BYTES: Final = 2_000
"""The memory for each point of a part, apart from its text. One part is parsed while the previous one is stored."""
_UUID_8: Final = 8 << 76 | 2 << 62
_HASH_BITS: Final = (1 << 76) - 1 & ~(3 << 62)
"""The 74 bits of an id that hold the hash. The others hold the time, and the version and variant (`_UUID_8`)."""
_MILLISECONDS: Final = (1 << 48) - 1
_encode: Final = msgspec.json.Encoder(order="sorted").encode


class _Series(NamedTuple):
    """What the points of one series key share. `encoded` is the stream id in UTF-8, and `metadata` has the tags."""

    stream_id: str
    encoded: bytes
    event_type: str
    metadata: bytes | None


def point_id(series: bytes, time_ns: int, data: bytes) -> bytes:
    """Return a deterministic UUIDv8 for an InfluxDB data point, so that a retried write is deduplicated.

    Never change this derivation, or a retried point would be stored twice. Like a UUIDv7, the id starts with the time,
    so that new ids are inserted near the end of the index.
    """
    digest = xxh3_128_intdigest(b"%b %d %b" % (series, time_ns, data))
    return ((time_ns // 1_000_000 & _MILLISECONDS) << 80 | _UUID_8 | digest & _HASH_BITS).to_bytes(16)


def needed_bytes(raw: bytes, limits: Limits) -> int:
    """Estimate the memory for parsing and storing a body: its text, and the copies of one part."""
    return 3 * len(raw) + _POINT_BYTES * min(raw.count(b"\n"), limits.events_per_append)


class Points:
    """The data points of one request in InfluxDB's line protocol.

    The text is parsed in parts, because parsed events take far more memory than the text.
    """

    def __init__(self, text: str, unit_ns: int | None, limits: Limits, access: Access, ids: EventIds) -> None:
        self._text = text
        self._unit_ns = unit_ns
        self._limits = limits
        self._access = access
        self._ids = ids
        self._shown: list[tuple[int, str]] = []
        """The offset and the cause of the first `_SHOWN` refused lines, in the order of the text."""
        self._lines = self._forbidden = self._refused = 0
        self.repeating: set[str] = set()
        """The streams that have the same point more than once in the latest part."""

    def parts(self) -> Iterator[dict[str, Lines]]:
        """Yield the valid points in batches, grouped by stream id. Each batch fits the limits of one append."""
        return self._batched(line_protocol.parse(self._text, self._unit_ns))

    def again(self, offsets: Iterable[int]) -> Iterator[dict[str, Lines]]:
        """Like `parts`, for the lines at these offsets, which are not counted a second time."""
        text = self._text
        unit_ns = self._unit_ns
        parsed = (next(line_protocol.parse(text, unit_ns, offset)) for offset in offsets)
        return Points(text, unit_ns, self._limits, self._access, self._ids)._batched(parsed)  # noqa: SLF001 - same class

    def _batched(self, parsed: Iterable[tuple[int, line_protocol.Point | str]]) -> Iterator[dict[str, Lines]]:
        limits = self._limits
        most_bytes = min(_PART_BYTES, self._limits.body_bytes)
        part: dict[str, Lines] = {}
        known: dict[str, _Series] = {}
        size = 0
        for offset, point in parsed:
            # A part ends after every `events_per_append` lines, valid or not, and also below when it grows too large.
            if self._lines and not self._lines % limits.events_per_append:
                yield part
                part = {}
                known = {}
                size = 0
                self.repeating = set()
            self._lines += 1
            if isinstance(point, str):
                self.refuse(offset, point)
                continue
            key, fields, time_ns = point
            try:
                series = known.get(key) or known.setdefault(key, self._series(key))
            except (InvalidRequest, Forbidden) as error:
                self._forbidden += isinstance(error, Forbidden)
                self.refuse(offset, error.detail)
                continue
            stream_id, encoded, event_type, metadata = series
            data = _encode(fields)
            payload = len(data) + len(metadata or b"")
            if payload > limits.event_bytes:
                self.refuse(offset, f"the point has {payload} bytes, but the limit is {limits.event_bytes}")
                continue
            needed = payload + 2 * len(encoded) + _EVENT_OVERHEAD
            if (size := size + needed) > most_bytes:
                yield part
                part = {}
                size = needed
                self.repeating = set()
            if time_ns is None:
                event_id = self._ids.take(1)[0]
                time_us = None
            else:
                event_id = point_id(encoded, time_ns, data)
                time_us = time_ns // 1000
            # The second argument marks the id as the sender's own, because a retry would have the same one.
            event = TimedEvent(
                event_id, time_ns is not None, event_type, data, None, metadata, None, None, time_us
            )
            lines = part.setdefault(stream_id, {})
            if event_id in lines:
                self.repeating.add(stream_id)
            lines[event_id] = offset, event, time_ns
        yield part

    def _series(self, key: str) -> _Series:
        if len(key) > self._limits.stream_id_bytes:
            raise InvalidRequest(
                f"the series key is longer than {self._limits.stream_id_bytes} bytes: send fewer or shorter tags"
            )
        stream_id, measurement, tags = line_protocol.parse_series(key)
        check_writable_stream_id(stream_id, self._limits, "the series key")
        check_event_type(measurement, self._limits, "the measurement")
        self._access.check(stream_id)
        return _Series(stream_id, stream_id.encode(), measurement, _encode(tags) if tags else None)

    def refuse(self, offset: int, cause: str) -> None:
        """Record that the line at `offset` is not stored."""
        self._refused += 1
        insort(self._shown, (offset, cause))
        del self._shown[_SHOWN:]

    def refusal(self) -> InvalidRequest | Forbidden | None:
        """Return an error that lists the first few refused lines, or None if no line was refused.

        The error is Forbidden only if the token forbids every line, because some clients resend the whole batch after a
        403. Otherwise the error is InvalidRequest.
        """
        if not self._refused:
            return None
        causes = []
        number = 1
        counted = 0
        for offset, cause in self._shown:
            number = number + self._text.count("\n", counted, offset)
            counted = offset
            causes.append(f"line {number}: {cause}")
        # Use InfluxDB's wording, because Telegraf matches on it.
        outcome = "partial write" if self._refused < self._lines else "unable to parse or store any line"
        detail = f"{outcome}: {'; '.join(causes)}; dropped={self._refused}"
        return Forbidden(detail) if self._forbidden == self._lines else InvalidRequest(detail)
