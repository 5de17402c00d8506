"""Checks the name, definition and options of a subscription. `selectors.py` describes what selectors match.

Definitions are normalised, so that the store can recognise a repeated create request by comparing bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any, Final, cast, get_args

import msgspec

from shoal.base.text import plain_text
from shoal.errors import InvalidRequest
from shoal.model.encoding.names import check_event_type, check_stream_id, check_tags, check_text
from shoal.model.encoding.strict_json import check_json
from shoal.model.encoding.values import encode_value, escape_key, exact_value, plain_number
from shoal.model.machine.commands import Definition
from shoal.model.machine.subscription_options import with_options
from shoal.types import (
    ENDLESS_RETRIES,
    MAX_VERSION,
    AckDurability,
    Beginning,
    Limits,
    PausingOptions,
    Strategy,
    SubscriptionOptions,
    SubscriptionType,
)

OPERATOR_PREFIX: Final = "$"
"""In a payload selector, a key with this prefix is always an operator, never a key of the event's data."""

ORDERING: Final = ("$gt", "$gte", "$lt", "$lte")
MAX_DEPTH: Final = 64
"""The maximum nesting depth of a selector, which bounds recursion in matching. Events may be nested deeper."""

_SELECTOR = "/selector"
_OPERATORS = (*ORDERING, "$ne", "$in", "$exists")
_TYPES: tuple[str, ...] = get_args(SubscriptionType)
_DEFAULTS = SubscriptionOptions()
_DAY_MS = 86_400_000
OPTION_RANGES: Final = {
    "ack_timeout_ms": (100, _DAY_MS),
    "max_in_flight": (1, 100_000),
    "max_retries": (0, 1_000),
    "checkpoint_interval_ms": (10, 3_600_000),
    "consumer_timeout_ms": (100, _DAY_MS),
    "pool_size": (1, 256),
    "backoff_ms": (0, _DAY_MS),
    "retention_hold_max_ms": (1, 10 * 365 * _DAY_MS),
    "stall_after_ms": (_DEFAULTS.stall_after_ms, 10 * 365 * _DAY_MS),
}
"""The least and the greatest value of each numeric option, or of each of its items. OpenAPI states the same ranges.

They apply to requests only. A stored subscription may lie outside them, so `SubscriptionOptions` must not carry them.
"""
_CHOICES: dict[str, tuple[str, ...]] = {
    "strategy": get_args(Strategy),
    "ack_durability": get_args(AckDurability),
}
MAX_BACKOFFS: Final = 32

_encode = msgspec.json.Encoder(order="sorted", decimal_format="number").encode


def make_definition(type: Any, selector: Any, start_from: Any, limits: Limits) -> Definition:  # noqa: A002 - the public name
    """Return the normalised definition. A `start_from` of None means "beginning". Raises only InvalidRequest.

    Normalisation sorts and deduplicates keys, types, tags and the values of `$in`, and treats 1.0 as 1.
    """
    if type not in _TYPES:
        raise InvalidRequest(
            f"type must be one of {', '.join(_TYPES)}, not {_describe(type)}", pointer="/type"
        )
    if type == "tags" and isinstance(selector, Mapping):
        selector = {key: _plain_texts(tags) for key, tags in selector.items()}
    encoded = _encode(_CHECKS[type](_plain_texts(selector), limits))
    if len(encoded) > limits.selector_bytes:
        raise _too_large(limits)
    return Definition(type, encoded, _check_start(start_from))


def _plain_texts(value: Any) -> Any:
    """Replace the enums in a list of types or tags with their texts. Return any other value unchanged."""
    return [*map(plain_text, value)] if isinstance(value, (list, tuple)) else value


def round_numbers(definition: Definition) -> Definition:
    """Return the definition as feature level 1 stores it, with the selector's numbers rounded to doubles."""
    if definition.type != "event_payload":
        return definition
    rounded = _encode(_members(msgspec.json.decode(definition.selector), _SELECTOR))
    return msgspec.structs.replace(definition, selector=rounded)


def make_options(fields: Mapping[str, Any], base: SubscriptionOptions = _DEFAULTS) -> SubscriptionOptions:
    """Return `base` with the options in `fields` replaced. Raises InvalidRequest, pointing at the bad option."""
    if not isinstance(fields, Mapping):
        raise InvalidRequest(f"options must be a mapping, not {_describe(fields)}", pointer="")
    return with_options(base, {name: _check_option(name, value) for name, value in fields.items()})


def new_options(fields: Mapping[str, Any], level: int) -> SubscriptionOptions:
    """Like `make_options`, for a subscription that is created at feature level `level`."""
    ordered = fields.get("ordered", fields.get("strategy") != "round_robin")
    # Until the upgrade is confirmed, the previous release may lead again. It would never park an unordered event.
    retries = ENDLESS_RETRIES if ordered or level > 9 else _DEFAULTS.max_retries
    return make_options(fields, SubscriptionOptions(ordered=bool(ordered), max_retries=retries))


def join_options(options: Any, **named: Any) -> dict[str, Any]:
    """Merge the `options` mapping with keyword options, where None means "not given". Raises InvalidRequest."""
    if not isinstance(options, Mapping):
        raise InvalidRequest(f"options must be a mapping, not {_describe(options)}", pointer="/options")
    for name in options:
        if named.get(name) is not None:
            raise InvalidRequest(f"{name} is given both as an argument and in options", pointer=f"/{name}")
    return {**named, **options}


def _check_option(name: Any, value: Any) -> Any:
    if name not in PausingOptions.__struct_fields__:
        where = escape_key(name) if isinstance(name, str) else _describe(name)
        raise InvalidRequest(f"there is no option {_describe(name)}", pointer=f"/{where}")
    if name in _CHECKED_OPTIONS:
        return _CHECKED_OPTIONS[name](value)
    if name in _CHOICES:
        if value not in _CHOICES[name]:
            known = ", ".join(_CHOICES[name])
            raise InvalidRequest(f"{name} must be one of {known}, not {_describe(value)}", pointer=f"/{name}")
        return value
    return _check_integer(value, *OPTION_RANGES[name], name)


def _check_ordered(value: Any) -> bool:
    if type(value) is not bool:
        raise InvalidRequest(f"`ordered` must be true or false, not {_describe(value)}", pointer="/ordered")
    return value


def _check_backoff(value: Any) -> tuple[int, ...]:
    if not isinstance(value, (list, tuple)):
        raise InvalidRequest(f"backoff_ms must be a list, not {_describe(value)}", pointer="/backoff_ms")
    if len(value) > MAX_BACKOFFS:
        raise InvalidRequest(
            f"backoff_ms has {len(value)} delays, but at most {MAX_BACKOFFS} are allowed",
            pointer="/backoff_ms",
        )
    return tuple(
        _check_integer(each, *OPTION_RANGES["backoff_ms"], f"backoff_ms/{index}")
        for index, each in enumerate(value)
    )


def _check_retries(value: Any) -> int:
    # The number is accepted too, so that the options of one subscription can be given to another.
    if value is None or (type(value) is int and value == ENDLESS_RETRIES):
        return ENDLESS_RETRIES
    return _check_integer(value, *OPTION_RANGES["max_retries"], "max_retries")


def _check_hold(value: Any) -> int | None:
    name = "retention_hold_max_ms"
    return None if value is None else _check_integer(value, *OPTION_RANGES[name], name)


_CHECKED_OPTIONS: dict[str, Callable[[Any], Any]] = {
    "ordered": _check_ordered,
    "max_retries": _check_retries,
    "backoff_ms": _check_backoff,
    "retention_hold_max_ms": _check_hold,
}


def _check_integer(value: Any, least: int, most: int, name: str) -> int:
    if type(value) is not int or not least <= value <= most:
        raise InvalidRequest(
            f"{name} must be a whole number from {least} to {most}, not {_describe(value)}",
            pointer=f"/{name}",
        )
    return value


def _check_start(value: Any) -> Beginning | int:
    if value is None:
        return "beginning"
    if value in get_args(Beginning):
        return cast("Beginning", value)
    if type(value) is not int or not 0 <= value <= MAX_VERSION:
        raise InvalidRequest(
            f"start_from must be 'beginning', 'end' or a position from 0 to {MAX_VERSION}, not {_describe(value)}",
            pointer="/start_from",
        )
    return value


def _check_all(selector: Any, _limits: Limits) -> None:
    if selector is not None:
        raise InvalidRequest(
            f"a subscription of type 'all' takes no selector, but got {_describe(selector)}",
            pointer=_SELECTOR,
        )


def _check_stream(selector: Any, limits: Limits) -> Any:
    check_stream_id(selector, limits, _SELECTOR)
    return selector


def _check_event_types(selector: Any, limits: Limits) -> Any:
    if not isinstance(selector, (list, tuple)):
        check_event_type(selector, limits, _SELECTOR)
        return selector
    if not 0 < len(selector) <= limits.query_items:
        raise InvalidRequest(
            f"selector has {len(selector)} types, but must have 1 to {limits.query_items}", pointer=_SELECTOR
        )
    for index, event_type in enumerate(selector):
        check_event_type(event_type, limits, f"{_SELECTOR}/{index}")
    types = sorted(set(selector))
    return types if len(types) > 1 else types[0]


def _check_pattern(selector: Any, limits: Limits) -> Any:
    check_text(selector, limits.stream_id_bytes, _SELECTOR)
    return selector


def _check_tags(selector: Any, limits: Limits) -> Any:
    match = "any"
    tags = selector
    pointer = _SELECTOR
    if isinstance(selector, Mapping):
        if set(selector) not in ({"any"}, {"all"}):
            raise InvalidRequest('selector must be a list of tags or {"all": [...]}', pointer=_SELECTOR)
        ((match, tags),) = selector.items()
        pointer = f"{_SELECTOR}/{match}"
    check_tags(tags, limits, pointer)
    if not tags:
        raise InvalidRequest(f"{pointer} must not be empty", pointer=pointer)
    distinct = sorted(set(tags))
    return {"all": distinct} if match == "all" and len(distinct) > 1 else distinct


def _check_payload(selector: Any, limits: Limits) -> Any:
    """Check a payload selector. `encode_value` refuses any non-JSON value and reports its location."""
    if not isinstance(selector, Mapping) or not selector:
        raise InvalidRequest(
            f"selector must be a non-empty object of data fields to match, not {_describe(selector)}",
            pointer=_SELECTOR,
        )
    _check_count(selector, limits)
    limits = msgspec.structs.replace(limits, depth=min(limits.depth, MAX_DEPTH))
    raw, content_type = encode_value(selector, limits, _SELECTOR)
    if content_type is None:
        check_json(raw, limits, _SELECTOR)
    value = exact_value(raw, content_type)
    for key in value:
        if key.startswith(OPERATOR_PREFIX):
            raise InvalidRequest(
                f"the operator {key[:80]!r} must be nested under the field that it tests",
                pointer=f"{_SELECTOR}/{escape_key(key)}",
            )
    return _members(value, _SELECTOR)


def _check_count(selector: Any, limits: Limits) -> None:
    """Refuse a selector that has more values than `limits.selector_bytes`, since each value needs at least a byte.

    This also catches a selector with a circular reference.
    """
    left = limits.selector_bytes
    waiting = [selector]
    while waiting:
        value = waiting.pop()
        if isinstance(value, Mapping):
            members = list(value.values())
        else:
            members = list(value) if isinstance(value, (list, tuple)) else []
        left -= len(members)
        if left < 0:
            raise _too_large(limits)
        waiting += members


def _members(value: dict[str, Any], pointer: str) -> dict[str, Any]:
    return {key: _member(each, f"{pointer}/{escape_key(key)}") for key, each in value.items()}


def _member(value: Any, pointer: str) -> Any:
    """Normalise what a field must match: a value, nested fields, or operators such as `{"$gt": 5}`."""
    if type(value) is not dict:
        return _exact(value, pointer)
    marked = sum(key.startswith(OPERATOR_PREFIX) for key in value)
    if not marked:
        return _members(value, pointer)
    if marked < len(value):
        raise InvalidRequest("an object cannot mix operators with other keys", pointer=pointer)
    return {key: _operand(key, each, f"{pointer}/{escape_key(key)}") for key, each in value.items()}


def _exact(value: Any, pointer: str) -> Any:
    """Check a selector value that is compared for equality. Operators are refused anywhere inside the value."""
    if type(value) is list:
        return [_exact(each, f"{pointer}/{index}") for index, each in enumerate(value)]
    if type(value) is not dict:
        return _scalar(value, pointer)
    for key in value:
        if key.startswith(OPERATOR_PREFIX):
            raise InvalidRequest(
                "operators are not allowed inside a list", pointer=f"{pointer}/{escape_key(key)}"
            )
    return {key: _exact(each, f"{pointer}/{escape_key(key)}") for key, each in value.items()}


def _operand(operator: str, value: Any, pointer: str) -> Any:
    if operator in ORDERING:
        if type(value) not in (int, float, Decimal, str):
            raise InvalidRequest(
                f"{operator} takes a number or a string, not {_describe(value)}", pointer=pointer
            )
        return _scalar(value, pointer)
    if operator == "$ne":
        return _scalar(value, pointer)
    if operator == "$in":
        return _check_in(value, pointer)
    if operator == "$exists":
        if type(value) is not bool:
            raise InvalidRequest(f"$exists takes true or false, not {_describe(value)}", pointer=pointer)
        return value
    raise InvalidRequest(
        f"unknown operator {operator[:80]!r}: use one of {', '.join(_OPERATORS)}", pointer=pointer
    )


def _check_in(value: Any, pointer: str) -> list[Any]:
    if type(value) is not list or not value:
        raise InvalidRequest(f"$in takes a list that is not empty, not {_describe(value)}", pointer=pointer)
    scalars = [_scalar(each, f"{pointer}/{index}") for index, each in enumerate(value)]
    # Sort by type first, so that true and 1 stay distinct. Deduplicate before sorting, because comparing None with None
    # raises TypeError.
    return [each for _, each in sorted({(_RANKS[type(each)], each) for each in scalars})]


_RANKS: dict[type, int] = {type(None): 0, bool: 1, int: 2, float: 2, Decimal: 2, str: 3}
"""The scalar types, with their order in a normalised `$in`. All numbers share a rank, and so sort by value."""


def _scalar(value: Any, pointer: str) -> Any:
    """Check a string, number, boolean or null. Equal numbers are normalised to the same form."""
    if type(value) not in _RANKS:
        raise InvalidRequest(
            f"the value must be a string, number, true, false or null, not {_describe(value)}",
            pointer=pointer,
        )
    if type(value) is Decimal:
        value = plain_number(value)
    return int(value) if type(value) is float and value.is_integer() else value


_CHECKS: dict[str, Callable[[Any, Limits], Any]] = {
    "stream": _check_stream,
    "all": _check_all,
    "event_type": _check_event_types,
    "event_pattern": _check_pattern,
    "event_payload": _check_payload,
    "tags": _check_tags,
}


def _too_large(limits: Limits) -> InvalidRequest:
    return InvalidRequest(
        f"selector is too large: it has more than {limits.selector_bytes} bytes", pointer=_SELECTOR
    )


def _describe(value: Any) -> str:
    """Describe a value briefly for an error message, avoiding any `repr` that could be long or could fail."""
    if value is None or type(value) in (bool, float):
        return repr(value)
    if type(value) is str:
        return repr(value[:80])
    if type(value) is int and value.bit_length() <= 64:
        return str(value)
    return f"a value of type {type(value).__name__}"
