"""Renders signatures and docstrings as Markdown, for the generated parts of docs/reference/python.md."""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import msgspec

import shoal
from shoal import aggregator, errors, projections, telemetry, types
from shoal.gateway import Gateway
from shoal.store import api
from shoal.store.common import causation_walk

LINE_WIDTH: Final = 100
COMMON_TYPES: Final = {
    "since": "Moment | None",
    "until": "Moment | None",
    "consistency": "Consistency | None",
}
"""The types of arguments that most reads take. The page states them once, and the signatures leave them out."""


class _Source(str):
    """Text that `inspect.Signature` shows without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def _default(value: Any) -> Any:
    """A default value as a caller would write it, or `...` for an object without a useful representation."""
    if value is inspect.Parameter.empty or isinstance(value, str | float | tuple | bool | None):
        return value
    return int(value) if isinstance(value, int) else _Source("...")


def _signature(name: str, function: Callable[..., Any]) -> str:
    signature = inspect.signature(function)

    def source(annotation: Any) -> Any:
        return _Source(annotation.replace("builtins.", "")) if isinstance(annotation, str) else annotation

    def annotation(parameter: inspect.Parameter) -> Any:
        is_common = COMMON_TYPES.get(parameter.name) == parameter.annotation
        return parameter.empty if is_common else source(parameter.annotation)

    parameters = [
        each.replace(annotation=annotation(each), default=_default(each.default))
        for each in signature.parameters.values()
        if each.name != "self"
    ]
    returns = signature.return_annotation
    is_hidden = inspect.isclass(function) or (isinstance(returns, str) and returns.startswith("_"))
    shown = signature.replace(
        parameters=parameters, return_annotation=signature.empty if is_hidden else source(returns)
    )
    line = f"{'await ' if inspect.iscoroutinefunction(function) else ''}{name}{shown}"
    return "\n    ".join(_wrapped(line))


def _wrapped(line: str) -> Iterator[str]:
    """Wrap a signature, breaking lines only between parameters."""
    current = ""
    for part in re.split(r"(?<=,) (?=\*|\w+[:=])", line):
        if current and len(current) + len(part) >= LINE_WIDTH:
            yield current
            current = ""
        current = f"{current} {part}".lstrip()
    yield current


def _entry(heading: str, code: str, documented: Any) -> str:
    doc = inspect.getdoc(documented)
    assert doc, f"{heading} has no docstring"
    return f"### `{heading}`\n\n```py\n{code}\n```\n\n{doc}\n"


def _functions(prefix: str, owner: Any, names: str) -> str:
    return "\n".join(
        _entry(f"{prefix}.{name}", _signature(f"{prefix}.{name}", getattr(owner, name)), getattr(owner, name))
        for name in names.split()
    )


def _public_members(cls: type) -> Iterator[tuple[str, Any]]:
    """The public methods and properties in source order, with inherited members last."""
    members = {
        name: None for base in cls.__mro__ if base.__module__.startswith("shoal") for name in vars(base)
    }
    for name in members:
        member = inspect.getattr_static(cls, name)
        if not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, property)):
            yield name, member


def _members(prefix: str, cls: type) -> str:
    def code(name: str, member: Any) -> str:
        if isinstance(member, property):
            return f"{prefix}.{name}: {member.fget.__annotations__['return']}"
        return _signature(f"{prefix}.{name}", member)

    return "\n".join(
        _entry(f"{prefix}.{name}", code(name, each), each) for name, each in _public_members(cls)
    )


def _fields(cls: type) -> Iterator[str]:
    annotations = {
        name: kind for base in reversed(cls.__mro__) for name, kind in inspect.get_annotations(base).items()
    }
    if issubclass(cls, msgspec.Struct):
        for field in msgspec.structs.fields(cls):
            default = "" if field.default is msgspec.NODEFAULT else f" = {_default(field.default)!r}"
            yield f"{field.name}: {annotations[field.name]}{default}"
    else:
        yield from (f"{name}: {kind}" for name, kind in annotations.items())


def _parameters(member: Any) -> str:
    """Return the names of a method's parameters in parentheses, or nothing for a property."""
    if isinstance(member, property):
        return ""
    return f"({', '.join([*inspect.signature(member).parameters][1:])})"


def _value(cls: type) -> str:
    """Render a class as Markdown: its definition with its fields, followed by a list of its own members."""
    base = types.Event if types.Event in cls.__mro__[1:] else None
    inherited = set(_fields(base)) if base else set()
    body = "\n".join(f"    {field}" for field in _fields(cls) if field not in inherited and field[0] != "_")
    properties = [
        f"- `{name}{_parameters(member)}`: {' '.join(inspect.getdoc(member).split())}\n"
        for name, member in _public_members(cls)
        if name in vars(cls)
    ]
    entry = _entry(cls.__name__, f"class {cls.__name__}{'(Event)' if base else ''}:\n{body}", cls)
    return entry + "\n" + "".join(properties) if properties else entry


def _values(names: str) -> str:
    return "\n".join(_value(getattr(types, name)) for name in names.split())


def _causation() -> str:
    values = (causation_walk.TracedEvent, causation_walk.Chain, causation_walk.Graph, causation_walk.Edge)
    return "\n".join([_members("store.causation", api.Causation), *map(_value, values)])


def _gateway() -> str:
    """A list of the gateway's methods. They forward to those of a store, so the types are not repeated."""

    def item(name: str, method: Callable[..., Any]) -> str:
        parameters = [
            each.replace(annotation=each.empty, default=_default(each.default))
            for each in [*inspect.signature(method).parameters.values()][1:]
        ]
        call = (
            f"{'await ' if inspect.iscoroutinefunction(method) else ''}{name}{inspect.Signature(parameters)}"
        )
        return f"- `{call}`: {' '.join((inspect.getdoc(method) or '').split())}\n"

    return "".join(item(name, method) for name, method in _public_members(Gateway))


def _telemetry_events() -> str:
    names = {value: name for name, value in vars(telemetry).items() if isinstance(value, tuple)}
    rows = [
        f"| `{names[event]}` | {', '.join(declared.measurements)} | {', '.join(declared.metadata)} "
        f"| {logging.getLevelName(declared.level).lower()} |\n"
        for event, declared in telemetry.EVENTS.items()
    ]
    return "| event | measurements | metadata | log level |\n| --- | --- | --- | --- |\n" + "".join(rows)


def _errors() -> str:
    def rows(kind: type[errors.ShoalError]) -> Iterator[str]:
        children = [child for child in kind.__subclasses__() if child.__module__ == errors.__name__]
        if children:
            yield f"| `{kind.__name__}` | {', '.join(f'`{child.__name__}`' for child in children)} |\n"
        for child in children:
            by_rule = re.sub(r"\B(?=[A-Z])", "-", child.__name__).lower()
            assert child.code == by_rule, "the page says that an error's code follows from its name"
            yield from rows(child)

    return "| error | subclasses |\n| --- | --- |\n" + "".join(rows(errors.ShoalError))


PARTS: Final[dict[str, Callable[[], str]]] = {
    "opening": partial(_functions, "shoal", shoal, "open connect"),
    "store": partial(_members, "store", api.Store),
    "series": lambda: "\n".join(map(_value, (api.Series, api.SeriesPoint))),
    "projections": partial(_functions, "projections", projections, "Projection sqlite"),
    "streams": partial(_members, "store.streams", api.Streams),
    "events": partial(_values, "NewEvent Event"),
    "subscriptions": partial(_members, "store.subscriptions", api.Subscriptions),
    "consumer": partial(_members, "consumer", api.Consumer),
    "snapshots": partial(_members, "store.snapshots", api.Snapshots),
    "retention": partial(_members, "store.retention", api.Retention),
    "causation": _causation,
    "aggregator": partial(_functions, "aggregator", aggregator, "aggregate foldl foldr finalize"),
    "telemetry": partial(
        _functions, "telemetry", telemetry, "attach detach attach_default_handler detach_default_handler"
    ),
    "telemetry events": _telemetry_events,
    "gateway": _gateway,
    "errors": _errors,
    "values": partial(
        _values,
        "Appended AppendedMany StreamWrite Condition Query QueryItem EventFilter StreamPage EventsPage StreamInfo "
        "StreamsPage CaughtUp Snapshot AggregateResult Subscription SubscriptionOptions SubscriptionStats Delivered "
        "FailingEvent "
        "ParkedEvent RetentionPolicy RetentionPlan Scavenged ScavengedStreams",
    ),
}
"""The generated sections of the Python reference page: each name maps to a function that renders it."""
