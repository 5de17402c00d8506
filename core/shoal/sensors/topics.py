"""Recognises the topics of common publishers in a stream's id."""

from __future__ import annotations

import re
from typing import Final, Literal, NamedTuple

from shoal.model.descriptions.entities import ENTITY

Publisher = Literal["zigbee2mqtt", "tasmota", "shelly1", "shelly2", "home_assistant", "esphome"]

_TASMOTA_END: Final = r"(?P<part>SENSOR|STATE|LWT|RESULT|POWER\d*|INFO\d|STATUS\d*|UPTIME)"
_ESPHOME_KINDS: Final = "sensor|binary_sensor|text_sensor|switch|light|fan|cover|lock|number|select"
_DOMAINS: Final = rf"{_ESPHOME_KINDS}|input_[a-z]+|climate|valve|person|device_tracker|alarm_control_panel"
# By default, a stream's id is the input's name and then the topic, as in `home/tele/plug/SENSOR`. So a shape may begin
# at any level, and the first shape that matches wins. The lookaheads for a repeated prefix pass over an input that is
# named after its publisher, as in `zigbee2mqtt/zigbee2mqtt/leak`.
#
# `shelly1` and `shelly2` are the generations of Shelly's devices. Only the second has `status/` and `events/`, even
# below `shellies/`, and it names its components like `switch:0` or `pm1:0`.
#
# Home Assistant's `mqtt_statestream` has ESPHome's shape, and only the manual's base topic, `ha`, tells the two apart.
# The base topic `homeassistant` would not do, because self-made devices publish their steady readings there.
_SHAPES: Final[tuple[tuple[Publisher, str], ...]] = (
    ("zigbee2mqtt", r"zigbee2mqtt/(?P<device>bridge)/(?P<part>.+)"),
    ("zigbee2mqtt", r"zigbee2mqtt/(?!zigbee2mqtt/)(?P<device>.+?)(?:/(?P<part>availability|action|[sg]et))?"),
    ("tasmota", rf"(?:tele|stat)/(?P<device>[^/]+)/{_TASMOTA_END}"),
    ("tasmota", rf"(?P<device>[^/]+)/(?:tele|stat)/{_TASMOTA_END}"),
    ("shelly1", r"shellies/(?!shellies/)(?P<device>[^/]+)/(?P<part>(?!status/|events/).+)"),
    ("shelly2", r"(?P<device>[^/]+)/(?:events/rpc|status/(?P<part>[a-z]+1?:\d+))"),
    ("shelly2", r"(?P<device>shelly[^/]+)/(?:status/)?(?P<part>online|sys|wifi|cloud|mqtt|ble|ws)"),
    ("home_assistant", rf"ha/(?P<device>)(?:{_DOMAINS})/(?P<part>\w+)/state"),
    ("esphome", rf"(?P<device>[^/]+)/(?:{_ESPHOME_KINDS})/(?P<part>[^/]+)/state"),
)
_PATTERNS: Final = [(publisher, re.compile(rf"(?:^|/){shape}\Z")) for publisher, shape in _SHAPES]
_SERIES: Final = re.compile(r"[^\\/,=]+(?:,[^\\/,=]+=[^\\,=]+)+")
"""Matches a line protocol series with tags, such as `climate,room=barn`."""
_TAG: Final = re.compile(r"(?<!\\),(\w+)=((?:\\.|[^\\,])*)")
_OWN_TAGS: Final = (
    "domain",
    "entity_id",
    "friendly_name",
    "device_class",
    "state_class",
    "unit_of_measurement",
    "icon",
)
"""The tags that differ between the entities of one device. All but the first two come from `tags_attributes`."""
_ROOM_TAGS: Final = ("room", "area", "location")


class Topic(NamedTuple):
    """A stream's publisher, the device's name in the topic, and which part of the device the stream is about."""

    publisher: Publisher | None = None
    device: str = ""
    part: str = ""

    @property
    def is_diagnostic(self) -> bool:
        """Whether the topic reports on the device itself, and not on what the device measures."""
        if self.publisher == "tasmota":
            return self.part.startswith(("STATE", "LWT", "RESULT", "INFO", "UPTIME"))
        if self.publisher == "zigbee2mqtt":
            return self.device == "bridge" or self.part in {"availability", "set", "get"}
        if self.publisher == "shelly1":
            # A relay reports its own temperature here. A thermometer's is below `sensor`.
            return self.part.startswith(("temperature", "overtemperature", "info", "announce"))
        # A component with readings has a number, as in `switch:0`. The others are parts such as `sys` and `wifi`.
        return self.publisher == "shelly2" and bool(self.part) and ":" not in self.part


class Entity(NamedTuple):
    """One value that Home Assistant tracks. `sensor.attic_battery` has the domain `sensor`, and the rest is its name.

    `site` has what tells several Home Assistants apart: the levels before the base topic, or the owner's own tags.
    """

    domain: str
    name: str
    site: dict[str, str]

    def is_beside(self, other: Entity) -> bool:
        """Whether one Home Assistant may have sent both. A tag that only one of them has says nothing."""
        return all(other.site.get(key, value) == value for key, value in self.site.items())


def entity_of(stream_id: str) -> Entity | None:
    """Return the entity that Home Assistant writes to a stream, in line protocol or with `mqtt_statestream`."""
    if found := ENTITY.search(stream_id):
        tags = {key: value for key, value in _TAG.findall(stream_id) if key not in _OWN_TAGS}
        return Entity(found["domain"], found["name"], tags | {"/": ""})
    # The first test spares the streams of all other senders the search for their publisher.
    if "ha/" in stream_id and topic_of(stream_id).publisher == "home_assistant":
        base, domain, name, _ = stream_id.rsplit("/", 3)
        return Entity(domain, name, {"/": base})
    return None


def topic_of(stream_id: str) -> Topic:
    """Return what a stream's id says about its publisher."""
    for publisher, pattern in _PATTERNS:
        if found := pattern.search(stream_id):
            return Topic(publisher, found["device"], found["part"] or "")
    return Topic()


def series_names(stream_id: str) -> tuple[str, str | None] | None:
    """Return a title and a room for a line protocol series with tags, or None for any other stream."""
    if not _SERIES.fullmatch(stream_id := stream_id.replace("\\ ", " ")):
        return None
    measurement, *pairs = stream_id.split(",")
    tags = dict(pair.split("=") for pair in pairs)
    # A number or a single letter means little without its key.
    values = (
        f"{key} {value}" if value.isdecimal() or len(value) < 2 else value for key, value in tags.items()
    )
    room = next((readable(tags[key]) for key in _ROOM_TAGS if key in tags), None)
    return " ".join((readable(measurement), *values)), room


def last_name(stream_id: str) -> str:
    """Return the name of a bare value: the last level of its topic, or the measurement of a line protocol series."""
    # A bare value is a payload such as `21.5`, which has no field name. Where the last level says too little, the one
    # before it helps: `relay/0` gives `relay_0`, and ESPHome's `sensor/humidity/state` gives `humidity`.
    *before, last = stream_id.split("/")
    if not before:
        return last.partition(",")[0]
    if last.isdecimal():
        return f"{before[-1]}_{last}"
    is_named_before = last == "state" and topic_of(stream_id).publisher in {"esphome", "home_assistant"}
    return before[-1] if is_named_before else last


def readable(name: str) -> str:
    """Return a name with spaces between its words, beginning with a capital unless it has its own."""
    words = " ".join(re.sub(r"[_/]", " ", name).split()) or name
    return words[:1].upper() + words[1:] if words[:2].islower() or words.islower() else words
