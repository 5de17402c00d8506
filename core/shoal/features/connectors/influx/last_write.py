"""Makes the last write of a series and time decide its value, even if the same point was stored before.

An append skips every point whose id is taken. That is right for a retry, but wrong for a value that *returns*, as in
open, closed, open. So the streams in which something was skipped are compared with the store afterwards, and new points
cost no read. A returning point is appended at the end of its request, because a later line may still overwrite it.

For example, three requests write `open`, `closed` and `open` for one series and time, which together are a *moment*.
The third is skipped, because it has the id of the first. `Returns.compare` finds that the moment's last stored point is
another one, and `Returns.parts` then yields the third point under a new id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec

from shoal.features.connectors.influx.points import Line, Lines, Points, point_id
from shoal.store.common.ports import IdRow
from shoal.store.streams.streams import LocalStreams

# A point's id has 16 bytes: its millisecond, followed by a hash of its series, its exact time and its fields. A point
# that is stored again differs only in the last four bytes.
_TIME: Final = 6
"""How many bytes of a point's id hold its millisecond."""
_POINT: Final = 12
"""How many bytes of its id all occurrences of a point share."""
_HELD_BYTES: Final = 2 * 1024 * 1024
_ROW_BYTES: Final = 300
_fields_of: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode

_Key = tuple[str, int]
"""A stream id and a time in nanoseconds."""


def returning_id(first_id: bytes, after_version: int) -> bytes:
    """Return the id of a point that is stored again to overwrite the event `after_version`.

    Concurrent requests derive the same id, also on different nodes, so only one of them stores the point. Never change
    this derivation, because stored points are recognised by it.
    """
    # The mask is never 0 and has at most four bytes, so the id changes but keeps its first `_POINT` bytes.
    return (int.from_bytes(first_id) ^ (after_version % 0xFFFF_FFFF + 1)).to_bytes(16)


@dataclass(slots=True)
class _Moment:
    """The lines of a request for one series and time, and what is stored for them."""

    lines: list[Line] = field(default_factory=list)
    """The lines that set a field which no later line overwrites, in their order."""
    values: dict[str, msgspec.Raw] = field(default_factory=dict)
    """The values that the lines give their fields, if there are several lines."""
    stored: dict[str, tuple[int, msgspec.Raw]] = field(default_factory=dict)
    """The version and value of the last stored point for each of `values`."""
    last_version: int = -1
    """The version of the last stored point of this series and time, or -1 if none was found."""
    last_point: bytes = b""
    """The first `_POINT` bytes of that point's id."""

    def drop_overwritten(self) -> None:
        if len(self.lines) == 1:
            return
        kept = []
        # A line is (offset in the request, event, time in nanoseconds). Go from the last line to the first.
        for line in sorted(self.lines, key=lambda line: -line[0]):
            fields = _fields_of(line[1].data)
            if new := fields.keys() - self.values.keys():
                kept.append(line)
                self.values.update((name, fields[name]) for name in new)
        self.lines = kept[::-1]

    def see(self, event_id: bytes, version: int, data: bytes | None) -> None:
        """Take note of a stored point. `data` is None if the point was removed."""
        if version > self.last_version:
            self.last_version = version
            self.last_point = event_id[:_POINT]
        if data is not None and len(self.lines) > 1:
            for name, value in _fields_of(data).items():
                if name in self.values and (name not in self.stored or version > self.stored[name][0]):
                    self.stored[name] = version, value.copy()

    def is_stored_last(self) -> bool:
        """Return whether the store already ends with what the lines say, so that none must be appended again."""
        # The last line must be the last stored point. With several lines, each field must also end with its new value.
        return self.lines[-1][1].event_id[:_POINT] == self.last_point and all(
            value == self.values[name] for name, (_, value) in self.stored.items()
        )


class _Comparison:
    """Compares lines with stored points. It does no I/O."""

    def __init__(self, parts: Iterable[Mapping[str, Lines]]) -> None:
        self.moments: dict[_Key, _Moment] = {}
        # Three indexes lead from a stored event to the moments: by its id if the request has the same point, by the
        # millisecond in its id if it was removed, and otherwise by its stored time.
        self._by_point: dict[tuple[str, bytes], _Moment] = {}
        self._by_millisecond: dict[tuple[str, bytes], dict[int, _Moment]] = {}
        self._by_microsecond: dict[tuple[str, int], dict[int, _Moment]] = {}
        for part in parts:
            for stream_id, lines in part.items():
                for event_id, line in lines.items():
                    if (time_ns := line[2]) is not None:
                        moment = self.moments.setdefault((stream_id, time_ns), _Moment())
                        moment.lines.append(line)
                        self._by_point[stream_id, event_id[:_POINT]] = moment
                        self._by_millisecond.setdefault((stream_id, event_id[:_TIME]), {})[time_ns] = moment
                        self._by_microsecond.setdefault((stream_id, time_ns // 1000), {})[time_ns] = moment
        for moment in self.moments.values():
            moment.drop_overwritten()

    def see(self, rows: Iterable[IdRow]) -> None:
        """Assign stored events to the moments to which they belong."""
        # A row is a point of this request, a removed point (without data), or another point of the same microsecond.
        # `removed` keeps the (version, id) of the last removed point for each stream and millisecond.
        removed: dict[tuple[str, bytes], tuple[int, bytes]] = {}
        others: list[tuple[str, bytes, int, int, bytes]] = []
        size = 0
        for stream_id, event_id, version, time_us, data in rows:
            # Only a UUID of version 8 can be a point.
            if not isinstance(event_id, bytes) or event_id[_TIME] >> 4 != 8:
                continue
            millisecond = (stream_id, event_id[:_TIME])
            point = event_id[:_POINT]
            if (own := self._by_point.get((stream_id, point))) is not None:
                own.see(event_id, version, data)
            elif data is None:
                removed[millisecond] = max(removed.get(millisecond, (-1, b"")), (version, event_id))
            elif time_us is not None and (stream_id, time_us) in self._by_microsecond:
                others.append((stream_id, event_id, version, time_us, data))
                if (size := size + len(data) + _ROW_BYTES) > _HELD_BYTES:
                    self._see_others(others)
                    others = []
                    size = 0
        self._see_others(others)
        # Of a removed point only the millisecond is known. In doubt, storing a point again is better than dropping it.
        for millisecond, (version, event_id) in removed.items():
            for moment in self._by_millisecond[millisecond].values():
                moment.see(event_id, version, None)

    def _see_others(self, rows: Iterable[tuple[str, bytes, int, int, bytes]]) -> None:
        """Assign points that the request does not have. They come last, when their versions rule out most moments."""
        for stream_id, event_id, version, time_us, data in rows:
            for time_ns, moment in self._by_microsecond[stream_id, time_us].items():
                # For a single line, only the last stored point matters. For several, an earlier one may set a field.
                matters = version > moment.last_version or len(moment.lines) > 1
                # An event keeps only microseconds, but its id shows whether it has exactly this time.
                if matters and point_id(stream_id.encode(), time_ns, data)[:_POINT] == event_id[:_POINT]:
                    moment.see(event_id, version, data)

    def undecided(self) -> dict[bytes, set[str]]:
        """Map the beginnings of ids to the streams in which they must be searched, after `see` got the last events.

        The last event of a stream decides its own time. That spares a search through all the points of a sender whose
        clock stands still.
        """
        wanted: dict[bytes, set[str]] = {}
        for (stream_id, start), moments in self._by_millisecond.items():
            if any(each.last_version < 0 or len(each.lines) > 1 for each in moments.values()):
                wanted.setdefault(start, set()).add(stream_id)
        return wanted


class Returns:
    """The points of one request that must be stored again. Only their offsets in the request are held."""

    def __init__(self, points: Points) -> None:
        self._points = points
        self._due: dict[str, dict[int, tuple[int, ...]]] = {}
        """Maps a stream id and a time to the version to overwrite, followed by the offsets of the lines."""

    def __bool__(self) -> bool:
        return any(self._due.values())

    async def compare(self, streams: LocalStreams, part: Mapping[str, Lines], skipped: set[str]) -> None:
        """Find the returning points of a part that was just appended. `skipped` names the streams that may have any."""
        # A stream with due points is compared too, because this part may have overwritten them.
        doubtful = {name: lines for name, lines in part.items() if name in skipped or self._due.get(name)}
        if doubtful:
            comparison = await asyncio.to_thread(self._comparison, doubtful)
            if not comparison.moments:
                return
            # Both visits call `see` in another thread: first with the last events of the streams, and then with all
            # events whose ids begin with a millisecond that is still undecided.
            await streams.visit_last_ids(doubtful.keys(), comparison.see)
            if wanted := comparison.undecided():
                await streams.visit_ids_beginning(wanted, comparison.see)
            await asyncio.to_thread(self._keep_due, comparison)

    def _comparison(self, part: Mapping[str, Lines]) -> _Comparison:
        """Set up the comparison of `part`. Due lines of the same series and times leave `_due`, to be judged again."""
        earlier = [
            offset
            for stream_id, lines in part.items()
            if (due := self._due.get(stream_id))
            for _, _, time_ns in lines.values()
            if time_ns is not None
            for offset in due.pop(time_ns, ())[1:]
        ]
        return _Comparison([*self._points.again(earlier), part])

    def _keep_due(self, comparison: _Comparison) -> None:
        for (stream_id, time_ns), moment in comparison.moments.items():
            # If nothing is found, the point was removed and forgotten just now.
            if moment.last_version >= 0 and not moment.is_stored_last():
                offsets = (offset for offset, _, _ in moment.lines)
                self._due.setdefault(stream_id, {})[time_ns] = (moment.last_version, *offsets)

    def parts(self) -> Iterator[dict[str, Lines]]:
        """Yield the returning points with their new ids, in batches like those of `Points.parts`."""
        overwritten = {
            offset: version
            for due in self._due.values()
            for version, *offsets in due.values()
            for offset in offsets
        }
        for part in self._points.again(sorted(overwritten)):
            for stream_id, lines in part.items():
                part[stream_id] = {}
                for first_id, (offset, event, time_ns) in lines.items():
                    event_id = returning_id(first_id, overwritten[offset])
                    part[stream_id][event_id] = (
                        offset,
                        msgspec.structs.replace(event, event_id=event_id),
                        time_ns,
                    )
            yield part
