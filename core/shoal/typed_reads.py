"""Reads stored data as a declared type, for `data_as`.

msgspec or pydantic reads whatever it can. What they refuse is read part by part, which also accepts 500.0 as an `int`,
and any union in which the data tells the members apart. Data is JSON in a `msgspec.Raw`, or a decoded payload.

Throughout, `kind` is the wanted type. `read` first tries `_reader(kind)` on the whole value. After a refusal,
`_read_parts` takes one level apart, as a union, a container or a *record* (a class with fields), and calls `read` for
each part. For example, msgspec refuses `[1, 2.0]` as a `list[int]`, so the list is split, 1 is read as it is, and 2.0
is converted first. On the way back, `_read_at` adds each part's place to an error's message.
"""

from __future__ import annotations

import dataclasses
from collections import Counter, OrderedDict, abc
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from types import GenericAlias, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    NotRequired,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import msgspec
from msgspec import Raw, ValidationError, inspect

from shoal import pydantic_models

MISFITS: Final = (ValidationError, pydantic_models.MisfitError, TypeError)
"""What `read` raises. The message ends with the place, as in "... - at `$.lines[0].price`"."""
_AT: Final = " - at `$"
_EXACT_FLOATS: Final = 2**53
_ARRAYS: Final[dict[Any, type]] = {
    **dict.fromkeys((list, Sequence, abc.MutableSequence, abc.Collection, Iterable), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    tuple: tuple,
    frozenset: frozenset,
}
_MAPPINGS: Final = (dict, abc.Mapping, abc.MutableMapping, Counter, OrderedDict)
_decode_exactly = msgspec.json.Decoder(float_hook=Decimal).decode


def read(kind: Any, data: Any) -> Any:
    """Return `data` as a new instance of `kind`. Raises one of MISFITS."""
    try:
        return _reader(kind)(data)
    except (ValidationError, TypeError) as error:
        refusal = error
    return _read_parts(kind, data, refusal)


def _read_parts(kind: Any, data: Any, refusal: Exception) -> Any:
    """Read `data` part by part. `refusal` is the error from reading it whole, which is raised if it has no parts."""
    origin = get_origin(kind) or kind
    arguments = get_args(kind)
    plain = _decode_exactly(data) if isinstance(data, Raw) else data
    if origin in {Union, UnionType}:
        return _read_union(arguments, data, plain, refusal)
    # Try a whole number such as 500.0 again as an `int`. From 2**53 on, a float may have been rounded, so the `int`
    # could differ from the number that was meant.
    if isinstance(plain, (float, Decimal)) and -_EXACT_FLOATS < plain < _EXACT_FLOATS and plain == int(plain):
        with suppress(*MISFITS):
            return _reader(kind)(int(plain))
    if origin in {Annotated, Final, Required, NotRequired} and arguments:
        if any(isinstance(each, msgspec.Meta) for each in arguments):
            # The `read` below drops the constraints, so this call raises if one is violated. Those of a container
            # concern only its length, so `list[int]` is checked as a bare `list`, which refuses no item.
            _reader(Annotated[get_origin(arguments[0]) or arguments[0], *arguments[1:]])(data)
        return read(arguments[0], data)
    # A `NewType` has the underlying type in `__supertype__`, and an alias from a `type` statement in `__value__`.
    if named := getattr(kind, "__supertype__", None) or getattr(kind, "__value__", None):
        return read(named, data)
    return _read_container(kind, data, refusal) if _fields_of(kind) is None else _read_record(kind, data)


def _read_container(kind: Any, data: Any, refusal: Exception) -> Any:
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin in _ARRAYS and arguments:
        items = _split(data, list)
        # `tuple[int, str]` has a type for each item, whereas `tuple[int, ...]` and `list[int]` have one for all.
        kinds = arguments if origin is tuple and ... not in arguments else arguments[:1] * len(items)
        if len(kinds) != len(items):
            raise ValidationError(f"Expected `array` of length {len(kinds)}")
        return _ARRAYS[origin](_read_at(f"[{at}]", kinds[at], item) for at, item in enumerate(items))
    if arguments and origin in _MAPPINGS:
        members = msgspec.convert(_split(data, dict), GenericAlias(dict, (arguments[0], Any)), str_keys=True)
        of_members = int if origin is Counter else arguments[1]
        members = {key: _read_at("[...]", of_members, member) for key, member in members.items()}
        return origin(members) if issubclass(origin, dict) else members
    raise refusal


def _split(data: Any, container: type) -> Any:
    """Return the parts of an array (`list`) or an object (`dict`), each in the form of `data`."""
    if isinstance(data, Raw):
        return msgspec.json.decode(data, type=list[Raw] if container is list else dict[str, Raw])
    return msgspec.convert(data, container)


def _read_at(step: str, kind: Any, data: Any) -> Any:
    try:
        return read(kind, data)
    except MISFITS as error:
        # With the step `.lines`, the ending "at `$[0]`" becomes "at `$.lines[0]`". `place` includes the closing
        # backtick, so a message without a place needs a new one.
        reason, _, place = str(error).partition(_AT)
        raise ValidationError(f"{reason}{_AT}{step}{place or '`'}") from error


def _read_record(kind: Any, data: Any) -> Any:
    cls = get_origin(kind) or kind
    fields = _fields_of(kind) or {}
    config = getattr(cls, "__struct_config__", None)
    if _is_array_like(cls):
        items = _split(data, list)
        # Surplus items get numbers as keys, so that they count as unknown fields.
        members = dict(zip([*fields, *range(len(items))], items, strict=False))
    else:
        members = _split(data, dict)
    if config and config.forbid_unknown_fields and (unknown := [key for key in members if key not in fields]):
        raise ValidationError(f"Object contains unknown field `{unknown[0]}`")
    init_fields: dict[str, Any] = {}
    other_fields: dict[str, Any] = {}
    for key, field in fields.items():
        if key in members:
            value = _read_at(f".{key}", field.kind, members[key])
            if field.name:
                (init_fields if field.init else other_fields)[field.name] = value
        elif field.required:
            raise ValidationError(f"Object missing required field `{key}`")
    try:
        record = cls(**init_fields)
    except ValueError as error:  # as msgspec does for `__post_init__`
        raise ValidationError(str(error)) from error
    for name, value in other_fields.items():
        object.__setattr__(record, name, value)
    return record


class _Field(NamedTuple):
    name: str  # empty for the tag of a Struct
    kind: Any
    required: bool
    init: bool = True


@lru_cache(maxsize=256)
def _fields_of(kind: Any) -> dict[str, _Field] | None:
    """Return the fields of a class by their stored names, or None if `kind` is not a class that has fields."""
    cls = get_origin(kind) or kind
    if not isinstance(cls, type):
        return None
    if issubclass(cls, msgspec.Struct):
        config = cls.__struct_config__
        tag = {config.tag_field: _Field("", Literal[config.tag], required=False)} if config.tag_field else {}
        return tag | {f.encode_name: _Field(f.name, f.type, f.required) for f in msgspec.structs.fields(kind)}
    if dataclasses.is_dataclass(cls):
        hints = _hints_of(kind)
        return {
            f.name: _Field(
                f.name, hints[f.name], f.default is f.default_factory is dataclasses.MISSING, f.init
            )
            for f in dataclasses.fields(cls)
        }
    # No field of an attrs class or a NamedTuple is marked as required, because their constructors raise a TypeError
    # that names a missing field.
    if hasattr(cls, "__attrs_attrs__"):
        hints = _hints_of(kind)
        return {
            f.name: _Field(f.alias, hints.get(f.name, Any), required=False, init=f.init)
            for f in cls.__attrs_attrs__
        }
    if is_typeddict(cls) or hasattr(cls, "_field_defaults"):  # the latter is a NamedTuple
        # `__required_keys__` overlooks `NotRequired` in an annotation that is a string, so the hint is checked too.
        needed = getattr(cls, "__required_keys__", ())
        return {
            name: _Field(name, hint, name in needed and get_origin(hint) is not NotRequired)
            for name, hint in _hints_of(kind).items()
        }
    return None


def _hints_of(kind: Any) -> dict[str, Any]:
    """Return the annotations of a class, in which its type arguments and those of its bases replace the variables."""
    cls = get_origin(kind) or kind
    type_arguments = dict(zip(getattr(cls, "__parameters__", ()), get_args(kind), strict=False))

    def filled(hint: Any) -> Any:
        if isinstance(hint, TypeVar):
            return type_arguments.get(hint, hint)
        variables = getattr(hint, "__parameters__", ()) if get_origin(hint) else ()
        return hint[*map(filled, variables)] if variables else hint

    hints = get_type_hints(cls, include_extras=True)
    # With `class Child(Base[int])`, `get_type_hints` leaves Base's fields as `T`. Only `__orig_bases__` has the `int`,
    # so the inherited fields get their hints from there.
    for base in reversed(vars(cls).get("__orig_bases__", cls.__bases__)):
        if dataclasses.is_dataclass(get_origin(base) or base):
            hints |= {name: hint for name, hint in _hints_of(base).items() if name not in cls.__annotations__}
    return {name: filled(hint) for name, hint in hints.items()}


def _read_union(kinds: Sequence[Any], data: Any, plain: Any, refusal: Exception) -> Any:
    """Return the one member that would be stored most like `data`. Never guess between two.

    `plain` is `data` in decoded form. `refusal` is the error from reading the union as a whole.
    """
    if isinstance(plain, dict) and sum(_fields_of(each) is not None for each in kinds) > 1:
        # Classes ignore unknown fields. So one with few fields would accept the invalid data of any other.
        keys_known = {
            each: len(plain.keys() & fields) for each in kinds if (fields := _fields_of(each)) is not None
        }
        # Keep the classes that know the most keys. They must know at least one, unless the object is empty.
        most = max(bool(plain), *keys_known.values())
        kinds = [each for each in kinds if keys_known.get(each, most) == most]
    fits = []
    errors = []
    for kind in kinds:
        try:
            fits.append(read(kind, data))
        except MISFITS as error:
            errors.append(error)
    if not fits:
        # Prefer an error from inside a member, because it names the place that is wrong.
        inner_errors = [error for error in errors if _AT in str(error) or "required field" in str(error)]
        raise [
            *inner_errors,
            refusal
            if isinstance(refusal, ValidationError)
            else ValidationError("No member of the union fits"),
        ][0]
    if len(fits) > 1:
        stored = _shape_of(plain)
        # The best fit loses the fewest stored paths. Among equals, it adds the fewest of its own.
        distances = [(len(stored - shape), len(shape - stored)) for shape in map(_shape_of, fits)]
        fits = [fit for fit, distance in zip(fits, distances, strict=True) if distance == min(distances)]
    if any(other != fits[0] for other in fits[1:]):
        names = " and ".join(type(fit).__name__ for fit in fits)
        raise ValidationError(f"{names} fit equally well, so they need a field that tells them apart")
    # Equal values may differ in type, as 3 and 3.0 do.
    written = float if isinstance(plain, Decimal) else type(plain)
    return max(fits, key=lambda fit: type(fit) is written)


def _shape_of(value: Any, *path: str) -> set[tuple[object, ...]]:
    """Return the paths in a value as it is stored, each with whether it leads to a number."""
    cls: Any = type(value)
    if pydantic_models.is_model(cls):
        value = pydantic_models.dump(value)
    elif isinstance(value, Enum):
        value = value.value
    elif fields := _fields_of(cls):
        value = {key: getattr(value, field.name, None) for key, field in fields.items()}
        value = [*value.values()] if _is_array_like(cls) else value
    parts: Iterable[tuple[object, object]] = value.items() if isinstance(value, dict) else ()
    if isinstance(value, (list, tuple, set, frozenset)):
        parts = (("", item) for item in value)
    below = (_shape_of(part, *path, str(key)) for key, part in parts)
    return {(*path, isinstance(value, (int, float, Decimal)))}.union(*below)


def _is_array_like(cls: type) -> bool:
    return cls.__struct_config__.array_like if issubclass(cls, msgspec.Struct) else issubclass(cls, tuple)


@lru_cache(maxsize=256)
def _reader(kind: Any) -> Callable[[Any], Any]:
    """Return a function that reads data as `kind` with msgspec or pydantic."""
    try:
        parts = _parts_of(kind)
    except TypeError as error:
        if not pydantic_models.names_model(kind):
            # `lru_cache` keeps no exceptions, so raising here would repeat the inspection for every value.
            return partial(_refuse, str(error))
        parts = []  # msgspec knows no unions of models
    for field in (each for each in parts if isinstance(each, inspect.Field)):
        # This makes Python keep the name's UTF-8 form. Without that form, msgspec 0.22 overlooks a dataclass field
        # whose name is not ASCII, and returns its default.
        msgspec.json.encode(field.name)
    has_model = not parts or any(pydantic_models.is_model(getattr(each, "cls", None)) for each in parts)
    # pydantic knows no Structs.
    by_pydantic = has_model and not any(isinstance(each, inspect.StructType) for each in parts)
    decoded = Any if by_pydantic else kind
    # pydantic gets values that are already decoded. The hook keeps each number's digits for a model's `Decimal` fields.
    float_hook = pydantic_models.number_of if has_model else None
    decoder = msgspec.json.Decoder(decoded, dec_hook=_read_class, float_hook=float_hook)

    def read_whole(data: Any) -> Any:
        if isinstance(data, Raw):
            value = decoder.decode(data)
        else:
            value = msgspec.convert(data, decoded, str_keys=True, dec_hook=_read_class)
        return pydantic_models.validate(kind, value) if by_pydantic else value

    return read_whole


def _refuse(reason: str, _data: Any) -> Any:
    raise TypeError(reason)


def _parts_of(kind: Any) -> list[inspect.Type | inspect.Field]:
    """Return all types and fields that occur in `kind`."""
    seen: dict[int, Any] = {}
    waiting: list[Any] = [inspect.type_info(kind)]
    while waiting:
        part = waiting.pop()
        if isinstance(part, tuple):
            waiting += part
        elif isinstance(part, (inspect.Type, inspect.Field)) and id(part) not in seen:
            seen[id(part)] = part
            waiting += [part.type] if isinstance(part, inspect.Field) else msgspec.structs.astuple(part)
    return [*seen.values()]


def _read_class(kind: type, value: Any) -> Any:
    """Read a class that msgspec does not know, or explain why not. msgspec adds the field to the message."""
    if get_origin(kind) is None and isinstance(value, kind):
        return value
    if pydantic_models.is_model(kind):
        return pydantic_models.validate(kind, value)
    if pydantic_models.is_like_model(kind):
        raise TypeError(f"{kind.__name__} is not supported: {pydantic_models.ADVICE}")
    raise TypeError(
        f"{kind.__name__} is not a dataclass, a pydantic model, a msgspec.Struct or a supported type of field"
    )
