"""Finds the flag with which a gateway marks a reading as bad. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from shoal.model.series.series import FieldPath, interpretations, value_at

_BAD_NAME: Final = re.compile(r"^Bad(?:_?[A-Z]\w*)?$|\bStatusBad|^0x[89A-Fa-f][\dA-Fa-f]{7}$")
"""A bad status of OPC UA, such as `BadNoCommunication`. Telegraf puts `StatusBad...` into a sentence."""
_BAD_CODES: Final = range(1 << 31, 1 << 32)
_AIR_OR_LINK: Final = re.compile(
    r"(?<![a-z])(?:air|aqi|iaq|pm_?\d|t?voc|e?co2|link|wifi|rssi|signal)", re.IGNORECASE
)


def _is_bad_status(flag: Any) -> bool:
    if isinstance(flag, dict):
        return any(_is_bad_status(flag.get(key)) for key in ("Code", "Symbol", "value"))
    if isinstance(flag, str):
        return _BAD_NAME.search(flag) is not None
    return type(flag) is int and flag in _BAD_CODES


def _is_bad_quality(flag: Any) -> bool:
    return flag is False or flag in ("bad", "BAD") or _is_bad_status(flag)


# A `quality` or a `q` of 0 is missing on purpose: it is bad in OPC DA, but good in OPC UA and ioBroker.
_FLAGS: Final[Mapping[str, Callable[[Any], bool]]] = {
    "q": lambda flag: flag is False,  # Kepware
    "qc": lambda flag: type(flag) is int and flag == 0,  # Siemens Industrial Edge
    **dict.fromkeys(("status", "Status", "statusCode", "StatusCode", "status_code"), _is_bad_status),
    **dict.fromkeys(("quality", "Quality"), _is_bad_quality),
}


def bad_flag(data: Any, path: FieldPath) -> str | None:
    """Return the name of a field beside the one at `path` that marks it as bad, or None if there is none."""
    for *parents, last in interpretations(path):
        # OPC UA and AWS SiteWise may wrap a value with its type, as in `Value.Body`. The flag is beside the wrapper.
        key = parents.pop() if parents and parents[-1] in {"value", "Value"} else last
        beside = value_at(data, (*parents,)) if parents else data
        if isinstance(beside, dict) and key in beside:
            if beside.keys().isdisjoint(_FLAGS):
                return None
            flags = (name for name in _FLAGS.keys() & beside.keys() if name != key)
            return min((name for name in flags if _marks(name, beside, parents)), default=None)
    return None


def _marks(name: str, beside: Mapping[str, Any], parents: list[str]) -> bool:
    flag = beside[name]
    # Weather services have a `qc` too, whose 0 is no fault. Only Siemens calls the value `val`.
    if (name == "qc" and "val" not in beside) or not _FLAGS[name](flag):
        return False
    # A bare "bad" may rate the air or a radio link.
    is_rating = isinstance(flag, str) and flag.lower() == "bad"
    return not (is_rating and any(_AIR_OR_LINK.search(str(each)) for each in (*parents, *beside)))
