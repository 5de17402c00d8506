"""Decides which sensors of a value alarm have a low battery. This module does no I/O.

A weak battery recovers whenever it gets warm or can rest. So it stays low for longer than its tile warns.

A *tile* is a stream as the web page shows it (`ShownStream`). A battery enters `Batteries.low` when a field has a
warning, in the sensor's stream or in a battery stream of the same device. It leaves once the warning is gone, and
either its level has risen by `REPLACED_PERCENT` or it has seemed fine for `RECOVERY_US`.

Home Assistant does not say to which device an entity belongs, but it begins the entity's name with the device's. So
`cellar_battery` is the battery of `cellar_water_leak`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from shoal.base.findings import Finding
from shoal.features.alarms.probes import qualified
from shoal.features.alarms.state import LowBattery
from shoal.model.descriptions.index import DescriptionIndex
from shoal.sensors.home_assistant import BATTERY_NAME
from shoal.sensors.namesakes import Namesakes
from shoal.sensors.shown import LOW_BATTERY, ShownField, ShownStream
from shoal.sensors.topics import Entity, entity_of, topic_of
from shoal.sensors.well_known import LOW

REPLACED_PERCENT: Final = 40
"""A level that has risen by this much is that of a new battery."""
WEAK_PERCENT: Final = 30
RECOVERY_US: Final = 2 * 86_400_000_000
"""Any other battery must have been above `WEAK_PERCENT` and without a warning for this long, which spans two nights."""
MAX_LOW: Final = 200
_STREAMS_PER_DEVICE: Final = 8
_BATTERY: Final = re.compile(r"(?:batt|devicepower)[^/]*(?:/state)?\Z", re.IGNORECASE)
_BATTERY_IN_TITLE: Final = re.compile(r" (?:low )?batter(?!.* batter).*", re.IGNORECASE)
_OTHER_THING: Final = re.compile(r"_(?:batter|\d+_)")
"""What may follow a device's name in an entity that is none of its sensors: `home_battery_power`, `cellar_2_leak`."""


class _BatteryEntity(NamedTuple):
    """A battery of Home Assistant. `number` is the end of a name such as `cellar_battery_2`, or empty."""

    stream_id: str
    entity: Entity
    number: str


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
        self._entities: dict[str, list[_BatteryEntity]] = {}
        """Home Assistant's batteries by the names of their devices."""

    def follow(self, index: DescriptionIndex) -> bool:
        """Find the batteries that have streams of their own, and return whether those have changed."""
        if index is self._index and self._titles is self._namesakes.titles:
            return False
        self._index = index
        self._titles = self._namesakes.titles
        previous = self._of_devices, self._entities
        self._of_devices = {}
        self._entities = {}
        for name, title in self._titles.items():
            if "batter" in name and (entity := entity_of(name)):
                if found := BATTERY_NAME.fullmatch(entity.name):
                    battery = _BatteryEntity(name, entity, found["number"] or "")
                    self._entities.setdefault(found["device"], []).append(battery)
            elif "/" in name and (_BATTERY.search(name) or _BATTERY.search(title)):
                self._of_devices.setdefault(self._device(name), []).append(name)
        return (self._of_devices, self._entities) != previous

    def streams_of(self, stream_id: str) -> list[str]:
        """Return the other streams in which a sensor's device may report its battery, as a Shelly does."""
        if not (self._of_devices or self._entities):
            return []
        entity = entity_of(stream_id)
        found = self._named_like(entity) if entity else self._of_devices.get(self._device(stream_id), [])
        return sorted({*found} - {stream_id})[:_STREAMS_PER_DEVICE]

    def _named_like(self, sensor: Entity) -> list[str]:
        """Return the batteries of the device with the longest name that begins the name of `sensor`."""
        device = sensor.name
        while device:
            if found := [each for each in self._entities.get(device, ()) if each.entity.is_beside(sensor)]:
                rest = sensor.name.removeprefix(device)
                if _OTHER_THING.match(rest):
                    return []
                # Of two devices with one name, the second has a number after each entity. But a single entity also
                # gets one if its name was taken, so the number decides only where there is a choice.
                last = rest.rpartition("_")[2]
                same = [each for each in found if each.number == (f"_{last}" if last.isdecimal() else "")]
                return [each.stream_id for each in same or found]
            device = device.rpartition("_")[0]
        return []

    def _device(self, stream_id: str) -> str:
        """Return a key that the streams of one device share. If no device is known, `a/b/c` has the key `a/b`."""
        if device := topic_of(stream_id).device:
            # Cut the id after the device's name. The added slashes make the name match only at the start of a segment.
            return stream_id[: f"/{stream_id}".index(f"/{device}") + len(device)]
        return self._index.described(stream_id).device or stream_id.rpartition("/")[0] or stream_id

    def judge(self, sensor: ShownStream, streams: Mapping[str, ShownStream], now_us: int) -> None:
        """Note the latest values of a sensor. `streams` has those of `streams_of`."""
        name = sensor.stream_id
        candidates = [streams[each] for each in self.streams_of(name) if each in streams]
        if entity_of(name):
            candidates = _worth_a_warning(candidates)
        battery_streams = [each for each in candidates if not each.hidden and _belongs_to(each, sensor)]
        fields = [field for stream in (sensor, *battery_streams) for field in _newest(stream.fields)]
        percent = min(
            (each.battery_percent for each in fields if each.battery_percent is not UNSET), default=None
        )
        previous = self.low.pop(name, None)
        # Hiding the battery's tile is how the owner says that it is not this sensor's, so nothing needs to recover.
        if previous and any(each.hidden and each.stream_id == previous.stream for each in candidates):
            previous = None
        if any(each.warning == LOW_BATTERY for each in fields):
            # The finding is about this stream. With the oldest, it stays the same one when a further stream appears.
            source = min(battery_streams, key=lambda each: each.first_epoch_us, default=sensor)
            title = _device_title(source) if battery_streams else sensor.title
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
        field.battery_percent is not UNSET
        or field.warning == LOW_BATTERY
        or {*(field.words or {}).values()} == {*LOW}
    )


def _worth_a_warning(entities: Sequence[ShownStream]) -> list[ShownStream]:
    """Return the stream that each battery of a device in Home Assistant now has, or none if it is a phone's."""
    # An entity moves to another stream when its tags or its measurement change, and the old one keeps its last level.
    by_age = sorted(entities, key=lambda each: each.epoch_us)
    current = {entity[:2]: each for each in by_age if (entity := entity_of(each.stream_id))}.values()
    # A phone says whether it is charging. It runs low every few days, and tells its owner so itself.
    is_phone = any("charging" in str(field.value).lower() for each in current for field in each.fields[:1])
    return [] if is_phone else [*current]


def _device_title(battery: ShownStream) -> str:
    """Return the name of the device whose battery has this stream."""
    if entity_of(battery.stream_id):
        return _BATTERY_IN_TITLE.sub("", battery.title)
    return battery.device or battery.title


def _belongs_to(battery: ShownStream, sensor: ShownStream) -> bool:
    """Return whether the stream `battery` reports the battery of `sensor`.

    If its device is unknown, it may be another sensor with a neighbouring topic, such as `battery_room`. It then counts
    only if all its fields are diagnostics, and `sensor` has no battery field itself.
    """
    if not any(map(is_battery, battery.fields)):
        return False
    measures_more = not all(each.diagnostic for each in battery.fields)
    return bool(battery.device or entity_of(battery.stream_id)) or not (
        measures_more or any(map(is_battery, sensor.fields))
    )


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
