"""Says which topics discovery listens to, and which it never stores."""

from __future__ import annotations

import re
from typing import Final

FILTERS: Final = (
    "homeassistant/+/+/config",
    "homeassistant/+/+/+/config",
    "+/bridge/devices",
    "+/+/bridge/devices",
    "+/bridge/state",
    "+/+/bridge/state",
    "tasmota/discovery/+/config",
    "tele/+/SENSOR",
    "tele/+/STATE",
    "shellies/#",
    "+/events/rpc",
    "+/status/+",
)
"""The filters that discovery always listens to. They bring more messages than it stores."""

TOPIC_BYTES: Final = 400
"""Leaves room for the input's name in a stream id."""

ENTITY_TOPIC: Final = re.compile(r"homeassistant/([^/]*)/(?:[^/]*/)?[^/]*/config")
DEVICE_LIST_TOPIC: Final = re.compile(r"((?:[^/]+/)?[^/]+)/bridge/devices")
TASMOTA_TOPIC: Final = re.compile(r"tasmota/discovery/[^/]*/config")

_LEVELS: Final = 32
# A broker may close the connection of a client that subscribes with a control character or a non-character.
_FORBIDDEN: Final = re.compile(
    "[\\x00-\\x1f\\x7f-\\x9f\\ud800-\\udfff\\ufdd0-\\ufdef"
    + "".join(chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF))
    + "]"
)
_NOISE: Final = re.compile(
    r"""
    (?:^|/)(?:set|cmd|command|availability|lwt|debug|logs?|logging|SYStoMQTT)$
    | ^(?:cmnd|esphome/discover|zigbee2mqtt/bridge|tasmota/discovery)/
    | ^homeassistant/status$
    | ^(?:tele|stat)/.+/(?:RESULT|INFO\d|HASS_STATE)$
    | ^shellies/(?:[^/]+/)?(?:online|announce)$
    | ^zigbee2mqtt/.+/[sg]et(?:/|$)
    | /bridge/(?:state|info|devices|groups|event|health|config|definitions|extensions|(?:request|response)/.+)$
    | /(?:_CLIENTS|_EVENTS|commands)/
    | ^solar/dtu/
    """,
    re.VERBOSE | re.IGNORECASE,
)


def description_limit(topic: str) -> int | None:
    """Return the most bytes that a description on this topic may have, or None if the topic carries none."""
    if ENTITY_TOPIC.fullmatch(topic) or TASMOTA_TOPIC.fullmatch(topic):
        return 256 << 10
    return 8 << 20 if DEVICE_LIST_TOPIC.fullmatch(topic) else None


def is_noise(topic: str) -> bool:
    """Whether the topic belongs to a bridge, or carries commands, logs, availability or descriptions."""
    return _NOISE.search(topic) is not None or description_limit(topic) is not None


def check_topic(topic: str, *, wildcards: bool = False) -> None:
    """Raise ValueError unless every broker accepts a subscription to `topic`, and it brings only a few topics."""
    levels = topic.split("/")
    if not topic or _FORBIDDEN.search(topic):
        problem = "is empty or has control characters"
    elif len(topic.encode()) > TOPIC_BYTES or len(levels) > _LEVELS:
        problem = f"has more than {TOPIC_BYTES} bytes or {_LEVELS} levels"
    elif topic.startswith("$"):
        problem = "belongs to the broker"
    elif "#" not in topic and "+" not in topic:
        return
    elif not wildcards or "#" in "/".join(levels).removesuffix("#") or any(map(_has_stray_wildcard, levels)):
        problem = "has a wildcard where none is allowed"
    # The last test refuses a filter in which more than half of the non-empty levels are `+`.
    elif "#" in levels or levels[0] == "homeassistant" or 2 * levels.count("+") > sum(map(bool, levels)):
        problem = "matches too many topics: add it to the input's topics if you want them all"
    else:
        return
    raise ValueError(f"the topic {topic[:80]!r} {problem}")


def _has_stray_wildcard(level: str) -> bool:
    return len(level) > 1 and ("+" in level or "#" in level)
