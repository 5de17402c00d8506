"""Keeps what the messages on a broker have said about its sensors, and decides which messages are stored.

The inventory learns in two ways:

- A discovery message of Home Assistant, Tasmota or Zigbee2MQTT *names* other topics. It replaces all that its own topic
  has said before. `description_limit` is None for every topic that carries no such messages.
- A *measurement* of a Tasmota or a Shelly is recognised by its topic and its fields, and so describes itself. Its
  fields are added to those that are already known.

The messages on named topics and the measurements are stored as events.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from shoal.features.connectors.mqtt.discovery import home_assistant, shelly, tasmota, zigbee2mqtt
from shoal.features.connectors.mqtt.discovery.named_topics import NamedTopics
from shoal.features.connectors.mqtt.discovery.rules import (
    ENTITY_TOPIC,
    FILTERS,
    TASMOTA_TOPIC,
    check_topic,
    description_limit,
    is_noise,
)
from shoal.features.connectors.mqtt.discovery.values import Parsed, most_important
from shoal.features.connectors.mqtt.topics import pattern_of
from shoal.model.descriptions.types import StreamDescription

# These three limits hold for each system, so that a flood of one kind of message leaves room for the other kinds.
MAX_DESCRIPTIONS: Final = 5_000
MAX_TOPICS: Final = 2_000
MAX_BYTES: Final = 2 << 20
MAX_WILDCARDS: Final = 200

_REASONS: Final = 3
_MEASUREMENT_BYTES: Final = 16 << 10
# `FILTERS` are the topic filters to which discovery always subscribes.
_ALWAYS_HEARD: Final = pattern_of(FILTERS)


class Changes(NamedTuple):
    """The new descriptions of each source that has changed, and whether `Inventory.filters` may have changed."""

    sources: dict[str, list[StreamDescription]]
    filters: bool


@dataclass
class _Usage:
    """How much of its limits one system uses. `topics` counts the descriptions of each topic."""

    descriptions: int = 0
    size_bytes: int = 0
    topics: Counter[str] = field(default_factory=Counter)

    def add(self, descriptions: Sequence[StreamDescription], sign: int) -> None:
        self.descriptions += sign * len(descriptions)
        self.size_bytes += sign * sum(len(msgspec.json.encode(each)) for each in descriptions)
        for topic in _topics(descriptions):
            self.topics[topic] += sign
            if not self.topics[topic]:
                del self.topics[topic]

    def exceeded(self) -> str | None:
        limits = (
            (self.descriptions, MAX_DESCRIPTIONS, "descriptions"),
            (len(self.topics), MAX_TOPICS, "topics"),
            (self.size_bytes, MAX_BYTES, "bytes of descriptions"),
        )
        return next((f"{limit} {what}" for used, limit, what in limits if used > limit), None)


class Inventory:
    """The descriptions of each source. A source is the topic of the message that they were read from.

    Tasmota's and Shelly's measurements are their own sources. In a description, `stream` is the topic that it is about.
    One whose `topic` is None only names a device. When a limit is reached, new descriptions are refused and old ones
    stay. `saved` has the stored descriptions of an earlier run, by source.
    """

    def __init__(self, saved: Mapping[str, Sequence[StreamDescription]] | None = None) -> None:
        self._sources: dict[str, list[StreamDescription]] = {}
        self._usage: defaultdict[str, _Usage] = defaultdict(_Usage)
        self._named = NamedTopics()
        self._changed: set[str] = set()
        self._filters_changed = False
        for source, descriptions in (saved or {}).items():
            # In the store, `stream` is the id of a stream. Here it must be the topic again.
            restored = [
                replace(each, stream=each.topic or source, is_pattern="+" in (each.topic or ""))
                for each in descriptions
            ]
            restored.sort(key=lambda each: each.stream)
            self._usage[_system(source)].add(restored, 1)
            self._set(source, restored)
        # What was restored must not count as a change.
        self.changes()

    def read(self, topic: str, payload: bytes) -> list[str]:
        """Learn from any message, and return the reasons why it or parts of it were refused."""
        limit = description_limit(topic)
        try:
            # Only the topics of descriptions have a limit. Any other message may be a measurement.
            if limit is None:
                self._learn(topic, payload)
                return []
            if len(payload) > limit:
                return [f"the description was refused, because it has more than {limit} bytes"]
            reasons = self._read_description(topic, payload)
        except ValueError as error:
            return [f"{'the message' if limit is None else 'the description'} was refused, because {error}"]
        return [f"a part of the description was refused, because {each}" for each in reasons]

    def stores(self, topic: str, payload: bytes) -> bool:
        """Whether a message, which `read` has seen, is to be stored."""
        # A topic is admitted if it matches a named wildcard, each of which takes only a limited number of topics.
        if topic in self._named or self._named.has_admitted(topic):
            return True
        if topic not in self._sources or description_limit(topic) is not None:
            return False
        # A Shelly sends its measurements and all its other news on this one topic.
        return not topic.endswith("/events/rpc") or self._measurements(topic, payload) is not None

    def filters(self) -> list[str]:
        """Return the filters to listen to besides `FILTERS`. None is covered by another."""
        return sorted(
            each
            for each in self._named
            if not _ALWAYS_HEARD.fullmatch(each) and not self._named.covering(each)
        )

    def sources(self) -> dict[str, list[StreamDescription]]:
        """Return the descriptions of every source."""
        return dict(self._sources)

    def counts(self) -> tuple[int, int]:
        """Return the numbers of devices and of topics. A topic without a device counts as a device."""
        shown = [each for descriptions in self._sources.values() for each in descriptions if each.topic]
        devices = {each.topic: each.device for each in shown if each.device}
        topics = {each.topic for each in shown}
        return len({devices.get(topic, topic) for topic in topics}), len(topics)

    def changes(self) -> Changes:
        """Return what has changed since the last call. A source that has gone has no descriptions."""
        changes = Changes(
            {each: self._sources.get(each, []) for each in self._changed}, self._filters_changed
        )
        self._changed = set()
        self._filters_changed = False
        return changes

    def _read_description(self, source: str, payload: bytes) -> list[str]:
        # An empty message removes the descriptions of its source.
        parsed: Parsed | None = Parsed([], [])
        if payload.strip():
            check_topic(source)
            if ENTITY_TOPIC.fullmatch(source):
                parsed = home_assistant.parse(source, payload)
            else:
                parsed = (tasmota if TASMOTA_TOPIC.fullmatch(source) else zigbee2mqtt).parse(source, payload)
        # Home Assistant's notice that an entity moves to another topic gives None, and leaves the description as it is.
        if parsed is None:
            return []
        self._replace(source, sorted(parsed.descriptions, key=lambda each: each.stream))
        # A measurement may have described such a topic already, with a device that was only guessed.
        for topic in _topics(parsed.descriptions):
            if topic in self._sources:
                self._replace(topic, [self._unless_named(each) for each in self._sources[topic]])
        return [*dict.fromkeys(parsed.refusals)][:_REASONS]

    def _learn(self, topic: str, payload: bytes) -> None:
        if not payload or topic.startswith("$"):
            return
        if self._named.wildcards and not is_noise(topic):
            self._named.admit(topic)
        if (learnt := self._measurements(topic, payload)) is None:
            return
        check_topic(topic)
        # A message may have only the fields that have changed.
        known_fields = self._sources[topic][0].fields if topic in self._sources else {}
        self._replace(
            topic, [self._unless_named(replace(learnt, fields=most_important(known_fields | learnt.fields)))]
        )

    def _measurements(self, topic: str, payload: bytes) -> StreamDescription | None:
        # A large payload is not parsed, but its topic alone may still show that it is a measurement.
        if len(payload) > _MEASUREMENT_BYTES:
            payload = b""
        is_named = topic in self._named
        return tasmota.measurements(topic, payload, is_named=is_named) or shelly.measurements(topic, payload)

    def _unless_named(self, learnt: StreamDescription) -> StreamDescription:
        """Drop the device that was guessed from a measurement's topic, if a discovery message names that topic."""
        return replace(learnt, device=None, device_name=None) if learnt.stream in self._named else learnt

    def _replace(self, source: str, new: list[StreamDescription]) -> None:
        """Replace the descriptions of a source. Raises ValueError if that would exceed a limit."""
        old = self._sources.get(source, [])
        if new == old:
            return
        usage = self._usage[_system(source)]
        usage.add(old, -1)
        usage.add(new, 1)
        exceeded = usage.exceeded() if new else None
        wildcards = sum("+" in each and each not in self._named for each in _topics(new))
        if wildcards and self._named.wildcards + wildcards > MAX_WILDCARDS:
            exceeded = f"{MAX_WILDCARDS} topics with wildcards"
        if exceeded:
            usage.add(new, -1)
            usage.add(old, 1)
            raise ValueError(
                f"discovery keeps at most {exceeded} of this kind: remove unused descriptions from the broker, "
                "or add the sensor's topic to the input's topics"
            )
        self._set(source, new)

    def _set(self, source: str, new: list[StreamDescription]) -> None:
        old = self._sources.pop(source, [])
        if new:
            self._sources[source] = new
        self._changed.add(source)
        if description_limit(source) is not None:
            self._filters_changed |= self._named.change(_topics(new), _topics(old))


def _topics(descriptions: Sequence[StreamDescription]) -> list[str]:
    return [each.topic for each in descriptions if each.topic is not None]


def _system(source: str) -> str:
    """Return the group of sources with which this one shares its limits."""
    if description_limit(source) is None:
        return "measurements"
    # The "other lists" are Zigbee2MQTT's lists of devices below any base topic but the default one.
    first = source.partition("/")[0]
    return first if first in ("homeassistant", "tasmota", "zigbee2mqtt") else "other lists"
