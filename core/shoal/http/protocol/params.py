"""Parses query parameters and path segments strictly: a wrong value is refused, never adjusted.

A route's parameters are the fields of a struct, which gives their types and constraints, and their OpenAPI description.
Parsing is stricter than msgspec's: it accepts `10` but not `1e1`, and `true` but not `1`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Annotated, Any, Final, TypeVar, cast, get_args
from urllib.parse import unquote_to_bytes

import msgspec
from msgspec import Meta, inspect

from shoal.errors import InvalidRequest
from shoal.model.time.timestamps import FORMS
from shoal.types import MAX_VERSION, Consistency

CACHED_CHARS: Final = 200
"""URL paths and query strings longer than this are not cached, so that the caches stay small."""
_DIGITS: Final = re.compile(r"0|-?[1-9][0-9]{0,18}")
_BAD_ESCAPE: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_SPACED_OFFSET: Final = re.compile(
    r"^([\d-]{8,10}[T ]\d\d:?\d\d[\d:.,]*(?: ?\(?(?:UTC|GMT))? ?) (\d[\d:]*(?: \(?[A-Z]{3,5})?\)?)\Z",
    re.ASCII | re.IGNORECASE,
)
"""Matches a time with a space in place of its offset's plus sign, such as `2026-12-12T18:00:00 01:00`."""
# These three take apart msgspec's messages, such as "Object missing required field `x` - at `$.events[0]`".
_WHERE: Final = re.compile(r" - at `\$(.*)`$")
_STEP: Final = re.compile(r"\[(\d+)\]|\.([^.\[]+)|\[\.\.\.\]")
_FIELD: Final = re.compile(r"Object (contains unknown|missing required) field `(.*)`", re.DOTALL)

Version = Annotated[int, Meta(ge=0, le=MAX_VERSION)]
Position = Annotated[int, Meta(ge=0, le=MAX_VERSION)]
PageLimit = Annotated[
    int, Meta(ge=1, le=MAX_VERSION, description="The largest number of items in the response.")
]
WITHOUT_DEFAULT: Final = "x-without-default"
"""A schema key that marks a `limit` parameter as having no default. If it is omitted, no limit applies."""
ExpectedVersion = Annotated[
    int,
    Meta(
        ge=-4,
        le=MAX_VERSION,
        description="The version that the stream must be at. -1: it must not exist, -2: any version (the default), "
        "-4: it must exist.",
        extra_json_schema={"not": {"const": -3}},
    ),
]
ReuseIds = Annotated[
    int,
    Meta(
        ge=0,
        le=MAX_VERSION,
        description="Allows event ids that were used before the stream was deleted. Send the `reuse_ids` of the "
        "`event-deleted` error that refused them. That value is valid for that deletion only.",
    ),
]
SkipKnown = Annotated[
    bool,
    Meta(
        description="Stores only the events whose ids are new to their stream, instead of refusing an append that "
        "repeats some ids. A known id with other content is still refused."
    ),
]
WaitMs = Annotated[
    int, Meta(ge=0, le=60_000, description="How many milliseconds to wait for the position `wait_for`.")
]
History = Annotated[
    str,
    Meta(
        min_length=1,
        description="The same as the header `Shoal-History`, for clients that cannot set headers.",
    ),
]
Time = Annotated[
    str,
    Meta(
        min_length=1,
        description="ISO 8601 with a time zone, or microseconds since 1970. A number that looks like seconds or "
        "milliseconds is refused, unless the store really has events dated 1970.",
        examples=["2026-12-12T18:00:00+01:00", "1797094800000000"],
        extra_json_schema={
            "anyOf": [{"format": "date-time"}, {"pattern": "^(0|[1-9][0-9]{0,16}|-[1-9][0-9]{0,15})$"}]
        },
    ),
]
# This is the `Meta` of `Time`, by which `_time_fields` recognises such parameters.
_TIME: Final = get_args(Time)[1]
Since = Annotated[Time, Meta(description="Only events whose `clock_time` is this time or later.")]
Until = Annotated[Time, Meta(description="Only events whose `clock_time` is this time or earlier.")]
NO_NUL: Final = {"pattern": "^[^\\u0000]*$"}
"""A pattern that forbids NUL characters. It is only for the OpenAPI document; other code enforces the rule."""
Text = Annotated[str, Meta(min_length=1, extra_json_schema=NO_NUL)]
Pattern = Annotated[Text, Meta(description="`*` matches any characters, `?` exactly one.")]
Texts = Annotated[tuple[Text, ...], Meta(min_length=1, description="Separated by commas, or repeated.")]

NO_EXACT_VERSION: Final = -3
"""-3 is not a valid expected version, although it lies between the special values -1, -2 and -4."""


class NoQuery(msgspec.Struct, frozen=True):
    """The query of a route that takes no parameters."""


ReadConsistency = Annotated[
    Consistency,
    Meta(
        description="How up to date the response must be. `linearizable`: it includes everything that was acknowledged "
        "before the request. `leader`: it includes everything that the leader has, but the last second may be missing "
        "if the leader is cut off from the other nodes. `local`: it has this node's data, which may be stale."
    ),
]


AcceptRemovals = Annotated[
    str,
    Meta(
        pattern="^([0-9]+|existing)$",
        description="The gaps that the read accepts: 0 for none, or the `removals` of an earlier response. A live tail "
        "ends at any other gap, and also takes `existing`. Without this parameter, a live tail passes all gaps.",
    ),
]


class ReadQuery(msgspec.Struct, frozen=True, kw_only=True):
    """These parameters set how up to date the response must be. A standalone node is always up to date."""

    consistency: ReadConsistency = "linearizable"
    wait_for: (
        Annotated[
            int,
            Meta(ge=0, le=MAX_VERSION, description="Wait until this node has the event at this position."),
        ]
        | None
    ) = None
    wait_ms: WaitMs = 5000
    history: History | None = None


Q = TypeVar("Q", bound=msgspec.Struct)


def parse(struct: type[Q], query: str) -> Q:
    """Parse a raw query string into `struct`. Raises InvalidRequest, which names the invalid parameter."""
    readers = _readers(struct)
    values: dict[str, Any] = {}
    escaped = "%" in query or not query.isascii()
    for part in filter(None, query.replace("+", " ").split("&")):
        raw_name, equals, raw_value = part.partition("=")
        name = unquote(raw_name, "query") if escaped else raw_name
        reader = readers.get(name)
        if reader is None:
            known = ", ".join(readers) or "no parameters"
            raise InvalidRequest(f"{name!r} is not a parameter; this resource takes {known}", pointer=name)
        earlier = values.get(name)
        # Only a list may be repeated: `a=1&a=2` means the same as `a=1,2`.
        if not isinstance(earlier, tuple | None):
            raise InvalidRequest(f"the parameter {name!r} is given twice", pointer=name)
        if not equals or not raw_value:
            raise InvalidRequest(
                f"the parameter {name!r} is empty: give it a value or leave it out", pointer=name
            )
        value = reader(name, unquote(raw_value, name) if escaped else raw_value)
        values[name] = value if earlier is None else earlier + value
    for name, _ in _time_fields(struct):
        if name in values:
            # URL decoding turns the unescaped `+` of a time zone offset into a space.
            values[name] = _SPACED_OFFSET.sub(r"\1+\2", values[name])
    try:
        return msgspec.convert(values, struct)
    except msgspec.ValidationError as error:
        raise refusal(error, struct, "the parameter ") from error


_parse_cached: Final[Callable[[Any, str], Any]] = lru_cache(maxsize=256)(parse)


def parse_cached(struct: type[Q], query: str) -> Q:
    """Like `parse`, but remember the results for short query strings."""
    return cast("Q", _parse_cached(struct, query)) if len(query) <= CACHED_CHARS else parse(struct, query)


def unquote(raw: str, name: str) -> str:
    """Decode percent-encoded text. Raises InvalidRequest for invalid escapes and for bytes that are not UTF-8."""
    if "%" not in raw and raw.isascii():
        return raw
    if _BAD_ESCAPE.search(raw):
        raise InvalidRequest(f"{name}: a '%' must be followed by two hexadecimal digits", pointer=name)
    try:
        return unquote_to_bytes(raw.encode("utf-8", "surrogateescape")).decode()
    except UnicodeDecodeError as error:
        raise InvalidRequest(f"{name}: the percent-encoded bytes are not UTF-8", pointer=name) from error


def whole(name: str, text: str) -> int:
    """Parse `text` as an integer. Raises InvalidRequest."""
    if _DIGITS.fullmatch(text) is None:
        raise InvalidRequest(f"{name} must be a whole number, not {text[:40]!r}", pointer=name)
    return int(text)


def time_bounds(query: msgspec.Struct) -> dict[str, str | None]:
    """Map the name of each `Time` parameter that is set in `query` to its value."""
    fields = _time_fields(type(query))
    return {name: time for name, field in fields if (time := getattr(query, field)) is not None}


@lru_cache
def _time_fields(struct: type[msgspec.Struct]) -> tuple[tuple[str, str], ...]:
    """Return (name in the query, name of the attribute) for each `Time` parameter, such as ("from", "since")."""
    return tuple(
        (field.encode_name, field.name)
        for field in msgspec.structs.fields(struct)
        if any(_TIME in get_args(kind) for kind in (field.type, *get_args(field.type)))
    )


def invalid(error: msgspec.ValidationError, subject: str = "") -> InvalidRequest:
    """Turn a msgspec error into an InvalidRequest with a JSON pointer to the field."""
    message = str(error)
    where = _WHERE.search(message)
    steps = ["".join(filter(None, step)) for step in _STEP.findall(where[1])] if where else []
    text = message[: where.start()] if where else message
    inside = "".join(f"/{step}" for step in steps)
    field = _FIELD.match(text)
    if field:
        steps.append(field[2])
    escaped = [step.replace("~", "~0").replace("/", "~1") for step in steps]
    # With a `subject`, the error is about a query parameter, whose pointer is its bare name.
    pointer = escaped[0] if subject and escaped else "".join(f"/{step}" for step in escaped)
    if field and field[1] == "missing required":
        return InvalidRequest(_missing(field[2], inside, subject), pointer=pointer)
    if steps[-1:] in (["occurred_at"], ["before"]) and not field:
        text += f"; it must be {FORMS}"
    place = f"{subject}{pointer or 'the body'}: " if pointer or not subject else ""
    return InvalidRequest(f"{place}{text[0].lower()}{text[1:]}", pointer=pointer)


def _missing(name: str, inside: str, subject: str) -> str:
    if subject:
        return f"{subject}{name!r} is missing: add {name}=... to the query string"
    return f"the field {name!r} is missing: add it to {inside or 'the JSON object in the body'}"


def refusal(error: msgspec.ValidationError, shape: Any, subject: str = "") -> InvalidRequest:
    """Convert a validation error to an InvalidRequest. For a wrong enum value, list the allowed values."""
    refused = invalid(error, subject)
    info = inspect.type_info(shape)
    if "enum value" not in refused.detail or not isinstance(info, inspect.StructType):
        return refused
    place = (refused.pointer or "").removeprefix("/")
    words = [
        word for field in info.fields if field.encode_name == place for word in _literal_values(field.type)
    ]
    if not words:
        return refused
    return InvalidRequest(f"{refused.detail}; it is one of {', '.join(words)}", pointer=refused.pointer)


def _literal_values(kind: inspect.Type) -> list[str]:
    """The values that a literal type allows."""
    if isinstance(kind, inspect.Metadata):
        return _literal_values(kind.type)
    if isinstance(kind, inspect.UnionType):
        return [word for each in kind.types for word in _literal_values(each)]
    return [str(word) for word in kind.values] if isinstance(kind, inspect.LiteralType) else []


Reader = Callable[[str, str], Any]


@lru_cache
def _readers(struct: type[msgspec.Struct]) -> Mapping[str, Reader]:
    info = inspect.type_info(struct)
    assert isinstance(info, inspect.StructType)  # noqa: S101 - for the type checker
    return {field.encode_name: _reader(field.type) for field in info.fields}


def _reader(kind: inspect.Type) -> Reader:
    if isinstance(kind, inspect.Metadata):
        return _reader(kind.type)
    if isinstance(kind, inspect.UnionType):
        return _reader(next(part for part in kind.types if not isinstance(part, inspect.NoneType)))
    if isinstance(kind, inspect.IntType):
        return whole
    if isinstance(kind, inspect.BoolType):
        return _flag
    if isinstance(kind, inspect.VarTupleType):
        return lambda _name, text: tuple(text.split(","))
    return lambda _name, text: text


def _flag(name: str, text: str) -> bool:
    if text not in {"true", "false"}:
        raise InvalidRequest(f"{name} must be true or false, not {text[:40]!r}", pointer=name)
    return text == "true"
