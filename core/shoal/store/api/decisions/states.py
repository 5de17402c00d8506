"""What a program's state class must offer, and when a snapshot may stand in for its events."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from typing import Any, Final, Protocol, TypeVar, get_args, get_origin, get_type_hints, is_typeddict

import msgspec

from shoal.model.encoding.records import is_record
from shoal.pydantic_models import is_model
from shoal.types import Event, NewEventLike


class State(Protocol):
    """A state that is computed from events. Its class makes the initial state when it is called without arguments."""

    def apply(self, event: Event, /) -> object:
        """Change the state as the event says."""


S = TypeVar("S", bound=State)
Decision = Callable[[S], Sequence[NewEventLike] | Awaitable[Sequence[NewEventLike]]]

RETRY_MS: Final = 30_000
"""How long `decide` repeats a decision that meets conflicts."""


def apply(state: State, event: Event, label: str = "version") -> None:
    """Apply an event. Raises TypeError if the state's method seems to have left the state unchanged."""
    # `label` is what error messages call the event's version, such as "the provisional version".
    try:
        result = state.apply(event)
    except Exception as error:
        with suppress(AttributeError):  # A frozen error takes no note, and must still reach the program.
            error.add_note(f"while applying {label} {event.version} of stream {event.stream_id!r}")
        raise
    if result is not None and result is not state:
        raise TypeError(
            f"{type(state).__name__}.apply returned a {type(result).__name__} for {label} {event.version} of stream "
            f"{event.stream_id!r}: make it a method without `async` that changes the state and returns None"
        )


def kind_for(initial: State) -> str | None:
    """Return the kind of this state's snapshots, such as `Cart/1(lines,lines.sku)`, or None if it has none.

    The name of the module is left out, because it changes when a script is imported.
    """
    revision = getattr(initial, "snapshot_revision", None)
    cls = type(initial)
    return None if revision is None else f"{cls.__name__}/{revision}({_listed_fields(cls)})"


@lru_cache(maxsize=256)
def _listed_fields(cls: type) -> str:
    return ",".join(sorted({*_paths(cls, "", ())}))


def _paths(hint: Any, prefix: str, outer: tuple[Any, ...]) -> Iterator[str]:
    """Yield the dotted names of all fields within a type."""
    # The kind includes these names, so that adding a field invalidates old snapshots. They would otherwise give that
    # field its default, instead of the value that the events lead to. `outer` has the enclosing classes, so that a
    # recursive type ends.
    for argument in get_args(hint):
        yield from _paths(argument, prefix, outer)
    cls = get_origin(hint) or hint
    if isinstance(cls, type) and cls not in outer and (names := field_names(cls)):
        hints = hints_of(cls)
        for name in names:
            yield prefix + name
            yield from _paths(hints.get(name), f"{prefix}{name}.", (*outer, cls))


def hints_of(cls: Any) -> dict[str, Any]:
    """Return the types of a class's fields."""
    if is_model(cls):
        return {name: field.annotation for name, field in cls.model_fields.items()}
    try:
        return get_type_hints(cls)
    except NameError:  # Such a class cannot be read back either, which is reported when a snapshot is due.
        return {}


def field_names(cls: Any) -> list[str]:
    """Return the names of a class's declared fields. A plain class has none."""
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if issubclass(cls, msgspec.Struct):
        return [*cls.__struct_fields__]
    if is_typeddict(cls) or issubclass(cls, tuple):
        return [*getattr(cls, "__annotations__", ())]
    return [*cls.model_fields] if is_model(cls) else []


def differences(value: Any, copy: Any, path: str, seen: set[int]) -> Iterator[str]:
    """Yield the places where `copy`, which was read from a snapshot, would behave differently from `value`.

    `==` is not enough. It overlooks undeclared attributes, a `Counter` that became a `dict`, a `Decimal` that became a
    `float`, and an object that was shared by two fields. `seen` collects the ids of the mutable objects.
    """
    if type(value) is not type(copy):
        # An equal number is accepted in place of an int. For example, `total: float = 0` is read back as 0.0.
        if not (int in {type(value), type(copy)} and value == copy):
            yield f"{path} is a {type(value).__name__}, but would be read back as a {type(copy).__name__}"
        return
    # Sharing matters only for mutable objects, and most of those are unhashable. A dataclass or Struct (a *record*)
    # with `eq=False` is hashable all the same. It compares by identity, so it shows by differing from its copy.
    if not isinstance(value, Hashable) or (is_record(value) and value != copy):
        if id(value) in seen:
            yield f"{path} is shared with another field, but would be read back as a copy"
        seen.add(id(value))
    parts = parts_of(value)
    copied = parts_of(copy)
    if not parts and not copied and value != copy:
        yield f"{path} would be read back with another value"
    for name, part in parts.items():
        if name in copied:
            yield from differences(part, copied[name], f"{path}.{name}", seen)
    yield from (f"{path}.{name} would not be read back as it is" for name in parts.keys() ^ copied.keys())


def parts_of(value: Any) -> dict[Any, Any]:
    """Return the items or attributes of a value by their keys, or {} if it is compared as a whole."""
    if isinstance(value, dict):
        return value
    if isinstance(value, (list, tuple)):
        return dict(enumerate(value))
    if isinstance(value, datetime):  # Only the offset of a zone is stored, and not its rules for summer time.
        return {"time": value.isoformat(), "tzinfo": value.tzinfo and value.tzinfo.utcoffset(None)}
    fields = {name: getattr(value, name, None) for name in field_names(type(value))}
    if fields:
        for others in ("__dict__", "__pydantic_private__", "__pydantic_extra__"):
            fields |= getattr(value, others, None) or {}
    return fields
