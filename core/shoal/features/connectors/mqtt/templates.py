"""Fills the templates that give an MQTT message its stream id and its event type."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.features.connectors.definitions import FIELD_PLACEHOLDER
from shoal.features.connectors.mqtt.lists import Levels, field_of
from shoal.features.connectors.mqtt.topics import PLACEHOLDER, check_template

_OF_TOPIC: Final = ("name", "topic", *"123456789")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")


class Template:
    """A text such as `{name}/{2}` or, `with_fields`, `radio/{data.id}`. A wrong one raises InvalidRequest.

    `fields` maps each placeholder such as `data.id` to its field. With `split`, that may be a field of a list's items.
    """

    def __init__(
        self, text: str, input_name: str, pointer: str, *, with_fields: bool = False, split: bool = False
    ) -> None:
        try:
            if with_fields:
                check_template(FIELD_PLACEHOLDER.sub("{data.FIELD}", text), (*_OF_TOPIC, "data.FIELD"))
            else:
                check_template(text, _OF_TOPIC)
        except ValueError as error:
            raise InvalidRequest(str(error), pointer=pointer) from None
        self.text = text
        self._input_name = input_name
        self.fields = {
            f"data.{path}": field_of(path, pointer, split=split) for path in FIELD_PLACEHOLDER.findall(text)
        }

    def fill_from(self, topic: str, levels: Levels, *, is_required: bool) -> str | None:
        """Return the text for a message or an item, or None if there are no `fields`. Raises InvalidRequest.

        A missing field gives None too, unless it `is_required`. Like a level of a topic, a field's text has no slash
        and no control character.
        """
        texts = {}
        for name, field in self.fields.items():
            value = field.value_in(levels)
            if value == "" or not isinstance(value, str | int | float):
                if is_required:
                    raise InvalidRequest(f"an item has no text or number for {name}")
                return None
            text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
            if _CONTROL.search(text):
                raise InvalidRequest(f"{name} has a control character")
            texts[name] = text.replace("/", "%2F")
        return self.fill(topic, texts) if texts else None

    def fill(self, topic: str, values: Mapping[str, str] | None = None) -> str:
        """Return the text for a topic. Without `values`, each field becomes `*`. Raises InvalidRequest."""
        known = dict(zip(_OF_TOPIC, [self._input_name, topic, *topic.split("/")], strict=False))
        known.update(values or dict.fromkeys(self.fields, "*"))
        try:
            return PLACEHOLDER.sub(lambda found: known[found[1]], self.text)
        except KeyError as error:
            raise InvalidRequest(f"the topic has no level {error.args[0]}, which {self.text} needs") from None
