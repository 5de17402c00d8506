"""Writes events as points in InfluxDB's line protocol."""

# A line has the form `measurement,tag=value field=value time`. The event type becomes the measurement, the stream id
# the tag `stream`, and the data the fields.
#
# InfluxDB refuses a value if its field already has another type in that measurement. The output then calls `rename`,
# and sends the points again. The error of InfluxDB 3 names no measurement, so `measurements_with` finds the candidates.

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Sequence
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, NamedTuple

from shoal.model.lost import LOST_TYPE
from shoal.types import Event

SPREAD_NS: Final = 1_000_000
"""Each InfluxDB point gets its event's time plus an offset of `version % SPREAD_NS` nanoseconds.

Without the offset, InfluxDB would merge a series' events that have the same time. The offset depends only on the event,
so a resent point overwrites itself. The offset is below one millisecond, so it cannot cause a collision between times
that are whole milliseconds.
"""
MAX_NS: Final = 2**63 - 2
MAX_FIELDS: Final = 10_000
MAX_NAME_LENGTH: Final = 1024
"""This limit and `MAX_FIELDS` bound the size of an InfluxDB point.

Without them, flattening nested data could make a point thousands of times larger than its event.
"""

# Tags and fields must avoid these names: `stream` is this module's own tag, and the others belong to InfluxDB.
_RESERVED: Final = frozenset({"time", "stream", "_field", "_measurement", "_name"})
_UNWRITABLE: Final = re.compile(r'[\x00-\x1f]|\\(?![^\x00-\x1f\\,=" ])')
"""Matches the characters that an InfluxDB name cannot contain.

These are control characters, and any backslash that InfluxDB would read as an escape.
"""


class Field(NamedTuple):
    """A field with the type of its value. The names have no backslashes, because InfluxDB's errors alter those."""

    name: str
    measurement: str
    kind: str


class Point(NamedTuple):
    """An event as InfluxDB's point. The names are escaped, and `fields` maps each name to its written value."""

    position: int
    measurement: str
    tags: str
    fields: dict[str, str]
    time_ns: int

    def typed_fields(self) -> dict[Field, str]:
        """Return each field with its escaped name."""
        measurement = self.measurement.replace("\\", "")
        return {
            Field(name.replace("\\", ""), measurement, _kind(value)): name
            for name, value in self.fields.items()
        }

    def line(self) -> str:
        """Return the point in line protocol."""
        fields = ",".join(f"{name}={value}" for name, value in self.fields.items())
        return f"{self.measurement}{self.tags} {fields} {self.time_ns}\n"


def to_points(events: Sequence[Event]) -> tuple[list[Point], dict[int, str]]:
    """Convert events to points. Also return why an event could not be converted, keyed by its position."""
    points = []
    refused = {}
    for event in events:
        try:
            points.append(_point(event))
        except ValueError as error:
            refused[event.position] = str(error)
        except OverflowError:
            refused[event.position] = "a number is too large for InfluxDB's floats"
    return points, refused


def measurements_with(points: Sequence[Point], name: str, kind: str) -> list[str]:
    """Return the escaped measurements in which some point has a field of this name and type."""
    return sorted(
        {
            point.measurement
            for point in points
            if any((field.name, field.kind) == (name, kind) for field in point.typed_fields())
        }
    )


def rename(points: Sequence[Point], field: Field) -> set[str]:
    """Append `_<type>` to the field's name in each point that has the field. Return the new names."""
    names = set()
    for point in points:
        if (old := point.typed_fields().get(field)) is not None:
            new = old
            while new in point.fields:
                new += f"_{field.kind}"
            point.fields[new] = point.fields.pop(old)
            names.add(new.replace("\\", ""))
    return names


def _kind(value: str) -> str:
    return "string" if value[0] == '"' else "boolean" if value in {"true", "false"} else "float"


def _point(event: Event) -> Point:
    time_ns = event.clock_us * 1000 + event.version % SPREAD_NS
    if abs(time_ns) > MAX_NS:
        raise ValueError("InfluxDB stores only times from September 1677 to April 2262")
    measurement = _escape(event.event_type, ", ")
    if measurement.startswith("#"):  # InfluxDB would skip the line as a comment, and report success.
        measurement = "%23" + measurement[1:]
    tags = f",stream={_escape(event.stream_id, ',= ')}{_series_tags(event)}"
    if event.lost:
        tags += ",lost=true"
    elif event.event_type == LOST_TYPE:  # an ordinary event must not pass for a placeholder
        tags = tags.replace(",lost=", ",lost_=")
    fields: dict[str, str] = {}
    data = {"version": event.version} if event.lost else event.data
    _add_fields(fields, "", data if isinstance(data, dict) else {"value": data})
    if not fields:  # InfluxDB requires at least one field in every point.
        fields["event_id"] = _quote(event.event_id)
    return Point(event.position, measurement, tags, fields, time_ns)


def _series_tags(event: Event) -> str:
    """Return the original tags of an event that arrived in InfluxDB's line protocol.

    Such tags are stored both in the metadata and, as `,name=value`, in the stream id. Only entries found in both places
    are returned.
    """
    if event.metadata_raw is None or "," not in event.stream_id:
        return ""
    # Requiring both places keeps ordinary metadata from becoming tags. Only the stream id has the tags in escaped form,
    # so the comparison ignores backslashes.
    series = event.stream_id.replace("\\", "") + ","
    return "".join(
        f",{_key(name, ',= ')}={_escape(value, ',= ')}"
        for name, value in event.metadata.items()
        if isinstance(value, str) and name and value and f",{name}={value},".replace("\\", "") in series
    )


def _add_fields(fields: dict[str, str], path: str, members: dict[str, Any] | list[Any]) -> None:
    """Add a field for each value that is not null. The name of a nested value is its path, with dots."""
    for key, value in members.items() if isinstance(members, dict) else enumerate(members):
        name = f"{path}{key}"
        if len(name) > MAX_NAME_LENGTH or len(fields) > MAX_FIELDS:
            raise ValueError(
                f"a point may have {MAX_FIELDS:,} fields, with names of up to {MAX_NAME_LENGTH:,} characters"
            )
        if isinstance(value, (dict, list)):
            _add_fields(fields, f"{name}.", value)
        elif value is not None:
            name = _key(name, ',=" ')
            if name in fields:
                raise ValueError(f"two values in the data would both become the field {name[:80]!r}")
            fields[name] = _value(value)


def _value(value: str | bytes | float | Decimal) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, (str, bytes)):
        return _quote(value if isinstance(value, str) else b64encode(value).decode())
    # Write every number as a float. InfluxDB fixes a field's type at the first write, but a sensor may send 19 and then
    # 19.5.
    return repr(float(value))


def _quote(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _key(name: str, special: str) -> str:
    # This is the name of a tag or field. `special` has the characters that need a backslash in that part of the line.
    return f"{name}_" if not name or name in _RESERVED else _escape(name, special)


@lru_cache(maxsize=512)
def _escape(name: str, special: str) -> str:
    name = _UNWRITABLE.sub(lambda found: f"%{ord(found[0]):02X}", name)
    return name.translate({ord(character): f"\\{character}" for character in special})
