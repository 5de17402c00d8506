"""Decides which MQTT messages an input stores, and turns them into events."""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from shoal.errors import InvalidRequest
from shoal.features.connectors.definitions import InputDefinition
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.payloads import data_of, fallback_of, time_of
from shoal.features.connectors.mqtt.topics import PLACEHOLDER, check_filter, check_template, pattern_of
from shoal.model.encoding.names import check_event_type, check_writable_stream_id
from shoal.model.machine.commands import TimedEvent
from shoal.model.series.series import field_path, value_at
from shoal.outbound.marked_ids import marked_id
from shoal.store.common.zones import parse_zone
from shoal.types import Limits

_PLACEHOLDERS: Final = ("name", "topic", *"123456789")
_NOTIFICATION: Final = re.compile(rb'\{"id":"([0-9a-f-]{36})","state":')


class Mapped(NamedTuple):
    """The event made from an MQTT message. If its time or its data could not be read, `warning` says why."""

    stream_id: str
    event: TimedEvent
    warning: str | None


def origin_of(store: str, history: str) -> str:
    """Return a hash that identifies a store. Output connectors put it in the `origin` field of their MQTT messages."""
    return blake2b(f"{store} {history}".encode(), digest_size=8).hexdigest()


def is_own(payload: bytes, store: str, history: str, origin: bytes) -> bool:
    """Return whether this store itself published the MQTT payload. `origin` is the store's hash from `origin_of`."""
    # Search the whole payload. If another store has republished the message, our `origin` field is inside a nested
    # object.
    if b'"origin":"%s"' % origin in payload:
        return True
    found = _NOTIFICATION.match(payload)
    return found is not None and marked_id(found[1].decode(), store, history) == found[1].decode()


class Mapping:
    """Converts the MQTT messages of one input to events. An invalid definition raises InvalidRequest."""

    def __init__(self, name: str, definition: InputDefinition, limits: Limits) -> None:
        for field, filters in (("topics", definition.topics), ("exclude", definition.exclude)):
            for index, text in enumerate(filters):
                check_filter(text, f"/{field}/{index}")
        self._name, self._limits = name, limits
        self.discovers = definition.discover
        self._wanted, self._excluded = pattern_of(definition.topics), pattern_of(definition.exclude)
        self._stream = definition.stream_template or "{name}/{topic}"
        self._type = definition.type_template or "message"
        for pointer, template, check in (
            ("/stream_template", self._stream, check_writable_stream_id),
            ("/type_template", self._type, check_event_type),
        ):
            try:
                check_template(template, _PLACEHOLDERS)
            except ValueError as error:
                raise InvalidRequest(str(error), pointer=pointer) from None
            check(self._fill(template, "/".join("x" * 9)), limits, pointer)
        if definition.time_zone and not definition.time_field:
            raise InvalidRequest(
                "a time zone applies only to a time field: set a time field too", pointer="/time_zone"
            )
        self._time_path = field_path(definition.time_field, "/time_field") if definition.time_field else None
        self._zone = parse_zone(definition.time_zone, "/time_zone") if definition.time_zone else None
        self.no_time_field = (
            f"stored with the time of arrival, because no message had the field {definition.time_field}: "
            "correct the input's time field, or give this topic an input without one"
        )
        self.max_bytes = min(definition.max_message_bytes, limits.event_bytes)
        self._cached_names = lru_cache(maxsize=1024)(self._names)

    def event_of(self, message: Message, event_id: bytes, now_us: int) -> Mapped | None:
        """Return the event for a message, or None if it is empty or not wanted. Raises InvalidRequest."""
        short = len(message.topic) <= self._limits.stream_id_bytes
        find = self._cached_names if short else self._names
        names = find(message.topic, discovered=message.discovered) if message.size else None
        if names is None:
            return None
        if message.size > self.max_bytes:
            raise InvalidRequest(
                f"the message has {message.size} bytes, but the limit is {self.max_bytes}: raise the input's limit, "
                "or exclude the topic"
            )
        if len(message.payload) < message.size:
            raise InvalidRequest("the properties of the message are too large")
        stream_id, event_type, metadata = names
        data, content_type, value = data_of(message.payload, self._limits)
        if len(data) + len(metadata) > self._limits.event_bytes:
            raise InvalidRequest(f"the event would have more than {self._limits.event_bytes} bytes")
        occurred_us, warning = None, fallback_of(message.payload, value)
        if self._time_path and (time := value_at(value, self._time_path)) is not None:
            try:
                occurred_us = time_of(time, self._zone, now_us)
            except ValueError as error:
                warning = f"stored with the time of arrival, because {error}"
        elif self._time_path:
            warning = warning or self.no_time_field
        event = TimedEvent(event_id, False, event_type, data, content_type, metadata, None, None, occurred_us)  # noqa: FBT003
        return Mapped(stream_id, event, warning)

    def is_own_topic(self, topic: str) -> bool:
        """Return whether the topic matches one of the definition's `topics`."""
        return self._wanted.fullmatch(topic) is not None

    def excludes(self, topic: str) -> bool:
        """Return whether the topic matches one of the definition's `exclude`."""
        return self._excluded.fullmatch(topic) is not None

    def stream_of(self, topic: str) -> str | None:
        """Return the stream id for a topic, or None if it has no valid one, which `event_of` reports."""
        try:
            stream_id = self._fill(self._stream, topic)
            check_writable_stream_id(stream_id, self._limits, "the stream id")
        except InvalidRequest:
            return None
        return stream_id

    def _names(self, encoded_topic: bytes, *, discovered: bool) -> tuple[str, str, bytes] | None:
        """Return the stream id, event type and metadata for a topic, or None if the topic is not wanted."""
        try:
            topic = encoded_topic.decode()
        except UnicodeDecodeError:
            raise InvalidRequest("the topic is not valid UTF-8") from None
        if not (discovered or self.is_own_topic(topic)) or self.excludes(topic):
            return None
        stream_id, event_type = self._fill(self._stream, topic), self._fill(self._type, topic)
        check_writable_stream_id(stream_id, self._limits, "the stream id")
        check_event_type(event_type, self._limits, "the event type")
        return stream_id, event_type, msgspec.json.encode({"topic": topic})

    def _fill(self, template: str, topic: str) -> str:
        values = dict(zip(_PLACEHOLDERS, [self._name, topic, *topic.split("/")], strict=False))
        try:
            return PLACEHOLDER.sub(lambda found: values[found[1]], template)
        except KeyError as error:
            raise InvalidRequest(f"the topic has no level {error.args[0]}, which {template} needs") from None
