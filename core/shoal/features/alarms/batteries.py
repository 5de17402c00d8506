"""Decides which sensors of a value alarm have a low battery. This module does no I/O.

A weak battery recovers whenever it gets warm or can rest. So it stays low for longer than its tile warns.

A *tile* is a stream as the web page shows it (`ShownStream`). A battery enters `Batteries.low` when a field has a
warning, in the sensor's stream or in a battery stream of the same device. It leaves once the warning is gone, and
either its level has risen by `REPLACED_PERCENT` or it has seemed fine for `RECOVERY_US`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from shoal.base.findings import Finding
from shoal.features.alarms.probes import qualified
from shoal.features.alarms.state import LowBattery
from shoal.model.descriptions.index import DescriptionIndex
from shoal.sensors.namesakes import Namesakes
from shoal.sensors.shown import ShownField, ShownStream
from shoal.sensors.topics import topic_of
from shoal.sensors.well_known import LOW

REPLACED_PERCENT: Final = 40
"""A level that has risen by this much is that of a new battery."""
WEAK_PERCENT: Final = 30
RECOVERY_US: Final = 2 * 86_400_000_000
"""Any other battery must have been above `WEAK_PERCENT` and without a warning for this long, which spans two nights."""
MAX_LOW: Final = 200
_STREAMS_PER_DEVICE: Final = 4
_BATTERY: Final = re.compile(r"(?:batt|devicepower)[^/]*(?:/state)?\Z", re.IGNORECASE)


class Batteries:
    """The batteries of one alarm's sensors. `low` is stored with the alarm."""

    def __init__(self, store: str, namesakes: Namesakes, low: dict[str, LowBattery]) -> None:
        self.low = low
        """The low batteries by the stream of their sensor, which need not be the stream that reports the battery."""
        self._store = store
        self._namesakes = namesakes
        self._index = DescriptionIndex((), {})
        self._titles: Mapping[str, str] = {}
        self._of_devices: dict[str, list[str]] = {}
        """Maps each result of `_device` to the streams whose ids or titles look like that of a battery."""

    def follow(self, index: DescriptionIndex) -> bool:
        """Find the batteries that have streams of their own, and return whether those have changed."""
        if index is self._index and self._titles is self._namesakes.titles:
            return False
        self._index = index
        self._titles = self._namesakes.titles
        previous, self._of_devices = self._of_devices, {}
        for name, title in self._titles.items():
            if "/" in name and (_BATTERY.search(name) or _BATTERY.search(title)):
                self._of_devices.setdefault(self._device(name), []).append(name)
        return self._of_devices != previous

    def streams_of(self, stream_id: str) -> list[str]:
        """Return the other streams in which a sensor's device may report its battery, as a Shelly does."""
        if not self._of_devices:
            return []
        return sorted({*self._of_devices.get(self._device(stream_id), ())} - {stream_id})[
            :_STREAMS_PER_DEVICE
        ]

    def _device(self, stream_id: str) -> str:
        """Return a key that the streams of one device share. If no device is known, `a/b/c` has the key `a/b`."""
        if device := topic_of(stream_id).device:
            # Cut the id after the device's name. The added slashes make the name match only at the start of a segment.
            return stream_id[: f"/{stream_id}".index(f"/{device}") + len(device)]
        return self._index.described(stream_id).device or stream_id.rpartition("/")[0] or stream_id

    def judge(self, sensor: ShownStream, streams: Mapping[str, ShownStream], now_us: int) -> None:
        """Note the latest values of a sensor. `streams` has those of `streams_of`."""
        name = sensor.stream_id
        candidates = (streams[each] for each in self.streams_of(name) if each in streams)
        battery_streams = [each for each in candidates if not each.hidden and _belongs_to(each, sensor)]
        fields = [field for stream in (sensor, *battery_streams) for field in _newest(stream.fields)]
        percent = min(
            (each.battery_percent for each in fields if each.battery_percent is not UNSET), default=None
        )
        previous = self.low.pop(name, None)
        if any(each.warning for each in fields):
            source = battery_streams[0] if battery_streams else sensor
            title = (battery_streams[0].device if battery_streams else None) or source.title
            levels = (percent, previous.percent if previous else None)
            lowest = min((each for each in levels if each is not None), default=None)
            if len(self.low) < MAX_LOW:
                self.low[name] = LowBattery(source.stream_id, title, lowest)
        elif previous and (lasting := _unless_recovered(previous, percent, now_us)):
            self.low[name] = lasting

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each low battery."""
        for each in self.low.values():
            level = (
                f" ({each.percent:g} %)" if each.percent is not None and each.percent <= WEAK_PERCENT else ""
            )
            what = f"{qualified(self._namesakes, each.stream, each.title)} has a low battery{level}"
            remedy = "replace or charge it"
            if each.fine_since_us is not None:
                remedy = "it seems fine again, and this warning ends if that lasts for two days"
            data = {"title": each.title, "stream": each.stream}
            yield Finding("alarm-sensor-battery", "warning", what, remedy, each.stream, data).in_store(
                self._store
            )


def is_battery(field: ShownField) -> bool:
    """Return whether a field is the level of a battery, or says whether that is low."""
    return (
        field.battery_percent is not UNSET or bool(field.warning) or {*(field.words or {}).values()} == {*LOW}
    )


def _belongs_to(battery: ShownStream, sensor: ShownStream) -> bool:
    """Return whether the stream `battery` reports the battery of `sensor`.

    If its device is unknown, it may be another sensor with a neighbouring topic, such as `battery_room`. It then counts
    only if all its fields are diagnostics, and `sensor` has no battery field itself.
    """
    if not any(map(is_battery, battery.fields)):
        return False
    measures_more = not all(each.diagnostic for each in battery.fields)
    return bool(battery.device) or not (measures_more or any(map(is_battery, sensor.fields)))


def _newest(fields: Sequence[ShownField]) -> list[ShownField]:
    """Leave out the values that a later event of another type has replaced."""
    return [*{each.field: each for each in sorted(fields, key=lambda each: each.epoch_us)}.values()]


def _unless_recovered(low: LowBattery, percent: float | None, now_us: int) -> LowBattery | None:
    """Update a low battery whose tile no longer warns. Return None if it was replaced or has recovered."""
    if percent is not None and percent <= WEAK_PERCENT:
        return replace(low, fine_since_us=None)
    if percent is not None and low.percent is not None and percent - low.percent >= REPLACED_PERCENT:
        return None
    # `min` keeps the start out of the future if the clock was set back.
    since_us = min(low.fine_since_us or now_us, now_us)
    return None if now_us - since_us >= RECOVERY_US else replace(low, fine_since_us=since_us)
