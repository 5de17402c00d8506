"""Reduces readings to one summary per minute. This module does no I/O.

A summary has flat fields:

- For a gauge: the last value (under the gauge's name), the minimum, the maximum and the sum.
- For a counter: the total increase (under the counter's name), and the smallest, largest and last increase.

Totals and sums are tagged `$sum`, which makes aggregation add them up. Summaries therefore aggregate to the same totals
as their readings.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final

from shoal.base.ids import unpack
from shoal.base.tagged import is_number
from shoal.types import Event, NewEvent
from shoal_device.readings import COUNTERS, GAUGES, LAST_VALUES, MEASURED

SUMMARISED: Final = "board_minute_summarised"
MINUTE_US: Final = 60_000_000
MAX_READINGS: Final = 600
"""The maximum number of readings in a one-minute summary: a minute's worth at the fastest sampling rate.

The limit ensures that a summary is completed even if the clock stops.
"""

Reading = Mapping[str, Any]


class Minutes:
    """Consumes a stream's readings in order, and returns each minute's summary when the next minute begins.

    The same readings always produce the same summaries with the same ids, even after the agent restarts.
    """

    def __init__(self, stream_id: str) -> None:
        self._stream_id = stream_id
        self._readings: list[Reading] = []
        self._minute = self._first = self._last = -1
        """The minute of `_readings`, counted from 1970, and the versions of the first and the last of them."""
        self._occurred_us: int | None = None

    def add(self, event: Event) -> NewEvent | None:
        """Process the stream's next event. If it starts a new minute, return the previous minute's summary."""
        if event.event_type != MEASURED or not isinstance(event.data, dict):
            return None
        measured_us = event.data.get("measured_epoch_us")
        minute = (measured_us if isinstance(measured_us, int) else event.epoch_us) // MINUTE_US
        completed = None
        if self._readings and (minute != self._minute or len(self._readings) >= MAX_READINGS):
            completed = self._summary()
            self._readings = []
        if not self._readings:
            self._minute = minute
            self._first = event.version
        self._readings.append(event.data)
        self._last = event.version
        # The two times are equal if the reading was appended with its own `occurred_at`.
        self._occurred_us = measured_us if measured_us == event.clock_us else None
        return completed

    def _summary(self) -> NewEvent:
        """Build the minute's summary event, copying `occurred_at` from the last reading.

        If that reading has no `occurred_at`, the summary gets none either. A later clock correction then shifts both
        alike.
        """
        data = {
            "minute_epoch_us": self._minute * MINUTE_US,
            "through_version": self._last,
            **summarised(self._readings),
        }
        return NewEvent(SUMMARISED, data, event_id=self._event_id(), occurred_at=self._occurred_us)

    def _event_id(self) -> str:
        """Return a deterministic UUIDv7 for this minute's summary event.

        The id is derived from the minute, the stream id and the first reading's version.
        """
        digest = blake2b(f"{self._first} {self._stream_id}".encode(), digest_size=10).digest()
        milliseconds = self._minute * MINUTE_US // 1000 % 2**48
        number = milliseconds << 80 | int.from_bytes(digest)
        # Overwrite the four bits of the UUID's version with 7, and the two bits of its variant with binary 10.
        number = number & ~(0xF << 76) | 7 << 76
        number = number & ~(3 << 62) | 2 << 62
        return unpack(number.to_bytes(16))


def through_version(summary: Event) -> int | None:
    """The version of the last reading that a summary covers; None for an event that is not a summary."""
    data = summary.data
    found = data.get("through_version") if isinstance(data, dict) else None
    return found if summary.event_type == SUMMARISED and isinstance(found, int) else None


def summarised(readings: Sequence[Reading]) -> dict[str, Any]:
    """Combine one or more readings into the data of a single summary event."""
    last = readings[-1]
    data: dict[str, Any] = {"measurements": {"$sum": len(readings)}}
    dropped = sum(_increases(readings, "measurements_dropped"))
    if dropped:
        data["measurements_dropped"] = {"$sum": dropped}
    for name in GAUGES:
        data |= _gauge(name, [reading.get(name) for reading in readings])
    for name in COUNTERS:
        if values := list(_increases(readings, name)):
            data |= {
                name: {"$sum": sum(values)},
                f"{name}_min": min(values),
                f"{name}_max": max(values),
                f"{name}_last": values[-1],
            }
    sensors = [found for each in readings if isinstance(found := each.get("temperatures_celsius"), dict)]
    for chip in sorted({chip for sensor in sensors for chip in sensor}):
        gauge = _gauge(f"{chip}_celsius", values := [sensor.get(chip) for sensor in sensors])
        data |= gauge | {f"{chip}_celsius_count": {"$sum": sum(map(is_number, values))}}
    return data | {name: last[name] for name in LAST_VALUES if name in last}


def _gauge(name: str, found: Sequence[Any]) -> dict[str, Any]:
    values = [value for value in found if is_number(value)]
    if not values:
        return {}
    return {
        name: values[-1],
        f"{name}_min": min(values),
        f"{name}_max": max(values),
        f"{name}_sum": {"$sum": round(sum(values), 3)},
    }


def _increases(readings: Sequence[Reading], name: str) -> Iterator[Any]:
    for reading in readings:
        tagged = reading.get(name)
        if isinstance(tagged, dict) and is_number(increase := tagged.get("$sum")):
            yield increase
