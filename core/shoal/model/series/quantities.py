"""Recognises by its name what a field measures, as far as that decides which of its values are readings.

A name does not give the scale: a freezer may send -1800 for -18 °C. So a quantity has no range, but only a few exact
*codes*, which sensors and their libraries send when they have no value.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from shoal.model.series.flags import GATEWAY_VALUES
from shoal.model.series.series import FieldPath

LOOSE_PROBE: Final = -127
"""What the common libraries for the DS18B20 report as the temperature of a probe that does not respond."""


class Quantity(NamedTuple):
    """The `codes` of what a field measures. A direction wraps around at north."""

    codes: tuple[float, ...] = ()
    is_direction: bool = False
    is_known: bool = True


UNKNOWN: Final = Quantity(is_known=False)
_SIGNED: Final = Quantity((2**32 - 1,))
_UNSIGNED: Final = Quantity((-9999, *_SIGNED.codes))
DIRECTION: Final = _UNSIGNED._replace(is_direction=True)
# The others are the ends of a register of 16 bits, as they are or divided by ten or a hundred.
_TEMPERATURE: Final = Quantity((LOOSE_PROBE, -32768, -3276.8, -327.68, 3276.7, 6553.5, *_UNSIGNED.codes))
CODES: Final = frozenset(_TEMPERATURE.codes)
"""The codes of all quantities."""

_WORD: Final = re.compile(r"°[CF]|[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+")
# The patterns apply to a name's words in lower case, with spaces between them.
_WITHOUT_CODES: Final = (
    r"rssi|snr|signal|lqi|link ?quality|d ?bm|offset|delta|diff|difference|calibration|correction"
)
_DIRECTIONS: Final = (
    r"(?:wind ?(?:dir|direction|bearing|angle|deg)|direction|heading|azimuth|compass|course|cog)"
    r"(?: (?:deg|degrees|rad|avg|mean|true|magnetic|over|ground|\d+(?: m)?))*$"
    r"|^bearing(?: (?:deg|true|magnetic))?$|angle (?:apparent|true(?: ground| water)?)$"
)
_TEMPERATURES: Final = (
    r"[a-z]*temp(?:[cfs]|eratur[a-z]*)?|tmp|^t ?[cf]$|celsius|fahrenheit|°[cf]|dew ?point|ds 18"
)
_ELECTRICAL: Final = (
    r"a?power|a?energy|yield[a-z]*|voltage|volts|current(?: [a-cl])?(?: \d)?$|watts|k? ?wh|k? ?w$"
)
_NEVER_NEGATIVE: Final = (
    r"humidity|hum|rh|moisture|pressure|h ?pa|k ?pa|e?co 2|carbon ?dioxide|pm \d+|t?voc|ppm|illuminance|lux|lx"
    r"|rain|precipitation|wind|water|gas|battery"
)
_ROWS: Final = (
    (Quantity(), _WITHOUT_CODES),
    (DIRECTION, _DIRECTIONS),
    (_TEMPERATURE, _TEMPERATURES),
    (_SIGNED, _ELECTRICAL),
    (_UNSIGNED, _NEVER_NEGATIVE),
)
"""The first row that matches decides, so `water_temp` is a temperature, and `temp_offset` is none."""
_PATTERNS: Final = [(quantity, re.compile(rf"(?<!\S)(?:{pattern})(?!\S)")) for quantity, pattern in _ROWS]
_ENTITY: Final = re.compile(r"(?<=,entity_id=)\w+")


def quantity_called(name: str) -> Quantity | None:
    """Return the quantity with this name, unit or class of Home Assistant, if it is well known."""
    words = " ".join(_WORD.findall(name)).lower()
    return next((quantity for quantity, pattern in _PATTERNS if pattern.search(words)), None)


@lru_cache(maxsize=1_024)
def quantity_named(stream_id: str, event_type: str, path: FieldPath) -> Quantity:
    """Return what a field's path says. If the field is just called `value`, its stream or else its type says it."""
    return next(filter(None, map(quantity_called, _names(stream_id, event_type, path))), UNKNOWN)


def is_bare(path: FieldPath) -> bool:
    """Whether a path has no name of its own, as `value` and `Value.Body`."""
    return not _named_steps(path)


def _named_steps(path: FieldPath) -> list[str]:
    is_wrapped = len(path) > 1 and path[-2] in GATEWAY_VALUES and path[-1].endswith(("Body", "Value"))
    return [
        each for each in path[: len(path) - is_wrapped] if each not in GATEWAY_VALUES and not each.isdecimal()
    ]


def _names(stream_id: str, event_type: str, path: FieldPath) -> Iterator[str]:
    if steps := _named_steps(path):
        yield from (steps[-1], " ".join(steps))
        return
    # The id is a topic such as `attic/sensor/temperature/state`, or a measurement of line protocol with its tags.
    levels = _named_steps((*stream_id.partition(",")[0].removesuffix("/state").split("/"),))
    yield from (*levels[-1:], *_ENTITY.findall(stream_id), event_type)
