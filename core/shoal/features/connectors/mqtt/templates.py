"""Fills the templates that give an MQTT message its stream id and its event type."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.features.connectors.mqtt.topics import PLACEHOLDER, check_template
from shoal.model.series.series import field_path, value_at

_OF_TOPIC: Final = ("name", "topic", *"123456789")
_FIELD: Final = re.compile(r"\{(data\.([^{}]+))\}")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")


class Template:
    """A text such as `{name}/{2}` or, `with_fields`, `radio/{data.id}`. A wrong one raises InvalidRequest.

    `fields` maps each placeholder such as `data.id` to its path in the message.
    """

    def __init__(self, text: str, input_name: str, pointer: str, *, with_fields: bool = False) -> None:
        try:
            if with_fields:
                check_template(_FIELD.sub("{data.FIELD}", text), (*_OF_TOPIC, "data.FIELD"))
            else:
                check_template(text, _OF_TOPIC)
        except ValueError as error:
            raise InvalidRequest(str(error), pointer=pointer) from None
        self._text = text
        self._input_name = input_name
        self.fields = {name: field_path(path, pointer) for name, path in _FIELD.findall(text)}

    def values_in(self, data: Any) -> dict[str, str] | None:
        """Return the text of each of `fields`, or None if the message lacks one. Raises InvalidRequest.

        Like a level of a topic, a text has no slash and no control character.
        """
        texts = {}
        for name, path in self.fields.items():
            value = value_at(data, path)
            if value == "" or not isinstance(value, str | int | float):
                return None
            text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
            if _CONTROL.search(text):
                raise InvalidRequest(f"{name} has a control character")
            texts[name] = text.replace("/", "%2F")
        return texts

    def fill(self, topic: str, values: Mapping[str, str] | None = None) -> str:
        """Return the text for a topic. Without `values`, each field becomes `*`. Raises InvalidRequest."""
        known = dict(zip(_OF_TOPIC, [self._input_name, topic, *topic.split("/")], strict=False))
        known.update(values or dict.fromkeys(self.fields, "*"))
        try:
            return PLACEHOLDER.sub(lambda found: known[found[1]], self._text)
        except KeyError as error:
            raise InvalidRequest(
                f"the topic has no level {error.args[0]}, which {self._text} needs"
            ) from None
