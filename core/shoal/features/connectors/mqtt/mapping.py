"""Decides which MQTT messages an input stores, and turns them into events."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from shoal.base.wildcard import compile_wildcard
from shoal.errors import InvalidRequest
from shoal.features.connectors.definitions import EACH_ITEM, InputDefinition
from shoal.features.connectors.mqtt.lists import (
    Item,
    Levels,
    decode_message,
    field_of,
    has_innermost,
    items_of,
    lists_of,
    name_of,
    path_in_message,
)
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.payloads import data_of, fallback_of, time_of
from shoal.features.connectors.mqtt.templates import Template
from shoal.features.connectors.mqtt.topics import check_filter, pattern_of
from shoal.model.encoding.names import check_event_type, check_writable_stream_id
from shoal.model.machine.commands import TimedEvent
from shoal.model.machine.sizes import proposed_bytes
from shoal.model.series.series import FieldPath, field_name
from shoal.outbound.marked_ids import marked_id
from shoal.store.common.zones import parse_zone
from shoal.types import Limits

NEVER_HAD: Final = "because no message had the"
"""A part of each warning about a list or a time field that a topic has never had."""

_BY_TOPIC: Final = "{name}/{topic}"
_DEFAULT_TYPE: Final = "message"
_REMEDY: Final = "correct the sender or the template"
_SAMPLE_TOPIC: Final = "/".join("x" * 9)
"""A topic of nine levels, with which the templates are tried before any message arrives."""
_NOTIFICATION: Final = re.compile(rb'\{"id":"([0-9a-f-]{36})","state":')
"""The beginning of an alarm's notification. Its id shows which store has sent it (see `marked_id`)."""
_RETAINED: Final = b',"retained":true}'
"""The end of the metadata of an event whose age is unknown, because its message was replayed."""


class Mapped(NamedTuple):
    """The event made from an MQTT message. If its time, its data or its stream is a fallback, `warning` says why."""

    stream_id: str
    event: TimedEvent
    warning: str | None


class Converted(NamedTuple):
    """A message as one event, by which its repeats are recognised, and the `events` to store for it.

    Those are its items if it `is_split`, and otherwise only the whole. `has_list` says that the message has the
    innermost list that the input names, even if it was not split.
    """

    whole: Mapped
    events: list[Mapped]
    has_list: bool = False

    @property
    def is_split(self) -> bool:
        """Whether the events are the items of a list."""
        return self.events[0].event is not self.whole.event

    @property
    def size_bytes(self) -> int:
        """The size of the events."""
        return sum(map(_size_bytes, self.events))


def _size_bytes(mapped: Mapped) -> int:
    return len(mapped.stream_id) + proposed_bytes(mapped.event)


def unmarked(metadata: bytes | None) -> bytes:
    """Return an event's metadata as it is for a new message of the same topic, which lacks the key `retained`."""
    metadata = metadata or b""
    return metadata.removesuffix(_RETAINED) + b"}" if metadata.endswith(_RETAINED) else metadata


def origin_of(store: str, history: str) -> str:
    """Return a hash that identifies a store. Output connectors put it in the `origin` field of their MQTT messages."""
    return blake2b(f"{store} {history}".encode(), digest_size=8).hexdigest()


def is_own(payload: bytes, store: str, history: str, origin: bytes) -> bool:
    """Return whether this store itself published the MQTT payload. `origin` is the store's hash from `origin_of`."""
    # Search the whole payload. If another store has republished the message, our `origin` field is inside a nested
    # object.
    if b'"origin":"%s"' % origin in payload:
        return True
    # `marked_id` replaces the end of an id with a hash that depends on the store. Only an id that this store has
    # already marked stays the same.
    found = _NOTIFICATION.match(payload)
    return found is not None and marked_id(found[1].decode(), store, history) == found[1].decode()


class Mapping:
    """Converts the MQTT messages of one input to events. An invalid definition raises InvalidRequest."""

    def __init__(self, name: str, definition: InputDefinition, limits: Limits) -> None:
        for field, filters in (("topics", definition.topics), ("exclude", definition.exclude)):
            for index, text in enumerate(filters):
                check_filter(text, f"/{field}/{index}")
        self._limits = limits
        self.discovers = definition.discover
        self._wanted = pattern_of(definition.topics)
        self._excluded = pattern_of(definition.exclude)
        split = definition.split
        self._stream = Template(
            definition.stream_template or _BY_TOPIC, name, "/stream_template", with_fields=True, split=split
        )
        check_writable_stream_id(self._stream.fill(_SAMPLE_TOPIC), limits, "/stream_template")
        self._by_topic = (
            Template(_BY_TOPIC, name, "/stream_template") if self._stream.fields else self._stream
        )
        """The template that needs only a topic. It is the fallback if `_stream` names fields that a message lacks."""
        self._type = Template(
            definition.type_template or _DEFAULT_TYPE, name, "/type_template", with_fields=split, split=split
        )
        check_event_type(self._type.fill(_SAMPLE_TOPIC), limits, "/type_template")
        if definition.time_zone and not definition.time_field:
            raise InvalidRequest(
                "a time zone applies only to a time field: set a time field too", pointer="/time_zone"
            )
        self._time = (
            field_of(definition.time_field, "/time_field", split=split) if definition.time_field else None
        )
        self.lists = lists_of(
            {
                "/stream_template": [*self._stream.fields.values()],
                "/type_template": [*self._type.fields.values()],
                "/time_field": [self._time] if self._time else [],
            }
        )
        self._zone = parse_zone(definition.time_zone, "/time_zone") if definition.time_zone else None
        self.has_time_field = self._time is not None
        self.no_time_field = (
            f"stored with the time of arrival, {NEVER_HAD} field {definition.time_field}: "
            "correct the input's time field, or give this topic an input without one"
        )
        self.no_list = (
            f"stored unsplit, {NEVER_HAD} list {name_of(self.lists)}: correct the input's paths, "
            f"or give this topic an input without {EACH_ITEM}"
        )
        self.max_bytes = min(definition.max_message_bytes, limits.event_bytes)
        self._cached_names = lru_cache(maxsize=1024)(self._names)

    def event_of(self, message: Message, event_id: bytes, now_us: int) -> Mapped | None:
        """Return the event for a whole message, or None if it is empty or not wanted. Raises InvalidRequest."""
        # Long topics bypass the cache, so that its memory stays small.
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
        # `size` is the payload's length as it was sent, but only the beginning of an oversized packet is kept. This
        # payload is within its limit, so the MQTT properties before it must have taken its room.
        if len(message.payload) < message.size:
            raise InvalidRequest("the properties of the message are too large")
        stream_id, event_type, metadata = names
        data, content_type, value = data_of(message.payload, self._limits)
        # False is `own_id`: the sender did not choose the id, so it cannot be a duplicate. The two Nones mean metadata
        # in JSON, and no tags.
        event = TimedEvent(event_id, False, event_type, data, content_type, metadata, None, None)  # noqa: FBT003
        # This warns of a payload that could only be stored as text or bytes.
        plain = Mapped(stream_id, event, fallback_of(message.payload, value))
        return self._completed(plain, message, (value,), now_us)

    def split(self, message: Message, whole: Mapped, new_id: Callable[[], bytes], now_us: int) -> Converted:
        """Return the events to store for a message, given the result of `event_of`."""
        if not self.lists or whole.event.content_type is not None:
            return Converted(whole, [whole])
        decoded = decode_message(whole.event.data)
        items = items_of(decoded, self.lists, self._limits)
        try:
            events = [*self._of_items(message, whole.event, items, new_id, now_us)] or [whole]
        except InvalidRequest as error:
            events = [whole._replace(warning=f"stored whole, because {error.detail}")]
        return Converted(whole, events, has_innermost(decoded, self.lists))

    def _of_items(
        self,
        message: Message,
        whole: TimedEvent,
        items: Iterator[Item],
        new_id: Callable[[], bytes],
        now_us: int,
    ) -> Iterator[Mapped]:
        """Yield the event of each item. Raises InvalidRequest if they exceed a limit."""
        stream_id, event_type = self._names_by_topic(message.topic.decode())
        # Each item repeats the envelope, so a small message could otherwise fill the memory and the log's entry.
        most_bytes = self._limits.body_bytes // 4
        total_bytes = 0
        for levels, data in items:
            event = replace(whole, event_id=new_id(), event_type=event_type, data=data, occurred_us=None)
            mapped = self._completed(Mapped(stream_id, event, None), message, levels, now_us)
            total_bytes += _size_bytes(mapped)
            if total_bytes > most_bytes:
                raise InvalidRequest(
                    f"its items, each with the rest of the message, have more than {most_bytes:,} bytes: let the "
                    "sender put fewer into a message"
                )
            yield mapped

    def _completed(self, plain: Mapped, message: Message, levels: Levels, now_us: int) -> Mapped:
        """Return the event of a message or an item as it is stored. Raises InvalidRequest if it is too large."""
        stream_id, event, warning = self._with_fields(plain, message, levels, now_us)
        if message.replayed:
            # A time in the future tells no age: the sender's clock is wrong, and latest values use the time of arrival.
            has_age = event.occurred_us is not None and event.occurred_us <= now_us
            metadata = unmarked(event.metadata)
            event = replace(event, metadata=metadata if has_age else metadata[:-1] + _RETAINED)
        if len(event.data) + len(event.metadata or b"") > self._limits.event_bytes:
            raise InvalidRequest(f"the event would have more than {self._limits.event_bytes} bytes")
        return Mapped(stream_id, event, warning)

    def _with_fields(self, plain: Mapped, message: Message, levels: Levels, now_us: int) -> Mapped:
        """Give an event the time, the type and the stream that the fields of its message or its item name."""
        stream_id, event, warning = plain
        # A topic may have other messages too, which lack the fields. But each item of the list should have them.
        is_item = len(levels) > max(1, len(self.lists))
        if self._time and (time := self._time.value_in(levels)) is not None:
            try:
                event = replace(event, occurred_us=time_of(time, self._zone, now_us))
            except ValueError as error:
                warning = f"stored with the time of arrival, because {error}"
        if self._type.fields:
            try:
                if event_type := self._type.fill_from(message.topic.decode(), levels, is_required=is_item):
                    check_event_type(event_type, self._limits, "the event type")
                    event = replace(event, event_type=event_type)
            except InvalidRequest as error:
                warning = f"stored with the type {_DEFAULT_TYPE}, because {error.detail}: {_REMEDY}"
        if self._stream.fields:
            try:
                stream_id = (
                    self._named_by_fields(message.topic.decode(), levels, is_required=is_item) or stream_id
                )
            except InvalidRequest as error:
                warning = f"stored in its topic's stream, because {error.detail}: {_REMEDY}"
        return Mapped(stream_id, event, warning)

    def is_own_topic(self, topic: str) -> bool:
        """Return whether the topic matches one of the definition's `topics`."""
        return self._wanted.fullmatch(topic) is not None

    def excludes(self, topic: str) -> bool:
        """Return whether the topic matches one of the definition's `exclude`."""
        return self._excluded.fullmatch(topic) is not None

    def stream_of(self, topic: str, data: Any = None) -> str | None:
        """Return the stream id for a message, or None if it has no valid one, which `event_of` reports."""
        with suppress(InvalidRequest):
            if stream_id := self._named_by_fields(topic, (data,)):
                return stream_id
        try:
            stream_id = self._by_topic.fill(topic)
            check_writable_stream_id(stream_id, self._limits, "the stream id")
        except InvalidRequest:
            return None
        return stream_id

    def may_store(self, topic: str, data: Any, stream_id: str) -> bool:
        """Return whether an event with this topic and data belongs in this stream."""
        if not self.lists:
            return self.stream_of(topic, data) == stream_id
        # The data of an item has another shape than its message, so any value is allowed for a field.
        with suppress(InvalidRequest):
            if compile_wildcard(self._stream.fill(topic))(stream_id):
                return True
        return self.stream_of(topic) == stream_id

    def template_with(self, topic: str, stream_id: str, fields: Sequence[FieldPath]) -> str | None:
        """Return the stream template, extended so that it parts a stream by these fields of its events.

        Returns None if the stream has only what the template could not place, so that no extension would part it.
        """
        if self._stream.fields and stream_id == self.stream_of(topic):
            return None
        placeholders = (f"{{data.{field_name(path_in_message(each, self.lists))}}}" for each in fields)
        return "/".join((self._stream.text, *placeholders))

    def patterns_of(self, topic_filter: str) -> set[str]:
        """Return patterns that match the streams of a topic filter."""
        found = {self.stream_of(topic_filter)}
        if self._stream.fields:
            # A filter that ends in # may lack a level that its topics have.
            with suppress(InvalidRequest):
                found.add(self._stream.fill(topic_filter))
        return {each.replace("+", "*").replace("#", "*") for each in found if each}

    def _named_by_fields(self, topic: str, levels: Levels, *, is_required: bool = False) -> str | None:
        """Return the stream id if the template names fields, and the message has them. Raises InvalidRequest."""
        if stream_id := self._stream.fill_from(topic, levels, is_required=is_required):
            check_writable_stream_id(stream_id, self._limits, "the stream id")
        return stream_id

    def _names(self, encoded_topic: bytes, *, discovered: bool) -> tuple[str, str, bytes] | None:
        """Return the stream id, event type and metadata for a topic, or None if the topic is not wanted."""
        try:
            topic = encoded_topic.decode()
        except UnicodeDecodeError:
            raise InvalidRequest("the topic is not valid UTF-8") from None
        # `discovered` says that the discovery of sensors wants the message, even if the definition lacks its topic.
        if not (discovered or self.is_own_topic(topic)) or self.excludes(topic):
            return None
        return *self._names_by_topic(topic), msgspec.json.encode({"topic": topic})

    def _names_by_topic(self, topic: str) -> tuple[str, str]:
        """Return the stream id and the type of an event whose fields name neither. Raises InvalidRequest."""
        stream_id = self._by_topic.fill(topic)
        event_type = _DEFAULT_TYPE if self._type.fields else self._type.fill(topic)
        check_writable_stream_id(stream_id, self._limits, "the stream id")
        check_event_type(event_type, self._limits, "the event type")
        return stream_id, event_type
