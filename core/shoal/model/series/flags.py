"""Finds the flag with which a sender marks a reading as bad, as `q` does in `{"v": 0, "q": false}`.

A flag stands beside the reading, or beside an object `value` or `Value` that wraps the reading with its type. Some
gateways send the flag in place of the reading.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from itertools import compress, count, repeat
from typing import Any, Final, NamedTuple

from shoal.model.series import opc_ua
from shoal.model.series.series import ABSENT, FieldPath, interpretations, number_in, value_at

GATEWAY_VALUES: Final = frozenset({"v", "val", "value", "Value"})
"""The names under which gateways send a reading. Any flag beside such a field is about that field."""
_WRAPPERS: Final = frozenset({"value", "Value"})
_STATUS_CHARACTERS: Final = 256
# `BadRequest` and `BadGateway` are statuses of HTTP. Telegraf puts `StatusBad...` into a sentence.
_NAME: Final = re.compile(
    r"(?:^|\bStatus)(?!Bad(?:Request|Gateway)\b)"
    r"(Bad(?:_?[A-Z]\w*)?|Error_[A-Z]\w*|Uncertain\w*Last(?:Usable|Known)Value)(?=$| ?\()"
)
_HEXADECIMAL: Final = re.compile(r"(?:^|\()0x([\dA-Fa-f]{8})\)?$")


class _Weight(IntEnum):
    GOOD = 0
    RATING = 1
    """The plain word "bad", which may also rate what was measured, such as the air."""
    BAD = 2
    OPC_UA = 3


class Flag(NamedTuple):
    """A bad flag. It `fails` the reading if it is certainly about that. One that `is_rating` is just the word "bad"."""

    fails: bool
    name: str
    is_rating: bool = False


def _status(flag: Any) -> _Weight:
    if isinstance(flag, dict):
        return max(_status_code(flag.get(key)) for key in ("Code", "Symbol", "value"))
    if isinstance(flag, str):
        return _status_text(flag[-_STATUS_CHARACTERS:])
    # Java has no unsigned numbers, so Ignition's bad codes are negative. Small negative numbers are a program's own.
    if type(flag) is not int or not (0 < flag < 1 << 32 or -(1 << 31) <= flag < -(1 << 29)):
        return _Weight.GOOD
    code = flag % (1 << 32)
    return _Weight.OPC_UA if opc_ua.is_code(code) else _Weight.BAD if code >> 31 else _Weight.GOOD


@lru_cache(maxsize=64)
def _status_text(text: str) -> _Weight:
    by_code = _status(int(code[1], 16)) if (code := _HEXADECIMAL.search(text)) else _Weight.GOOD
    if (name := _NAME.search(text)) is None:
        return by_code
    if name[1].replace("_", "") in opc_ua.NAMES:
        return _Weight.OPC_UA
    return max(by_code, _Weight.RATING if text == "Bad" else _Weight.BAD)


def _status_code(flag: Any) -> _Weight:
    return _Weight.OPC_UA if flag == "Bad" else _status(flag)


def _quality(flag: Any) -> _Weight:
    return _Weight.BAD if flag is False else _Weight.RATING if flag in ("bad", "BAD") else _status(flag)


def _bad_if(is_bad: Callable[[Any], object]) -> Callable[[Any], _Weight]:
    return lambda flag: _Weight.BAD if is_bad(flag) else _Weight.GOOD


# A `quality` or a `q` of 0 is missing on purpose: it is bad in OPC DA, but good in OPC UA and ioBroker.
FLAGS: Final[Mapping[str, Callable[[Any], _Weight]]] = {
    "q": _bad_if(lambda flag: flag is False),  # Kepware
    "qc": _bad_if(lambda flag: type(flag) is int and flag == 0),  # Siemens Industrial Edge
    "error": _bad_if(lambda flag: type(flag) is int and flag),  # Neuron
    **dict.fromkeys(("status", "Status"), _status),
    **dict.fromkeys(("statusCode", "StatusCode", "status_code"), _status_code),
    **dict.fromkeys(("quality", "Quality"), _quality),
    **dict.fromkeys(
        ("qualityCode", "QualityCode"), lambda flag: _Weight.BAD if flag == "BAD" else _quality(flag)
    ),
}
_NAMES: Final = frozenset(FLAGS)


@lru_cache(maxsize=256)
def places(steps: tuple[str, ...]) -> list[tuple[FieldPath, str]]:
    """Return the paths of the objects in which a field's flag may stand, each with its key that leads to the field."""
    found = [(steps[:-1], steps[-1])]
    return [*found, (steps[:-2], steps[-2])] if len(steps) > 1 and steps[-2] in _WRAPPERS else found


def flag_of(data: Any, path: FieldPath) -> Flag | None:
    """Return the bad flag of a field in an event's data, or the one that was sent in place of the field."""
    if len(path) == 1 and isinstance(data, dict) and path[0] in data:  # a fast path for the usual case
        return _flag_beside(path[0], data)
    has_value = value_at(data, path, ABSENT) is not ABSENT
    found = []
    for steps in interpretations(path):
        for parents, key in places(steps):
            beside = value_at(data, parents) if parents else data
            if isinstance(beside, dict) and not _NAMES.isdisjoint(beside):
                if not has_value:
                    found.append(flag_instead_of(key, beside))
                elif key in beside:
                    found.append(_flag_beside(key, beside))
    return max(filter(None, found), default=None)


def _flag_beside(key: str, beside: Mapping[Any, Any]) -> Flag | None:
    weight = _Weight.GOOD
    name = ""
    for each in filter(_NAMES.__contains__, beside):
        if each != key and (own := FLAGS[each](beside[each])) > weight and _is_flag(each, key, beside):
            weight = own
            name = each
    if not weight:
        return None
    return Flag(weight is _Weight.OPC_UA or key in GATEWAY_VALUES, name, weight is _Weight.RATING)


def _is_flag(name: str, key: str, beside: Mapping[Any, Any]) -> bool:
    """Whether a field that has the name of a flag is one. Weather services have a `qc`, and controllers an `error`."""
    if name == "error":
        return key in GATEWAY_VALUES and key not in beside and "name" in beside
    return name != "qc" or "val" in beside or (key in GATEWAY_VALUES and key not in beside and "id" in beside)


def flag_instead_of(key: str, beside: Mapping[Any, Any]) -> Flag | None:
    """Return the flag that an object has in place of the reading `key`. One with other readings is about those."""
    if (flag := _flag_beside(key, beside)) is None or not flag.fails:
        return None
    if key in GATEWAY_VALUES:
        return flag if all(beside.get(each) is None for each in GATEWAY_VALUES) else None
    others = (value for name, value in beside.items() if name not in _NAMES and value is not None)
    return flag if all(isinstance(each, str) and number_in(each) is None for each in others) else None


def has_bad_flag(beside: Mapping[Any, Any]) -> bool:
    """Whether an object may have a bad flag. That is quicker to tell than what the flag applies to."""
    return not _NAMES.isdisjoint(beside) and any(
        FLAGS[each](beside[each]) for each in _NAMES.intersection(beside)
    )


def with_bad_flags(objects: Sequence[dict[Any, Any]]) -> Iterator[int]:
    """Yield the indexes of those among many objects for which `has_bad_flag` is true, some perhaps twice."""
    for name in _NAMES.intersection(set().union(*objects)):
        flags = [*map(dict.get, objects, repeat(name))]
        types = [*map(type, flags)]
        if not {*types} <= {str, int, bool, type(None)}:
            yield from compress(count(), map(FLAGS[name], flags))
        # Flags take few values, so each is weighed once. The types keep 0 and false apart.
        elif bad := {each for each in {*zip(types, flags, strict=True)} if FLAGS[name](each[1])}:
            yield from compress(count(), map(bad.__contains__, zip(types, flags, strict=True)))
