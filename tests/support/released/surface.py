"""The public interface of a release: Python names, commands, configuration keys and HTTP routes.

    python -m tests.support.released.surface    prints it as JSON, for the release that this Python imports

The result maps each name to its signature. A parameter is written `name`, with the suffix `=` if it is optional, the
prefix `/` if it is positional-only, and the prefix `*` if it is keyword-only. `*` and `**` alone accept any other
arguments. A name that is not callable has the signature null.
"""

from __future__ import annotations

import importlib
import inspect
import json
import re
from collections.abc import Iterator
from operator import attrgetter
from types import ModuleType
from typing import Any

import click

from shoal.__main__ import parser
from shoal.config import CONFIGURATION
from shoal.http.openapi import document
from shoal.types import Limits
from shoal_host.group import main as commands
from tests.support.routes import ROUTES

MODULES = (
    *("shoal", "shoal.aggregator", "shoal.errors", "shoal.gateway", "shoal.store.api", "shoal.sync"),
    *("shoal.telemetry", "shoal.types", "shoal.clock"),
    *("shoal.accel.aggregate", "shoal.accel.filter", "shoal.accel.hash"),
    *("shoal.accel.archive", "shoal.accel.crypto", "shoal.accel.graph"),
    *("shoal.adapters.eventsourcing", "shoal.client", "shoal.projections"),
)
"""The modules that are public as a whole."""
NAMES = {
    "shoal.alarms.rules": (
        "AlarmRule AwayCondition DiskCondition LagCondition SilentCondition UnchangedCondition ValueCondition"
    ),
    "shoal.alarms.state": "PastIncident",
    "shoal.alarms.views": "Alarm AlarmList AlarmTest Firing More TargetResult",
    "shoal.config": "Config DiscoveryConfig HttpConfig NatsConfig StorageConfig",
    "shoal.connectors.definitions": "InputDefinition OutputDefinition",
    "shoal.connectors.views": "Input InputList Output OutputList Refusal Status",
    "shoal.storage.dependencies": "Dependencies",
    "shoal.store.common.causation_api": "Causation",
    "shoal.store.common.causation_walk": "Chain Edge Graph TracedEvent",
    "shoal.testing.clock": "FakeClock",
    "shoal.testing.lossy": "LossyLink",
    "shoal.testing.memory_store": "MemoryStore",
    "shoal_mp.device": "Device.emit Device.flush Device.status Device.sync",
}
"""The public names of the modules that are otherwise internal."""
MARKS = {
    inspect.Parameter.POSITIONAL_ONLY: "/",
    inspect.Parameter.POSITIONAL_OR_KEYWORD: "",
    inspect.Parameter.KEYWORD_ONLY: "*",
}

Signature = list[str] | None
Offers = dict[str, Signature]


def offers() -> Offers:
    """The public interface of the release that this process imports."""
    return dict(sorted([*_python(), *_commands("shoal", commands), *_configuration(), *_routes()]))


def _python() -> Iterator[tuple[str, Signature]]:
    for name, value in public_objects():
        yield name, _signature(value)
        if inspect.isclass(value):
            for member in sorted(_members(value)):
                yield f"{name}.{member}", _signature(getattr(value, member))


def public_objects() -> Iterator[tuple[str, Any]]:
    """Yields each public Python name that this release has, with its value."""
    for name in (*MODULES, *NAMES):
        module = importlib.import_module(name)
        listed = NAMES[name].split() if name in NAMES else getattr(module, "__all__", _own_names(module))
        for public in listed:
            if not inspect.ismodule(value := attrgetter(public)(module)):
                yield f"{name}.{public}", value


def _own_names(module: ModuleType) -> list[str]:
    """Returns the public names that a module defines rather than imports. Used for modules without `__all__`."""
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and not inspect.ismodule(value)
        and getattr(value, "__module__", module.__name__) == module.__name__
    ]


def _members(of: type) -> set[str]:
    """The public names of a class, except those inherited from builtins, msgspec and typing."""
    own = [base for base in of.__mro__ if base.__module__ not in {"builtins", "msgspec", "typing"}]
    return {name for base in own for name in vars(base) if not name.startswith("_")}


def _signature(value: Any) -> Signature:
    if not callable(value):
        return None
    try:
        parameters = inspect.signature(value).parameters
    except (TypeError, ValueError):  # Builtin classes may have no signature.
        return None
    return [_written(parameter) for name, parameter in parameters.items() if not name.startswith("_")]


def _written(parameter: inspect.Parameter) -> str:
    if parameter.kind is inspect.Parameter.VAR_POSITIONAL:
        return "*"
    if parameter.kind is inspect.Parameter.VAR_KEYWORD:
        return "**"
    return MARKS[parameter.kind] + parameter.name + ("" if parameter.default is parameter.empty else "=")


def _commands(path: str, command: click.Command) -> Iterator[tuple[str, Signature]]:
    """Yields the name and signature of a CLI command and of each subcommand.

    For a parameter with fixed choices, also yields one item per choice, with None as the signature.
    """
    signature = []
    for parameter in (each for each in command.params if not getattr(each, "hidden", False)):
        mark = "/" if isinstance(parameter, click.Argument) else "*"
        for option in [*parameter.opts, *parameter.secondary_opts]:
            signature.append(mark + option + ("" if parameter.required else "="))
            if isinstance(parameter.type, click.Choice):
                yield from ((f"{path} {option} {choice}", None) for choice in parameter.type.choices)
    yield path, signature
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            found = command.get_command(context, name)
            if found is not None and not found.hidden:
                yield from _commands(f"{path} {name}", found)


def _configuration() -> Iterator[tuple[str, Signature]]:
    yield "shoald", [f"*{option}=" for action in parser()._actions for option in action.option_strings]
    for key in CONFIGURATION:
        yield f"configuration key {key.path}", None
        yield f"environment variable {key.variable}", None


def _routes() -> Iterator[tuple[str, Signature]]:
    """Every route with its query and header parameters. The names of path parameters do not matter to callers."""
    for path, methods in json.loads(document(ROUTES, Limits()))["paths"].items():
        for method, operation in methods.items():
            if method == "parameters":
                continue
            sent = [each for each in operation.get("parameters", []) if each.get("in") in {"query", "header"}]
            signature = [f"*{each['name']}" + ("" if each.get("required") else "=") for each in sent]
            yield f"{method.upper()} {re.sub(r'{[^}]*}', '{}', path)}", signature


def missing(old: Offers, new: Offers) -> list[str]:
    """Describes each API name or call that works in the release `old` but is broken in `new`."""
    found = []
    for name, signature in old.items():
        if name not in new:
            owner = name.rpartition(".")[0]
            if owner in new or owner not in old:  # The members of a class go with the class.
                found.append(f"{name} is gone")
        elif signature is not None:
            later = new[name]
            problems = ["it cannot be called"] if later is None else _broken_calls(signature, later)
            found += [f"{name}: {problem}" for problem in problems]
    return found


def _broken_calls(old: list[str], new: list[str]) -> Iterator[str]:
    """Describes the calls that are valid for the old signature but not for the new one."""
    places = [each for each in old if each[0] != "*"]
    later_places = [each for each in new if each[0] != "*"]
    for at, parameter in enumerate(places):
        if at >= len(later_places):
            if "*" not in new:
                yield f"{_bare(parameter)} is not taken in place {at + 1}"
        elif parameter[0] != "/" and _bare(parameter) != _bare(later_places[at]):
            yield f"{_bare(later_places[at])} has the place of {_bare(parameter)}"
    named = {_bare(each): each for each in new if each not in {"*", "**"} and each[0] != "/"}
    for parameter in old:
        name = _bare(parameter)
        if parameter in {"*", "**"}:
            if parameter not in new:
                yield f"it takes no other arguments ({parameter})"
        elif parameter[0] != "/" and name not in named and "**" not in new:
            yield f"{name} is gone"
    could_be_left_out = {_bare(each) for each in old if each.endswith("=")}
    known = {_bare(each) for each in old}
    for name, parameter in named.items():
        if not parameter.endswith("=") and (name not in known or name in could_be_left_out):
            yield f"{name} must be given"
    required_places = sum(not each.endswith("=") for each in later_places if each[0] == "/")
    if required_places > sum(not each.endswith("=") for each in places):
        yield "more arguments must be given"


def _bare(parameter: str) -> str:
    return parameter.lstrip("/*").removesuffix("=")


if __name__ == "__main__":
    print(json.dumps(offers()))  # noqa: T201 - the caller reads this output
